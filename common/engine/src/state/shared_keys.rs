//! The keys for sources in other vaults, of which an administrator has made this agent a member.

use super::{FILE_MAX, Layout, State, parse_local_name};
use holdfast_core::{Name, Result, SourceRef, fault, limits::KEY_OBJECT_MAX};
use holdfast_net::{durable, sealed};
use holdfast_proto::v1;
use holdfast_repo::{RootClear, VaultKeys};
use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    sync::Arc,
};
use zeroize::Zeroizing;

const SUFFIX: &str = ".shared";

pub(super) type SharedKeys = BTreeMap<SourceRef, Arc<VaultKeys>>;

/// Reads the saved keys. A damaged file is skipped, because the controllers send the keys on every connection.
pub(super) fn read(dir: &Path, agent: &Name) -> SharedKeys {
    let files = std::fs::read_dir(Layout(dir).identity())
        .into_iter()
        .flatten()
        .flatten();
    let entries = files.filter_map(|file| {
        let source = parse_local_name(agent, file.file_name().to_str()?.strip_suffix(SUFFIX)?)?;
        let bytes = Zeroizing::new(durable::read(&file.path(), FILE_MAX).ok()?);
        Some((source, Arc::new(VaultKeys::decode(&bytes).ok()?)))
    });
    entries.collect()
}

/// The file in which the agent saves the password of a source's members. It changes with the source's keys.
pub fn member_password_file(state_dir: &Path, source: &SourceRef) -> PathBuf {
    Layout(state_dir)
        .identity()
        .join(format!("{}={}.password", source.agent, source.source))
}

/// The file with the keys of another host's source.
pub(crate) fn shared_keys_file(state_dir: &Path, source: &SourceRef) -> PathBuf {
    Layout(state_dir)
        .identity()
        .join(format!("{}={}{SUFFIX}", source.agent, source.source))
}

impl State {
    /// The keys with which a source's data is encrypted.
    pub fn keys_for(&self, source: &SourceRef) -> Arc<VaultKeys> {
        Arc::clone(self.shared_keys.lock().get(source).unwrap_or(&self.keys))
    }

    /// The keys of the source that an encoded root object names.
    pub fn keys_for_root(&self, root: &[u8]) -> Arc<VaultKeys> {
        RootClear::decode(root).map_or_else(|_| Arc::clone(&self.keys), |root| self.keys_for(&root.source))
    }

    /// The passwords that the members of a source have used for its database, beginning with the current one.
    pub fn member_passwords(&self, source: &SourceRef) -> impl Iterator<Item = Zeroizing<String>> + use<> {
        let (keys, source) = (self.keys_for(source), source.to_string());
        let epochs = (1..=keys.current_epoch()).rev();
        epochs.filter_map(move |epoch| Some(hex::encode(&keys.login_secret(&source, epoch).ok()?[..]).into()))
    }

    /// The key epoch in use for each source in another vault.
    pub fn shared_epochs(&self) -> HashMap<String, u32> {
        let all = self.shared_keys.lock();
        all.iter()
            .map(|(source, keys)| (source.to_string(), keys.current_epoch()))
            .collect()
    }

    /// Saves and starts using the keys that are new or newer.
    pub fn receive_shared_keys(&self, all: &[v1::SharedKeys]) {
        for shared in all {
            if let Err(error) = self.adopt_shared_keys(shared) {
                tracing::error!(%error, source = shared.source, "cannot install the keys of a source");
            }
        }
    }

    fn adopt_shared_keys(&self, shared: &v1::SharedKeys) -> Result<()> {
        let source: SourceRef = shared.source.parse().map_err(fault::invalid)?;
        if source.agent == self.membership.name
            || self.keys.endorse_shared(&shared.source, &shared.sealed_keys) != shared.mac[..]
        {
            return Err(fault::denied("no administrator has endorsed them"));
        }
        let granted = VaultKeys::decode(&sealed::age_open(
            &shared.sealed_keys,
            &self.sealing,
            KEY_OBJECT_MAX,
        )?)?;
        let known = self.shared_keys.lock().get(&source).cloned();
        let file = shared_keys_file(&self.dir, &source);
        match &known {
            Some(known) if known.extends(&granted) && file.exists() => return Ok(()),
            Some(known) if !granted.extends(known) => {
                return Err(fault::invalid("they conflict with the keys in use"));
            }
            _ => {}
        }
        durable::write(&file, &granted.encode(), durable::PRIVATE_FILE)?;
        tracing::info!(%source, epoch = granted.current_epoch(), "received the keys of a source");
        match known {
            Some(known) => known.adopt(&granted),
            None => drop(self.shared_keys.lock().insert(source, Arc::new(granted))),
        }
        Ok(())
    }
}
