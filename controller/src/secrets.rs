//! Encrypts and decrypts the channels and bucket credentials that the catalog stores.
//!
//! **Architecture invariants.** The keys exist only in the identity directories of the controllers, never in the catalog
//! or a store. A secret is encrypted together with its destination, so neither can be changed without the other. The
//! stores have a copy of each secret that only the recovery kit decrypts; see `storage/audit_copy/server.rs`.

mod channels;

pub(crate) use channels::ChannelFailures;
pub use channels::ChannelSource;
pub(crate) use channels::{channel_plaintext, channel_purpose};

use crate::{
    catalog::settings::StoredSecret,
    error::{Error, Result, from_net_error},
    wire::invalid,
};
use holdfast_core::Name;
use holdfast_net::{durable, settings_key::SettingsKey};
use holdfast_policy::StoreDocument;
use holdfast_store::{CredentialSource, StoreKind};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

/// Maximum size of a channel's settings or a bucket's credentials, including CA certificates.
pub(crate) const SECRET_MAX: usize = 32 * 1024;
/// The file in the identity directory, with one key per line.
const KEY_FILE: &str = "settings.key";
/// Maximum size of that file, which limits it to about 250 keys.
const KEY_FILE_MAX: usize = 16 * 1024;

/// This controller's settings keys. There is normally one; a leader generates another only if it has none.
#[derive(Default)]
pub(crate) struct SettingsKeys {
    /// Locked during a write, so that readers of `by_id` never wait for the disk.
    file: Mutex<PathBuf>,
    by_id: RwLock<BTreeMap<String, SettingsKey>>,
}

impl SettingsKeys {
    /// Loads the keys. A corrupt key counts as missing, so that it does not stop backups.
    pub(crate) fn load(identity_dir: &Path) -> Result<Self> {
        let (file, mut by_id) = (identity_dir.join(KEY_FILE), BTreeMap::new());
        if file
            .try_exists()
            .map_err(|error| Error::io("find", &file, error))?
        {
            let text = Zeroizing::new(durable::read(&file, KEY_FILE_MAX).map_err(from_net_error)?);
            by_id.extend(parse(&text));
        }
        Ok(Self {
            file: file.into(),
            by_id: by_id.into(),
        })
    }

    pub(crate) fn ids(&self) -> BTreeSet<String> {
        self.by_id.read().keys().cloned().collect()
    }

    /// All keys, for [`Self::import`] on another member.
    pub(crate) fn export(&self) -> Zeroizing<String> {
        to_text(&self.by_id.read())
    }

    /// Durably adds keys. Blocks on disk I/O.
    pub(crate) fn import(&self, text: &str) -> Result<()> {
        let file = self.file.lock();
        let mut keys = self.by_id.read().clone();
        keys.extend(parse(text.as_bytes()));
        let text = to_text(&keys);
        if text.len() > KEY_FILE_MAX {
            return Err(invalid("there are too many settings keys"));
        }
        durable::write(&file, text.as_bytes(), durable::PRIVATE_FILE).map_err(from_net_error)?;
        *self.by_id.write() = keys;
        Ok(())
    }

    /// Generates a key if there is none, and writes the file in any case, since it may have been deleted. Blocks on disk
    /// I/O.
    pub(crate) fn ensure_key(&self) -> Result<()> {
        if self.ids().is_empty() {
            return self.import(&SettingsKey::generate().map_err(from_net_error)?.to_hex());
        }
        self.import("")
    }

    pub(crate) fn encrypt(
        &self,
        name: Name,
        description: String,
        purpose: &str,
        text: &str,
    ) -> Result<StoredSecret> {
        let keys = self.by_id.read();
        let (id, key) = keys
            .first_key_value()
            .ok_or_else(|| Error::Internal("there is no settings key".into()))?;
        Ok(StoredSecret {
            name,
            description,
            key: id.clone(),
            ciphertext: key.encrypt(purpose, text).map_err(from_net_error)?,
        })
    }

    pub(crate) fn decrypt(&self, secret: &StoredSecret, purpose: &str) -> Option<Zeroizing<String>> {
        self.by_id
            .read()
            .get(&secret.key)?
            .decrypt(purpose, &secret.ciphertext)
    }

    /// Whether `secret` is the encryption of `text`.
    pub(crate) fn matches(&self, secret: &StoredSecret, purpose: &str, text: &str) -> bool {
        // Comparing ciphertexts takes no time that depends on the stored plaintext.
        let keys = self.by_id.read();
        let encrypted = keys
            .get(&secret.key)
            .and_then(|key| key.encrypt(purpose, text).ok());
        encrypted.as_ref() == Some(&secret.ciphertext)
    }

    /// The credentials that a store's document refers to; `None` for a directory.
    pub(crate) fn credentials(
        &self,
        store: &StoreDocument,
        stored: Option<&StoredSecret>,
    ) -> Result<Option<CredentialSource>> {
        if !store.has_stored_credentials() {
            return Ok(store.credentials.as_ref().map(CredentialSource::from));
        }
        match stored.and_then(|secret| self.decrypt(secret, &store_purpose(store))) {
            Some(text) => Ok(Some(CredentialSource::Text(text))),
            None => Err(invalid(format!(
                "this controller has no usable credentials for {}; enter them with: {}",
                store.location,
                credentials_command(store)
            ))),
        }
    }
}

/// Binds credentials to the location, because a bucket's name can be part of the host name.
pub(crate) fn store_purpose(store: &StoreDocument) -> String {
    format!("store {} {}", store.name, store.location)
}

/// The command that enters a store's credentials again.
pub(crate) fn credentials_command(store: &StoreDocument) -> String {
    let options = match StoreKind::of(&store.location) {
        Some(StoreKind::Sftp) => "--host-key FILE --ssh-key FILE",
        Some(StoreKind::S3) => "--endpoint URL --access-key-id ID",
        Some(StoreKind::Azure) | None => "--endpoint URL --account NAME",
    };
    format!("holdfastctl store credentials {} {options}", store.name)
}

fn parse(text: &[u8]) -> impl Iterator<Item = (String, SettingsKey)> {
    text.split(u8::is_ascii_whitespace)
        .filter_map(SettingsKey::from_hex)
        .map(|key| (key.id(), key))
}

fn to_text(keys: &BTreeMap<String, SettingsKey>) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(KEY_FILE_MAX));
    for key in keys.values() {
        text.push_str(&key.to_hex());
        text.push('\n');
    }
    text
}
