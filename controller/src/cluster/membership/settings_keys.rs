//! Copies the settings keys between members, over the connections that their pinned keys authenticate. A witness neither
//! receives keys nor may supply them.

use crate::{
    blocking::blocking,
    catalog::{
        CatalogView, Queries as _, keys,
        model::{Meta, Roster},
        settings::StoredSecret,
    },
    cluster::{
        member::LocalMember,
        network::protocol::{Report, Request},
    },
    error::{Error, Result},
    secrets::{ChannelSource, SettingsKeys},
    storage::audit_copy::{Author, server_settings},
};
use holdfast_core::{ErrorKind, Name};
use holdfast_net::{replacement::ServerSettings, seed::ControllerIdentity};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use zeroize::Zeroizing;

/// How often a member offers its keys to the members that lack them.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

impl Author for LocalMember {
    fn identity(&self) -> Result<Arc<ControllerIdentity>> {
        Ok(self.certificates()?.current())
    }

    fn server_settings(&self, view: &CatalogView, meta: &Meta) -> Result<ServerSettings> {
        server_settings(
            view,
            meta,
            &self.config,
            self.copy.store.id(),
            &self.settings_keys,
        )
    }
}

impl LocalMember {
    pub(crate) fn settings_keys(&self) -> Arc<SettingsKeys> {
        Arc::clone(&self.settings_keys)
    }

    /// The configured and the stored notification channels.
    pub(crate) fn channels(&self) -> ChannelSource {
        self.channels.clone()
    }

    /// Returns the keys for encrypting a new secret, once they are on as many members as a backup must be.
    pub(crate) async fn replicated_settings_keys(&self) -> Result<Arc<SettingsKeys>> {
        let keys = self.settings_keys();
        blocking(move || keys.ensure_key()).await?;
        if let Some(roster) = self.catalog.view().roster()? {
            let holders = self.share_settings_keys(&roster).await;
            if holders.intersection(&roster.voters()).count() < roster.min_copies() {
                return Err(Error::refused(
                    ErrorKind::Unavailable,
                    "too few controllers have received the key for stored secrets; see `holdfastctl cluster members`",
                ));
            }
        }
        Ok(self.settings_keys())
    }

    /// Whether another member has all keys of this one.
    pub(in crate::cluster) fn shares_settings_keys(&self, report: &Report) -> bool {
        self.settings_keys.ids().is_subset(&report.settings_keys)
    }

    /// Stores the keys that the member with the peer key `sender` has sent.
    pub(in crate::cluster) async fn accept_settings_keys(&self, sender: &Name, text: String) -> Result<()> {
        let (keys, text) = (self.settings_keys(), Zeroizing::new(text));
        let roster = self.catalog.view().roster()?;
        let is_trusted =
            roster.is_some_and(|roster| roster.data_members().any(|member| member.peer.key == *sender));
        if self.is_witness() || !is_trusted {
            return Err(Error::conflict(
                "only members with a store exchange settings keys",
            ));
        }
        blocking(move || keys.import(&text)).await
    }

    /// Sends the keys to the reachable members that lack them, and returns the members that now have them.
    async fn share_settings_keys(&self, roster: &Roster) -> BTreeSet<u64> {
        let (reports, mut holders) = (self.peers.reachable(), BTreeSet::from([self.id()]));
        for member in &roster.members {
            let Some(report) = reports.get(&member.peer.id).filter(|_| !member.is_witness) else {
                continue;
            };
            if !self.shares_settings_keys(report) {
                let request = Request::InstallSettingsKeys(self.settings_keys.export().to_string());
                if let Err(error) = self.peers.call::<()>(&member.peer, &request).await {
                    tracing::debug!(member = %member.name, %error, "cannot send the settings keys");
                    continue;
                }
            }
            holders.insert(member.peer.id);
        }
        holders
    }

    fn lacks_settings_key(&self) -> Result<bool> {
        let view = self.catalog.view();
        let mut secrets: Vec<StoredSecret> = view.all(&[keys::CHANNEL])?;
        secrets.extend(view.all::<StoredSecret>(&[keys::STORE_CREDENTIALS])?);
        let ids = self.settings_keys.ids();
        Ok(secrets.iter().any(|secret| !ids.contains(&secret.key)))
    }
}

/// Supplies new and returning members with the keys, and reports if this member lacks one. Runs for the life of the
/// process.
pub(in crate::cluster) async fn keep_shared(member: Arc<LocalMember>) {
    loop {
        if let Some(roster) = member.roster() {
            member.share_settings_keys(&roster).await;
        }
        let this = Arc::clone(&member);
        if let Ok(is_missing) = blocking(move || this.lacks_settings_key()).await {
            member.set_problem(
                "it cannot decrypt stored channels or credentials",
                is_missing.then_some(
                    "it has not received their key; check that its identity directory is writable",
                ),
            );
        }
        tokio::time::sleep(SHARE_INTERVAL).await;
    }
}
