//! The administrator's keyring, which has a key file and a `VaultNote` for each vault. Missing keys are obtained from
//! the vault's *key object*: the signed and encrypted copy of its keys that the controllers store. Each key
//! rotation adds a numbered key, an *epoch*, to the vault's keys.

use crate::{
    context::{Context, check_private},
    rows::VaultRow,
};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, VaultId,
    fault::{conflict, corrupt, denied, invalid, io},
};
use holdfast_net::{
    durable,
    keys::SealingKey,
    sealed::{self, SealedHeader, SealedKind},
};
use holdfast_repo::VaultKeys;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};
use zeroize::Zeroizing;

/// Maximum size of a key file; enough for thousands of key epochs.
const KEY_FILE_LEN_MAX: usize = 1024 * 1024;
/// The beginning of an encrypted key file.
const AGE_HEADER: &[u8] = b"age-encryption.org/";
/// Extension of the key files.
const KEY_EXTENSION: &str = "key";
/// Extension of the files that hold a `VaultNote`.
const NOTE_EXTENSION: &str = "json";

/// This machine's own record of a vault, independent of what the controllers report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultNote {
    pub name: Name,
    /// The agents that were invited to the vault from this machine.
    #[serde(default)]
    pub agents: BTreeSet<Name>,
}

/// The notes of all vaults.
pub type VaultNotes = BTreeMap<VaultId, VaultNote>;

impl Context {
    pub(crate) fn key_file(&self, vault: VaultId) -> PathBuf {
        self.keyring_dir().join(format!("{vault}.{KEY_EXTENSION}"))
    }

    /// Loads a vault's keys from the keyring, if present.
    pub fn keys(&self, vault: VaultId) -> Result<Option<VaultKeys>> {
        let path = self.key_file(vault);
        if !path.exists() {
            return Ok(None);
        }
        check_private(&path)?;
        let bytes = Zeroizing::new(durable::read(&path, KEY_FILE_LEN_MAX)?);
        if bytes.starts_with(AGE_HEADER) {
            let plaintext = sealed::age_open(&bytes, &self.secrets()?.sealing, KEY_FILE_LEN_MAX)?;
            return decode(&plaintext, vault).map(Some);
        }
        decode(&bytes, vault).map(Some)
    }

    /// Writes a key file. In a locked context, it is encrypted.
    pub(crate) fn write_keys(&self, keys: &VaultKeys) -> Result<()> {
        let write = |bytes: &[u8]| {
            Ok(durable::write(
                &self.key_file(keys.vault()),
                bytes,
                durable::PRIVATE_FILE,
            )?)
        };
        if self.is_locked() {
            return write(&sealed::age_seal(
                &keys.encode(),
                &[self.secrets()?.sealing.recipient()],
            )?);
        }
        write(&keys.encode())
    }

    /// Whether the keyring has a key file of any vault.
    pub fn has_keys(&self) -> Result<bool> {
        Ok(!self.vaults_with_keys()?.is_empty())
    }

    pub(crate) fn vaults_with_keys(&self) -> Result<Vec<VaultId>> {
        let dir = self.keyring_dir();
        let listing_error = || io(format!("list {}", dir.display()));
        let mut vaults = Vec::new();
        if dir.try_exists().map_err(listing_error())? {
            for entry in fs::read_dir(&dir).map_err(listing_error())? {
                let name = entry.map_err(listing_error())?.file_name();
                if let Some((vault, KEY_EXTENSION)) = name.to_string_lossy().split_once('.') {
                    vaults.extend(vault.parse::<VaultId>().ok());
                }
            }
        }
        Ok(vaults)
    }

