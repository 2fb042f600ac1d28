//! The administrator's context: their identity, the cluster's addresses and the trusted keys. It is stored in
//! `$HOLDFAST_CONFIG_DIR` and is readable only by its owner.

mod kit_record;
mod secrets;

pub use kit_record::KitRecord;
pub use secrets::{ASK_PASSPHRASE, Secrets};

use crate::Notices;
use holdfast_core::{
    ClusterId, Fault, Name, Result,
    fault::{denied, invalid, io, not_found, unsupported},
};
use holdfast_net::{
    Role,
    client::merged,
    durable,
    keys::{PublicKey, SealingRecipient, TlsKey},
    pem,
    pki::TlsIdentity,
};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

const CONTEXT_FILE: &str = "context.toml";
const IDENTITY_FILE: &str = "admin.pem";
const ROOT_CERTIFICATE_FILE: &str = "root-certificate.pem";
/// A user's context has this file and the next two, in the form that other gRPC clients expect. They replace the
/// administrator's certificate and key files.
const USER_CERTIFICATE: &str = "user.crt";
const USER_KEY: &str = "user.key";
const USER_ROOT: &str = "ca.crt";
const KEYRING_DIR: &str = "keyring";
/// Holds the *head* of each source: the highest snapshot sequence number that this machine has seen.
const HEADS_FILE: &str = "heads.json";
const FILE_MAX: usize = 64 * 1024;
const HEADS_MAX: usize = 16 * 1024 * 1024;
const VERSION: u32 = 1;
/// Maximum number of controller addresses that are stored.
const STORED_ADDRESSES_MAX: usize = 16;

/// The loaded content of a context directory.
pub struct Context {
    pub dir: PathBuf,
    pub cluster: ClusterId,
    pub cluster_name: Name,
    pub addresses: Vec<String>,
    /// The public key of the recovery kit, to which vault keys are also encrypted.
    pub recovery_recipient: SealingRecipient,
    pub admin_public_keys: Vec<PublicKey>,
    pub tls: TlsIdentity,
    /// The cluster's root certificate.
    pub root: CertificateDer<'static>,
    /// Empty while the context is locked; see [`Self::secrets`].
    pub secrets: std::sync::OnceLock<Secrets>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ContextFile {
    version: u32,
    cluster: ClusterId,
    cluster_name: Name,
    addresses: Vec<String>,
    recovery_recipient: String,
    admin_public_keys: Vec<String>,
}

/// The environment variable that can replace `--config-dir`.
pub const CONFIG_DIR_VARIABLE: &str = "HOLDFAST_CONFIG_DIR";

/// The context directory to use, which need not exist: `given`, or else the default.
pub fn directory(given: Option<PathBuf>) -> Result<PathBuf> {
    match given {
        Some(dir) if !dir.as_os_str().is_empty() => return Ok(dir),
        Some(_) if std::env::var_os(CONFIG_DIR_VARIABLE).is_none_or(|dir| !dir.is_empty()) => {
            return Err(invalid("--config-dir is empty").with_hint("omit it to use ~/.config/holdfast"));
        }
        // An empty value from the environment variable counts as unset.
        _ => {}
    }
    let base = std::env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    base.or_else(|| std::env::home_dir().map(|home| home.join(".config")))
        .map(|base| base.join("holdfast"))
        .ok_or_else(|| {
            invalid("cannot find a home directory for the administrator context")
                .with_hint("set HOLDFAST_CONFIG_DIR to a directory that you own")
        })
}

impl Context {
    /// Whether a directory holds a context.
    pub fn exists(dir: &Path) -> bool {
        dir.join(CONTEXT_FILE).exists()
    }

    /// Whether this is the context of a user. Its signing and sealing keys are untrusted placeholders.
    pub fn is_user(&self) -> bool {
        self.tls.identity().role == Role::User
    }

    /// The context for a new user of the same cluster. It shares no secret with this one.
    pub fn for_user(&self, dir: PathBuf, tls: TlsIdentity, addresses: Vec<String>) -> Result<Self> {
        Ok(Self {
            dir,
            cluster: self.cluster,
            cluster_name: self.cluster_name.clone(),
            addresses,
            recovery_recipient: self.recovery_recipient.clone(),
            admin_public_keys: self.admin_public_keys.clone(),
            tls,
            root: self.root.clone(),
            secrets: Secrets::generate()?.into(),
        })
    }

