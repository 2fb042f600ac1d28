//! The calls that store, remove, list and test notification channels.

use super::{Control, name_of, request_id_of, unexpected};
use crate::{
    catalog::{
        Actor, Command, Queries as _, Reply,
        settings::{SettingsChange, SettingsQueries as _, StoredSecret},
    },
    error::{Error, Result},
    policies::Policies,
    secrets::{channel_plaintext, channel_purpose},
    wire::invalid,
};
use holdfast_core::Name;
use holdfast_notify::{ChannelConfig, Message, SendError};
use holdfast_proto::v1;
use zeroize::Zeroizing;

/// The content of a test.
struct TestMessage {
    message: Message,
    /// A current critical problem.
    problem: Option<String>,
}

impl TestMessage {
    async fn send(&self, config: &ChannelConfig) -> Result<(), SendError> {
        // A ping channel is a dead man's switch. Send it the real health state, so that a test cannot signal a false
        // success.
        if config.is_ping() {
            holdfast_notify::ping(config, self.problem.as_deref().map_or(Ok(()), Err)).await
        } else {
            holdfast_notify::send(config, &self.message).await
        }
    }
}

impl Control {
    pub(super) async fn put_channel(
        &self,
        actor: Actor,
        request: v1::PutChannelRequest,
    ) -> Result<v1::PutChannelResponse> {
        let (settings, secret) = (Zeroizing::new(request.settings), Zeroizing::new(request.secret));
        let (name, request_id) = (name_of(&request.name)?, request_id_of(&request.request_id)?);
        self.check_storable(settings.len() + secret.len())?;
        let config = ChannelConfig::from_remote(&settings, &secret)
            .map_err(|reason| invalid(format!("channel {name}: {reason}")))?;
        if self.channels.is_configured(&name) {
            return Err(defined_in_file(&name));
        }
        let (purpose, plaintext) = (channel_purpose(&name), channel_plaintext(&settings, &secret)?);
        let previous = self.catalog.read().await?.entered_channel(&name)?;
        let (member, description) = (&self.health.member, config.describe());
        let created = previous.is_none();
        let changed = previous.is_none_or(|old| !member.settings_keys().matches(&old, &purpose, &plaintext));
        if changed && !created && !request.replace {
            return Err(Error::conflict(format!(
                "channel {name} exists with other settings; choose another name, or add --replace"
            )));
        }
        if request.dry_run {
            return Ok(v1::PutChannelResponse {
                created,
                changed,
                description,
            });
        }
        // Reported as invalid input, so that the client does not retry.
        if let Err(error) = self.test_message().await?.send(&config).await {
            return Err(invalid(format!(
                "channel {name} was not stored, because the test failed: {error}"
            )));
        }
        let keys = member.replicated_settings_keys().await?;
        let channel = keys.encrypt(name.clone(), description.clone(), &purpose, &plaintext)?;
        let command = Command::Settings(SettingsChange::PutChannel(channel));
        match self.catalog.propose(actor, request_id, command).await? {
            Reply::Put { created, changed } => {
                self.channels.failures.clear(&name);
                Ok(v1::PutChannelResponse {
                    created,
                    changed,
                    description,
                })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Stores a placeholder for each missing channel of an earlier controller, so that `status` reports it.
    pub(super) async fn import_channels(&self, actor: &Actor, names: &[Name]) -> Result<()> {
        for name in names {
            if self.channels.exists(name)? {
                continue;
            }
            let change = SettingsChange::PutChannel(StoredSecret::placeholder(name.clone()));
            match self
                .catalog
                .propose(actor.clone(), None, Command::Settings(change))
                .await
            {
                // The cluster level or the channel limit must not stop a takeover, whose output lists the channels too.
                Err(Error::Refused(_)) => break,
                outcome => outcome?,
            };
        }
        Ok(())
    }

    pub(super) async fn delete_channel(
        &self,
        actor: Actor,
        request: v1::DeleteChannelRequest,
    ) -> Result<v1::DeleteChannelResponse> {
        let (name, view) = (name_of(&request.name)?, self.catalog.read().await?);
        match (view.stored_channel(&name)?, self.channels.is_configured(&name)) {
            (None, true) => return Err(defined_in_file(&name)),
            (None, false) if request.dry_run => return Err(no_channel(&request.name)),
            (Some(_), false) => require_unused(&Policies::read(&view)?, &name)?,
            _ => {}
        }
        if !request.dry_run {
            let command = Command::Settings(SettingsChange::DeleteChannel { name });
            self.propose(actor, &request.request_id, command).await?;
        }
        Ok(v1::DeleteChannelResponse {})
    }

    pub(super) async fn list_channels(
        &self,
        _: Actor,
        _: v1::ListChannelsRequest,
    ) -> Result<v1::ListChannelsResponse> {
        self.catalog.read().await?;
        Ok(v1::ListChannelsResponse {
            channels: self.channels.list()?,
        })
    }

    /// Sends a test message to one channel or to all, and returns the result for each. The result also sets or
    /// clears the channel's failure.
    pub(super) async fn test_channels(
        &self,
        _: Actor,
        request: v1::TestChannelsRequest,
    ) -> Result<v1::TestChannelsResponse> {
        let is_selected = |name: &str| request.channel.is_empty() || name == request.channel;
        let (mut usable, mut unusable) = (self.channels.current()?, self.channels.list()?);
        usable.retain(|name, _| is_selected(name.as_str()));
        unusable.retain(|channel| is_selected(&channel.name) && !channel.error.is_empty());
        if usable.is_empty() && unusable.is_empty() {
            return Err(no_channel(&request.channel));
        }
        let test = &self.test_message().await?;
        let tests = usable.into_iter().map(|(name, config)| async move {
            let error = test.send(&config).await.err();
            match &error {
                Some(error) => self.channels.failures.set(&name, error),
                None => self.channels.failures.clear(&name),
            }
            v1::TestedChannel {
                name: name.to_string(),
                error: error.map(|error| error.to_string()).unwrap_or_default(),
            }
        });
        let mut channels = futures::future::join_all(tests).await;
        channels.extend(unusable.into_iter().map(|channel| v1::TestedChannel {
            name: channel.name,
            error: channel.error,
        }));
        Ok(v1::TestChannelsResponse { channels })
    }

    async fn test_message(&self) -> Result<TestMessage> {
        let meta = self.catalog.view().meta()?;
        let report = self.health.look().await?;
        let problem = report.concerns.iter().find(|concern| concern.is_broken);
        Ok(TestMessage {
            message: Message {
                cluster: meta.map(|meta| meta.name).unwrap_or_default(),
                is_test: true,
                ..Message::default()
            },
            problem: problem.map(ToString::to_string),
        })
    }
}

fn require_unused(policies: &Policies, channel: &Name) -> Result<()> {
    for policy in policies.iter().map(|compiled| &compiled.policy) {
        if policy.notify.iter().flatten().any(|name| name == channel) {
            let name = &policy.name;
            return Err(Error::conflict(format!(
                "policy {name} uses channel {channel}; first run `holdfastctl policy set {name}` with --notify or --unset notify"
            )));
        }
    }
    Ok(())
}

fn defined_in_file(name: &Name) -> Error {
    Error::conflict(format!(
        "channel {name} is defined in controller.toml, and can be changed or removed only there"
    ))
}

fn no_channel(name: &str) -> Error {
    let text = match name {
        "" => "no notification channels are configured; add one with `holdfastctl notify add`".to_owned(),
        name => format!("there is no channel {name}; see `holdfastctl notify list`"),
    };
    Error::not_found(text)
}