    /// Loads all vault notes. A vault that was last used with an older Holdfast release has no note.
    pub fn vault_notes(&self) -> Result<VaultNotes> {
        let dir = self.keyring_dir();
        let listing_error = || io(format!("list {}", dir.display()));
        let mut notes = VaultNotes::new();
        for entry in fs::read_dir(&dir).map_err(listing_error())? {
            let path = entry.map_err(listing_error())?.path();
            // A note's file is named `VAULT_ID.json`. Skip all other files.
            if path
                .extension()
                .is_none_or(|extension| extension != NOTE_EXTENSION)
            {
                continue;
            }
            let Some(vault) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()) else {
                continue;
            };
            let note = serde_json::from_slice(&durable::read(&path, KEY_FILE_LEN_MAX)?)
                .map_err(|e| invalid(format!("read {}: {e}", path.display())))?;
            notes.insert(vault, note);
        }
        Ok(notes)
    }

    /// Records a vault's name and, optionally, that `agent` was invited to it. The agent is removed from the notes of
    /// other vaults.
    pub fn note_vault(&self, vault: VaultId, name: &Name, agent: Option<&Name>) -> Result<()> {
        let mut notes = self.vault_notes()?;
        let before = notes.clone();
        let vault_note = notes.entry(vault).or_insert_with(|| VaultNote {
            name: name.clone(),
            agents: BTreeSet::new(),
        });
        vault_note.name = name.clone();
        if let Some(agent) = agent {
            for (id, note) in &mut notes {
                if *id == vault {
                    note.agents.insert(agent.clone());
                } else {
                    note.agents.remove(agent);
                }
            }
        }
        for (id, note) in notes {
            if before.get(&id) != Some(&note) {
                let path = self.keyring_dir().join(format!("{id}.{NOTE_EXTENSION}"));
                let bytes = serde_json::to_vec(&note).map_err(invalid)?;
                durable::write(&path, &bytes, durable::PRIVATE_FILE)?;
            }
        }
        Ok(())
    }

    /// Whether `agent` was invited to `vault` from this machine.
    pub fn has_invited(&self, vault: VaultId, agent: &Name) -> Result<bool> {
        let notes = self.vault_notes()?;
        Ok(notes.get(&vault).is_some_and(|note| note.agents.contains(agent)))
    }

    /// The vault's newest key object that a trusted administrator signed, with its header and the signed vault name.
    pub fn newest_keys<'a>(&self, vault: &'a VaultRow) -> Option<(SealedHeader, Option<Name>, &'a [u8])> {
        sealed::newest_keys(&vault.key_objects, &self.admin_public_keys, vault.id)
    }

    /// Puts keys into the keyring, unless it already has them or a later epoch. Fails instead of discarding a
    /// conflicting key.
    pub fn keep_keys(&self, keys: &VaultKeys) -> Result<()> {
        match self.keys(keys.vault()) {
            Ok(Some(stored)) if stored.extends(keys) => return Ok(()),
            Ok(Some(stored)) if !keys.extends(&stored) => {
                let file = self.key_file(keys.vault());
                let text = format!(
                    "the keys in {} conflict with the vault's other keys",
                    file.display()
                );
                return Err(conflict(text).with_hint(
                    "move that file elsewhere and keep it, because some backups may need it; then repeat this command",
                ));
            }
            _ => {}
        }
        self.write_keys(keys)
    }

    /// A vault's keys including its current epoch: from the keyring, or else from its key object.
    pub fn current_keys(&self, vault: &VaultRow) -> Result<VaultKeys> {
        let epoch = vault.epoch();
        let is_current = |keys: &VaultKeys| keys.current_epoch() >= epoch;
        let stored = match self.keys(vault.id)? {
            Some(keys) if is_current(&keys) => return Ok(keys),
            stored => stored,
        };
        match self.open_keys(vault) {
            Ok(keys) if is_current(&keys) => Ok(keys),
            // If the keyring has older keys, a denial is replaced by the message below, which names the missing epoch.
            Err(fault) if stored.is_none() || fault.kind != ErrorKind::Denied => Err(fault),
            _ => {
                let text = format!(
                    "this context does not have key epoch {epoch} of vault {}",
                    vault.name
                );
                Err(denied(text).with_hint(self.key_remedy()))
            }
        }
    }

    /// Fails unless this context can read a vault's newest backups. A user who was given no keys for the vault passes.
    pub fn check_keys(&self, vault: &VaultRow) -> Result<()> {
        if self.lacks_keys(vault.id)? {
            return Ok(());
        }
        self.current_keys(vault).map(drop)
    }

    /// Whether checks must do without a vault's keys: they are locked, or this user was not given them.
    pub fn lacks_keys(&self, vault: VaultId) -> Result<bool> {
        Ok(self.secrets.get().is_none() || (self.is_user() && self.keys(vault)?.is_none()))
    }

    /// Fails if the vault's newest key object has a valid signature from a key that this context does not trust.
    pub fn check_signer(&self, vault: &VaultRow) -> Result<()> {
        match sealed::signer(&vault.key_object, vault.id) {
            Some(signer) if !self.admin_public_keys.contains(&signer) => {
                let text = format!(
                    "the keys of vault {} are signed by {signer}, which this context does not trust",
                    vault.name
                );
                Err(Fault::new(ErrorKind::Unauthenticated, text).with_hint(format!(
                    "if `holdfastctl audit` shows that another administrator created or rotated them, {}",
                    self.key_remedy()
                )))
            }
            _ => Ok(()),
        }
    }

    fn key_remedy(&self) -> &'static str {
        if self.is_user() {
            "ask an administrator for new credentials created with --keys"
        } else {
            "obtain the current keys with `holdfastctl admin renew --kit FILE`"
        }
    }

    /// Decrypts a vault's newest key object, and stores the keys in the keyring.
    pub fn open_keys(&self, vault: &VaultRow) -> Result<VaultKeys> {
        if self.is_user() {
            let text = format!(
                "{} does not have the keys of vault {}",
                self.tls.identity().actor(),
                vault.name
            );
            return Err(denied(text).with_hint(
                "ask an administrator for credentials created with --keys and the role operator or admin",
            ));
        }
        if self.newest_keys(vault).is_none() {
            self.check_signer(vault)?;
        }
        self.open_keys_with(&self.secrets()?.sealing, vault)
            .map_err(|fault| {
                // This happens if another administrator encrypted the keys, which only the recovery kit and that
                // administrator can then decrypt.
                if fault.kind == ErrorKind::Denied && fault.hint.is_none() {
                    let message = format!("cannot open the keys of vault {}: {}", vault.name, fault.message);
                    Fault { message, ..fault }.with_hint(self.key_remedy())
                } else {
                    fault
                }
            })
    }

    /// Like `open_keys`, but decrypts with `key`.
    pub fn open_keys_with(&self, key: &SealingKey, vault: &VaultRow) -> Result<VaultKeys> {
        let trusted = &self.admin_public_keys;
        // If no key object is authentic, open the primary one anyway, to get the error that explains why.
        let authentic = self.newest_keys(vault).map(|(.., object)| object);
        let object = authentic.unwrap_or(&vault.key_object);
        let (_, bytes) = sealed::open(object, key, trusted, vault.id, SealedKind::VaultKeys)?;
        let keys = decode(&bytes, vault.id)?;
        self.keep_keys(&keys)?;
        Ok(keys)
    }

    /// Fails for a user: the recovery kit would not trust keys that a user signed, and could not restore from that
    /// vault.
    pub fn check_can_sign(&self, vault: &Name) -> Result<()> {
        if !self.is_user() {
            return Ok(());
        }
        Err(denied(format!(
            "{} cannot create keys for vault {vault}, because the recovery kit would not trust them",
            self.tls.identity().actor()
        ))
        .with_hint("use an existing vault, or run this command as the administrator that `init` created"))
    }

    /// Creates a vault's key object, encrypted to the recovery kit and to this context, and signed by this context.
    /// `number` is its number among the vault's key objects.
    pub fn seal_keys(&self, keys: &VaultKeys, name: &Name, number: u32) -> Result<Vec<u8>> {
        self.check_can_sign(name)?;
        let recipients = [
            self.recovery_recipient.clone(),
            self.secrets()?.sealing.recipient(),
        ];
        let header = SealedHeader {
            kind: SealedKind::VaultKeys,
            vault: keys.vault(),
            number,
        };
        let label = (name, keys.current_epoch());
        sealed::seal_and_sign_epoch(
            &keys.encode(),
            label,
            &recipients,
            &self.secrets()?.signing,
            header,
        )
        .map_err(Fault::from)
    }
}