    /// Writes all files of the context.
    pub fn save(&self) -> Result<()> {
        durable::create_private_dir(&self.dir)?;
        durable::create_private_dir(&self.keyring_dir())?;
        let write = |name: &str, bytes: &[u8]| {
            durable::write(&self.dir.join(name), bytes, durable::PRIVATE_FILE).map_err(Fault::from)
        };
        if self.is_user() {
            let chain: String = self.tls.chain().iter().map(pem::encode_certificate).collect();
            write(USER_CERTIFICATE, chain.as_bytes())?;
            write(USER_KEY, pem::encode_key(self.tls.key().pkcs8()).as_bytes())?;
            write(USER_ROOT, pem::encode_certificate(&self.root).as_bytes())?;
            return self.save_context_file(self.addresses.clone());
        }
        self.tls.save(&self.dir.join(IDENTITY_FILE))?;
        write(
            ROOT_CERTIFICATE_FILE,
            pem::encode_certificate(&self.root).as_bytes(),
        )?;
        self.save_secrets()?;
        // Write this file last, because its presence marks the directory as complete.
        self.save_context_file(self.addresses.clone())
    }

    fn save_context_file(&self, addresses: Vec<String>) -> Result<()> {
        let file = ContextFile {
            version: VERSION,
            cluster: self.cluster,
            cluster_name: self.cluster_name.clone(),
            addresses,
            recovery_recipient: self.recovery_recipient.to_string(),
            admin_public_keys: self.admin_public_keys.iter().map(ToString::to_string).collect(),
        };
        let text = toml::to_string(&file).map_err(invalid)?;
        durable::write(
            &self.dir.join(CONTEXT_FILE),
            text.as_bytes(),
            durable::PRIVATE_FILE,
        )
        .map_err(Fault::from)
    }

    /// Stores the addresses that the controllers reported, including those that they are about to move to, ahead of the
    /// known ones. If the context cannot be written, this only warns and the old addresses stay in use.
    pub fn learn_addresses(&self, reported: &[String], notices: &Notices) {
        if let Some(addresses) = merged(reported, &self.addresses, STORED_ADDRESSES_MAX)
            && !reported.is_empty()
            && let Err(error) = self.save_context_file(addresses)
        {
            notices.warn(format!("cannot save the controllers' new addresses: {error}"));
        }
    }

    /// Loads the context in `dir`.
    pub fn load(dir: PathBuf) -> Result<Self> {
        // An error from `try_exists` does not mean that the file is absent.
        if let Ok(false) = dir.join(CONTEXT_FILE).try_exists() {
            return Err(not_found(format!("no administrator context found in {}", dir.display()))
            .with_hint(
                "set HOLDFAST_CONFIG_DIR, create a cluster (holdfastctl init --help), or recreate a lost context \
                 with the recovery kit (holdfastctl admin renew --help)",
            ));
        }
        let read = |name: &str| -> Result<Zeroizing<String>> {
            let path = dir.join(name);
            let text = durable::read_text(&path, FILE_MAX)?;
            check_private(&path)?;
            Ok(text)
        };
        let file: ContextFile = toml::from_str(&read(CONTEXT_FILE)?)
            .map_err(|e| invalid(format!("read {}: {e}", dir.join(CONTEXT_FILE).display())))?;
        if file.version != VERSION {
            return Err(unsupported(format!(
                "context version {} is not supported by this program",
                file.version
            ))
            .with_hint("upgrade holdfastctl"));
        }
        let is_user = dir.join(USER_KEY).exists() && !dir.join(IDENTITY_FILE).exists();
        let (tls, root_pem, secrets) = if is_user {
            let key = pem::private_key(&read(USER_KEY)?)?;
            let chain = pem::certificates(&read(USER_CERTIFICATE)?)?;
            let tls = TlsKey::from_pkcs8(&key).and_then(|key| TlsIdentity::new(chain, key))?;
            if tls.identity().role != Role::User {
                return Err(invalid(format!(
                    "{} is not a user's certificate",
                    dir.join(USER_CERTIFICATE).display()
                )));
            }
            // A user has no signing or sealing key, so placeholders are generated.
            (tls, read(USER_ROOT)?, Secrets::generate()?.into())
        } else {
            check_private(&dir.join(IDENTITY_FILE))?;
            (
                TlsIdentity::load(&dir.join(IDENTITY_FILE))?,
                read(ROOT_CERTIFICATE_FILE)?,
                Secrets::load(&dir, read)?,
            )
        };
        Ok(Self {
            cluster: file.cluster,
            cluster_name: file.cluster_name,
            addresses: file.addresses,
            recovery_recipient: file.recovery_recipient.parse()?,
            admin_public_keys: file
                .admin_public_keys
                .iter()
                .map(|key| key.parse().map_err(Fault::from))
                .collect::<Result<_>>()?,
            tls,
            root: pem::certificates(&root_pem)?.swap_remove(0),
            secrets,
            dir,
        })
    }

    pub fn keyring_dir(&self) -> PathBuf {
        self.dir.join(KEYRING_DIR)
    }

