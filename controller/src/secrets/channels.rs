//! Combines the notification channels of `controller.toml` with those that the catalog stores.

use super::SettingsKeys;
use crate::{
    catalog::{CatalogView, settings::SettingsQueries as _},
    error::{Error, Result},
};
use holdfast_core::Name;
use holdfast_notify::{ChannelConfig, SendError};
use holdfast_proto::v1;
use std::{collections::BTreeMap, sync::Arc};
use zeroize::Zeroizing;

/// A live view of all channels. A section in `controller.toml` takes precedence over a stored channel of the same name.
#[derive(Clone)]
pub struct ChannelSource {
    configured: Arc<BTreeMap<Name, ChannelConfig>>,
    stored: Option<(CatalogView, Arc<SettingsKeys>)>,
    pub(crate) failures: ChannelFailures,
}

/// Why the last delivery or test of each channel failed. All clones share one record.
#[derive(Clone, Default)]
pub(crate) struct ChannelFailures(Arc<parking_lot::Mutex<BTreeMap<Name, String>>>);

impl ChannelFailures {
    pub(crate) fn get(&self, channel: &Name) -> Option<String> {
        self.0.lock().get(channel).cloned()
    }

    pub(crate) fn set(&self, channel: &Name, error: &SendError) {
        self.0.lock().insert(channel.clone(), error.to_string());
    }

    pub(crate) fn clear(&self, channel: &Name) {
        self.0.lock().remove(channel);
    }
}

/// A stored channel, with its settings or the reason why it is not used.
struct StoredChannel {
    name: Name,
    description: String,
    config: Result<ChannelConfig, String>,
}

impl From<Arc<BTreeMap<Name, ChannelConfig>>> for ChannelSource {
    fn from(configured: Arc<BTreeMap<Name, ChannelConfig>>) -> Self {
        Self {
            configured,
            stored: None,
            failures: ChannelFailures::default(),
        }
    }
}

impl ChannelSource {
    pub(crate) fn with_stored(self, view: CatalogView, keys: Arc<SettingsKeys>) -> Self {
        Self {
            stored: Some((view, keys)),
            ..self
        }
    }

    /// Whether `controller.toml` defines the channel.
    pub(crate) fn is_configured(&self, name: &Name) -> bool {
        self.configured.contains_key(name)
    }

    /// Whether the channel is defined, even if it is unusable.
    pub(crate) fn exists(&self, name: &Name) -> Result<bool> {
        Ok(self.list()?.iter().any(|channel| channel.name == name.as_str()))
    }

    /// The channels that this controller can use now.
    pub(crate) fn current(&self) -> Result<BTreeMap<Name, ChannelConfig>> {
        let mut all = (*self.configured).clone();
        let stored = self.read_stored()?.into_iter();
        all.extend(stored.filter_map(|channel| Some((channel.name, channel.config.ok()?))));
        Ok(all)
    }

    /// Describes all channels, including the unusable ones.
    pub(crate) fn list(&self) -> Result<Vec<v1::ChannelInfo>> {
        let failure_of = |name: &Name| self.failures.get(name).unwrap_or_default();
        let configured = self.configured.iter().map(|(name, config)| v1::ChannelInfo {
            delivery_error: failure_of(name),
            name: name.to_string(),
            description: config.describe(),
            is_stored: false,
            error: String::new(),
        });
        let stored = self.read_stored()?.into_iter().map(|channel| v1::ChannelInfo {
            delivery_error: failure_of(&channel.name),
            name: channel.name.to_string(),
            description: channel.description,
            is_stored: true,
            error: channel.config.err().unwrap_or_default(),
        });
        Ok(configured.chain(stored).collect())
    }

    fn read_stored(&self) -> Result<Vec<StoredChannel>> {
        let Some((view, keys)) = &self.stored else {
            return Ok(Vec::new());
        };
        let channels = view.stored_channels()?.into_iter().map(|record| {
            let name = &record.name;
            let config = match keys.decrypt(&record, &channel_purpose(name)) {
                _ if self.is_configured(name) => Err(format!(
                    "[notify.{name}] in controller.toml overrides it; remove that section, or run `holdfastctl notify remove {name}`"
                )),
                Some(text) => parse(&text),
                None if record.is_placeholder() => Err(format!(
                    "a takeover cannot import its settings; enter them with `holdfastctl notify add {name}`, or run `holdfastctl notify remove {name}`"
                )),
                None => Err(format!(
                    "this controller lacks the key that decrypts it; enter it again with `holdfastctl notify add {name} --replace`"
                )),
            };
            StoredChannel { name: record.name, description: record.description, config }
        });
        Ok(channels.collect())
    }
}

pub(crate) fn channel_purpose(name: &Name) -> String {
    format!("channel {name}")
}

/// Joins the arguments of [`ChannelConfig::from_remote`] for encryption.
pub(crate) fn channel_plaintext(settings: &str, secret: &str) -> Result<Zeroizing<String>> {
    serde_json::to_string(&[settings, secret])
        .map(Zeroizing::new)
        .map_err(|_| Error::Internal("cannot encode the channel".into()))
}

fn parse(plaintext: &str) -> Result<ChannelConfig, String> {
    let parts: [String; 2] =
        serde_json::from_str(plaintext).map_err(|_| "this version cannot read its settings")?;
    let [settings, secret] = parts.map(Zeroizing::new);
    ChannelConfig::from_remote(&settings, &secret)
}
