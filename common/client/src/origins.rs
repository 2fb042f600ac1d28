//! Records the origin of each source's snapshots: their vaults, and the agent keys that signed them. Anyone with a
//! vault's keys can create snapshots under any source name, and a compromised controller can present them.

use crate::{Notices, context::Context};
use holdfast_core::{
    Fault, Result, VaultId,
    fault::{denied, invalid},
};
use holdfast_net::durable;
use holdfast_repo::RootClear;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const ORIGINS_FILE: &str = "origins.json";
const FILE_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of signers recorded per source and vault. The oldest is dropped first.
const SIGNERS_MAX: usize = 64;

/// Keeps concurrent requests of one process from overwriting each other's records.
static UPDATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// The known signers, by source and vault.
type Origins = BTreeMap<String, BTreeMap<VaultId, Signers>>;

/// The public keys of the agents that signed snapshots, newest last.
#[derive(Default, Serialize, Deserialize)]
struct Signers {
    public_keys: Vec<String>,
}

impl Context {
    /// Compares the origin of an opened root object with the known origins of its source, and records it. `is_named`
    /// means that the user specified this snapshot by ID.
    ///
    /// # Errors
    /// `Denied` if the source has only used other vaults so far, unless `is_named` is set or its agent was invited to
    /// this vault from this machine.
    pub fn note_origin(&self, root: &RootClear, is_named: bool, notices: &Notices) -> Result<()> {
        let _updating = UPDATING.lock();
        let path = self.dir.join(ORIGINS_FILE);
        let mut origins: Origins = match durable::read(&path, FILE_MAX) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|e| invalid(format!("read {}: {e}", path.display())))?,
            Err(_) if !path.exists() => Origins::new(),
            Err(e) => return Err(Fault::from(e)),
        };
        let source = &root.source;
        let vaults = origins.entry(source.to_string()).or_default();
        let signer = hex::encode(root.signer);
        let is_first = vaults.is_empty();
        match vaults.get(&root.vault) {
            Some(signers) if signers.public_keys.contains(&signer) => return Ok(()),
            Some(_) => notices.note(format!(
                "snapshot {} of {source} was created by a different host than the snapshots that this client \
                 has read so far; the host was rebuilt, or several hosts back up this source",
                root.snapshot
            )),
            None if is_first || is_named || self.has_invited(root.vault, &source.agent)? => {}
            None => {
                let known_vaults: Vec<String> = vaults.keys().map(ToString::to_string).collect();
                return Err(denied(format!(
                    "the cluster reports a snapshot of {source} from vault {}, but the source previously \
                     used vault {}; this may be another host's data",
                    root.vault,
                    known_vaults.join(", ")
                ))
                .with_hint(format!(
                    "if {} has since joined another vault, specify the snapshot explicitly once: {source}@{}",
                    source.agent, root.snapshot
                )));
            }
        }
        let signers = &mut vaults.entry(root.vault).or_default().public_keys;
        if signers.len() >= SIGNERS_MAX {
            signers.remove(0);
        }
        signers.push(signer);
        let bytes = serde_json::to_vec(&origins).map_err(invalid)?;
        durable::write(&path, &bytes, durable::PRIVATE_FILE).map_err(Fault::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::context;
    use holdfast_core::ErrorKind;
    use holdfast_core::SnapshotId;
    use holdfast_repo::Links;

    /// Builds a root object's cleartext whose vault ID and signer key consist of these bytes.
    fn root(vault: u8, signer: u8) -> RootClear {
        RootClear {
            vault: VaultId([vault; 16]),
            source: "web1/a".parse().unwrap(),
            snapshot: SnapshotId([1; 16]),
            sequence: 1,
            started_at: 0,
            finished_at: 0,
            previous: [0; 32],
            partial: false,
            is_journal: false,
            signer: [signer; 32],
            epoch: 1,
            links: Links::default(),
        }
    }

    #[test]
    fn a_new_vault_is_refused_unless_named_or_invited() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        context.save().unwrap();
        let note = |root: &RootClear, is_named| context.note_origin(root, is_named, &Notices::default());
        note(&root(1, 1), false).unwrap();
        // A rebuilt host.
        note(&root(1, 2), false).unwrap();
        let fault = note(&root(2, 2), false).unwrap_err();
        assert_eq!(fault.kind, ErrorKind::Denied);
        assert!(fault.hint.unwrap().contains("web1/a@"));
        note(&root(2, 2), true).unwrap();
        note(&root(2, 2), false).unwrap();
        // The agent was invited to this vault from this machine.
        context
            .note_vault(
                VaultId([3; 16]),
                &"web".parse().unwrap(),
                Some(&"web1".parse().unwrap()),
            )
            .unwrap();
        note(&root(3, 2), false).unwrap();
        note(&root(1, 1), false).unwrap();
    }
}