/// Decodes keys, and checks that they belong to `vault`.
pub fn decode(bytes: &[u8], vault: VaultId) -> Result<VaultKeys> {
    let keys = VaultKeys::decode(bytes).map_err(|e| corrupt(format!("read vault keys: {e}")))?;
    if keys.vault() == vault {
        Ok(keys)
    } else {
        Err(corrupt(format!(
            "found the keys of vault {} instead of those of vault {vault}",
            keys.vault()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::context;
    use holdfast_proto::v1;

    fn row(vault: VaultId, key_objects: Vec<Vec<u8>>) -> VaultRow {
        let wire = v1::Vault {
            id: vault.as_bytes().to_vec().into(),
            name: "web".into(),
            key_object: key_objects.last().cloned().unwrap_or_default().into(),
            key_objects: key_objects.into_iter().map(Into::into).collect(),
        };
        wire.try_into().unwrap()
    }

    #[test]
    fn keys_are_opened_from_their_object_and_stored() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        context.save().unwrap();
        let keys = VaultKeys::generate(VaultId::generate()).unwrap();
        let vault = keys.vault();
        assert!(context.keys(vault).unwrap().is_none());
        let object = context.seal_keys(&keys, &"web".parse().unwrap(), 2).unwrap();
        // Neither another vault's object nor garbage may hide the valid object.
        let other = VaultKeys::generate(VaultId::generate()).unwrap();
        let other = context.seal_keys(&other, &"web".parse().unwrap(), 3).unwrap();
        let vaults = row(vault, vec![object.clone(), other.clone(), b"anything".to_vec()]);
        assert!(context.open_keys(&vaults).unwrap() == keys);
        assert!(context.keys(vault).unwrap().unwrap() == keys);
        assert!(
            context
                .open_keys(&row(VaultId::generate(), vec![object]))
                .is_err()
        );
        assert!(context.open_keys(&row(vault, vec![other])).is_err());
    }

    #[test]
    fn the_keyring_follows_rotations_and_never_discards_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        context.save().unwrap();
        let first = VaultKeys::generate(VaultId::generate()).unwrap();
        let (second, fork) = (first.rotated().unwrap(), first.rotated().unwrap());
        context.keep_keys(&first).unwrap();
        let seal = |keys, number| context.seal_keys(keys, &"web".parse().unwrap(), number).unwrap();
        // The epoch takes precedence over the object's number.
        let vault = row(first.vault(), vec![seal(&second, 2), seal(&first, 3)]);
        assert!(context.current_keys(&vault).unwrap() == second);
        context.keep_keys(&first).unwrap();
        assert_eq!(context.keep_keys(&fork).unwrap_err().kind, ErrorKind::Conflict);
        assert!(context.keys(first.vault()).unwrap().unwrap() == second);
    }

    #[test]
    fn only_the_last_invitation_of_an_agent_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        context.save().unwrap();
        let (one, two, agent) = (VaultId([1; 16]), VaultId([2; 16]), "web1".parse().unwrap());
        let note = |vault, name: &str| context.note_vault(vault, &name.parse().unwrap(), Some(&agent));
        note(one, "web").unwrap();
        assert!(context.has_invited(one, &agent).unwrap());
        note(two, "other").unwrap();
        assert!(!context.has_invited(one, &agent).unwrap());
        let notes = context.vault_notes().unwrap();
        assert_eq!((notes.len(), notes[&one].name.as_str()), (2, "web"));
    }

    #[test]
    fn keys_of_another_vault_are_refused() {
        let keys = VaultKeys::generate(VaultId::generate()).unwrap();
        assert!(decode(&keys.encode(), VaultId::generate()).is_err());
    }
}