    /// Compares the sequence number of a source's newest snapshot with the highest one seen so far, and records it. A
    /// lower number causes a warning: snapshots were deleted, or the cluster reports an outdated state.
    pub fn note_head(&self, source: &str, newest: u64, notices: &Notices) -> Result<()> {
        // Concurrent requests of one process must not overwrite each other's records.
        static UPDATING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _updating = UPDATING.lock();
        let path = self.dir.join(HEADS_FILE);
        let mut heads: BTreeMap<String, u64> = match durable::read(&path, HEADS_MAX) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|e| invalid(format!("read {}: {e}", path.display())))?,
            Err(_) if !path.exists() => BTreeMap::new(),
            Err(e) => return Err(Fault::from(e)),
        };
        let highest_seen = heads.get(source).copied().unwrap_or_default();
        if newest < highest_seen {
            notices.warn(format!(
                "the newest snapshot of {source} has sequence number {newest}, but this machine has \
                 already seen number {highest_seen}; either that snapshot was deleted or the cluster reports an outdated \
                 state"
            ));
        }
        if newest > highest_seen {
            heads.insert(source.to_owned(), newest);
            let bytes = serde_json::to_vec(&heads).map_err(invalid)?;
            durable::write(&path, &bytes, durable::PRIVATE_FILE)?;
        }
        Ok(())
    }
}

/// Refuses a secret file that other users can access, as ssh does, because the secret may have leaked.
pub fn check_private(path: &Path) -> Result<()> {
    let mode = fs::metadata(path)
        .map_err(io(format!("check the permissions of {}", path.display())))?
        .permissions()
        .mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    Err(denied(format!(
        "{} is accessible to other users (mode {:o})",
        path.display(),
        mode & 0o777
    ))
    .with_hint(format!("chmod 600 {}", path.display())))
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "tests fail by panicking")]
pub mod tests {
    use super::*;
    #[cfg(test)]
    use holdfast_core::ErrorKind;
    use holdfast_net::{Identity, pki::RootCa};

    pub fn context(dir: &Path) -> Context {
        let (cluster, now) = (ClusterId::generate(), holdfast_core::now());
        let root = RootCa::generate(cluster, now).unwrap();
        let key = TlsKey::generate().unwrap();
        let name: Name = "admin".parse().unwrap();
        let identity = Identity {
            cluster,
            role: Role::Admin,
            name,
            incarnation: 1,
        };
        let chain = root
            .issue_admin(&identity, &key.certificate_request().unwrap(), now)
            .unwrap();
        let secrets = Secrets::generate().unwrap();
        Context {
            dir: dir.join("holdfast"),
            cluster,
            cluster_name: "test".parse().unwrap(),
            addresses: vec!["127.0.0.1:1".into()],
            recovery_recipient: holdfast_net::keys::SealingKey::generate().recipient(),
            admin_public_keys: vec![secrets.signing.public()],
            tls: TlsIdentity::new(chain, key).unwrap(),
            root: root.certificate().clone(),
            secrets: secrets.into(),
        }
    }

    #[test]
    fn contexts_round_trip_and_must_be_private() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        assert_eq!(
            Context::load(context.dir.clone()).err().unwrap().kind,
            ErrorKind::NotFound
        );
        context.save().unwrap();
        let again = Context::load(context.dir.clone()).unwrap();
        assert_eq!(again.cluster, context.cluster);
        assert_eq!(
            again.secrets().unwrap().signing.public(),
            context.secrets().unwrap().signing.public()
        );
        assert_eq!(
            *again.secrets().unwrap().sealing.to_text(),
            *context.secrets().unwrap().sealing.to_text()
        );
        assert_eq!(again.tls.identity(), context.tls.identity());
        for name in [CONTEXT_FILE, IDENTITY_FILE, "signing-key.pem", "sealing-key.txt"] {
            let path = context.dir.join(name);
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
            let fault = Context::load(context.dir.clone()).err().unwrap();
            assert_eq!(fault.kind, ErrorKind::Denied, "{name}");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }

    #[test]
    fn an_empty_config_dir_is_rejected() {
        let fault = directory(Some(PathBuf::new())).unwrap_err();
        assert_eq!(fault.kind, ErrorKind::Invalid);
        assert_eq!(directory(Some("/x".into())).unwrap(), PathBuf::from("/x"));
    }

    #[test]
    fn heads_only_grow() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        context.save().unwrap();
        let stored = || {
            let bytes = fs::read(context.dir.join(HEADS_FILE)).unwrap();
            serde_json::from_slice::<BTreeMap<String, u64>>(&bytes).unwrap()["web1/a"]
        };
        context.note_head("web1/a", 5, &Notices::default()).unwrap();
        context.note_head("web1/a", 3, &Notices::default()).unwrap();
        assert_eq!(stored(), 5);
        context.note_head("web1/a", 6, &Notices::default()).unwrap();
        assert_eq!(stored(), 6);
    }
}
