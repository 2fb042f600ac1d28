//! What the agent remembers about a source's servers: the last primary, and where it has left its replication slot.
//!
//! A slot is *abandoned* if the stream has moved on while its server was down or hidden by a proxy. These servers are
//! listed in a file of their own, which an operator removes after dropping the slots.

use crate::source::{Finding, slot_name};
use holdfast_core::{SourceRef, shell};
use holdfast_dump::hosts::HostState;
use holdfast_net::durable;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The extensions of the files.
const PRIMARY: &str = "primary";
const SLOT_HOLDER: &str = "slot-holder";
const ABANDONED: &str = "abandoned-slots";
const COPIES: &str = "copies";
const FILE_MAX: usize = 16 << 10;
/// Maximum number of servers with an abandoned slot that are named.
const ABANDONED_MAX: usize = 8;

/// The files of one source in the agent's state directory.
pub struct Records {
    dir: Option<PathBuf>,
    slot: String,
}

impl Records {
    /// Without a directory, nothing is read or saved.
    pub fn new(state_dir: Option<&Path>, source: &SourceRef) -> Self {
        Self {
            dir: state_dir.and_then(|dir| std::path::absolute(dir).ok()),
            slot: slot_name(source),
        }
    }

    /// The finding about the abandoned slots, if there are any.
    pub fn abandoned_slots(&self) -> Option<Finding> {
        let servers = self
            .load::<Vec<String>>(ABANDONED)
            .filter(|servers| !servers.is_empty())?;
        Some(Finding::problem(
            format!("slot {}", self.slot),
            format!(
                "it may still retain WAL on a former primary that the agent cannot reach (last seen at {})",
                servers.join(" and ")
            ),
            format!(
                "run this on each standby:\nSELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                 WHERE slot_name = '{}' AND pg_is_in_recovery();\nthen end this report on the agent's host:\nrm {}",
                self.slot,
                shell::word(&self.path(ABANDONED)?.to_string_lossy())
            ),
        ))
    }

    pub(super) fn primary(&self) -> Option<HostState> {
        self.load(PRIMARY)
    }

    pub(super) fn set_primary(&self, state: &HostState) {
        self.update(PRIMARY, |saved| *saved = Some(state.clone()));
    }

    /// Records that a server was promoted beside the running primary or, without a timeline, that it is no such copy.
    pub(super) fn set_copy(&self, host: &str, timeline: Option<u32>) {
        self.update(COPIES, |copies: &mut BTreeMap<String, u32>| {
            copies.remove(host);
            copies.extend(timeline.map(|timeline| (host.into(), timeline)));
        });
    }

    /// Why a server must not be used, if it is such a copy.
    pub(super) fn copy_refusal(&self, host: &str, state: &HostState) -> Option<String> {
        let (copies, file): (BTreeMap<String, u32>, _) = (self.load(COPIES)?, self.path(COPIES)?);
        (*copies.get(host)? == state.timeline?).then(|| {
            format!(
                "it was promoted beside the running primary (if it has replaced that one, run `rm {}` on the agent's host)",
                shell::word(&file.to_string_lossy())
            )
        })
    }

    pub(super) fn slot_moves_to(&self, host: &str, mut new: HostState) {
        let address = new.address.get_or_insert_with(|| host.into()).clone();
        if let Some(old) = self
            .load::<HostState>(SLOT_HOLDER)
            .filter(|old| old.timeline != new.timeline)
        {
            // A virtual IP address moves with the role, but the slot does not.
            let has_moved = old.address != new.address || (new.has_replicated && !new.has_slot);
            self.update(ABANDONED, |servers: &mut Vec<String>| {
                if let Some(former) = old.address.filter(|_| has_moved) {
                    servers.retain(|server| *server != address && *server != former);
                    servers.insert(0, former);
                    servers.truncate(ABANDONED_MAX);
                }
            });
        }
        self.update(SLOT_HOLDER, |holder| *holder = Some(new));
    }

    pub(super) fn slot_is_gone(&self, host: &str, state: &HostState) {
        let is_this = |server: &String| server == host || Some(server) == state.address.as_ref();
        self.update(ABANDONED, |servers: &mut Vec<String>| {
            servers.retain(|server| !is_this(server))
        });
        self.update(SLOT_HOLDER, |holder: &mut Option<HostState>| {
            holder.take_if(|holder| holder.address.as_ref().is_some_and(is_this));
        });
    }

    pub(super) fn forget_holder(&self) {
        self.update(SLOT_HOLDER, |holder| *holder = None::<HostState>);
    }

    fn path(&self, extension: &str) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.join(&self.slot).with_extension(extension))
    }

    fn load<T: DeserializeOwned>(&self, extension: &str) -> Option<T> {
        serde_json::from_slice(&durable::read(&self.path(extension)?, FILE_MAX).ok()?).ok()
    }

    /// Writes the file if its value changes. A failure must not stop a backup or a stream.
    fn update<T>(&self, extension: &str, change: impl FnOnce(&mut T))
    where
        T: Clone + Default + PartialEq + Serialize + DeserializeOwned,
    {
        let old: T = self.load(extension).unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        if let Some(path) = self.path(extension).filter(|_| new != old)
            && let Ok(bytes) = serde_json::to_vec(&new)
            && let Err(error) = durable::write(&path, &bytes, durable::PRIVATE_FILE)
        {
            tracing::warn!(%error, "cannot save the state of the source's servers");
        }
    }
}
