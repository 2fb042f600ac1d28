//! The agent's persistent state: its identity, its vault's keys, and the latest snapshots and journal pages that it has
//! seen.

mod clock;
mod journal;
mod published;
mod rotation;
mod servers;
mod shared_keys;

pub use published::Published;
pub use shared_keys::member_password_file;
pub(crate) use shared_keys::shared_keys_file;

use clock::ControllerClock;
use holdfast_core::{ClusterId, JobId, Name, Result, SourceRef, VaultId, fault};
use holdfast_net::{
    client::{Addresses, merged},
    durable,
    keys::SealingKey,
    pem,
    pki::TlsIdentity,
};
use holdfast_repo::{SigningKey, VaultKeys};
use journal::JournalHead;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use servers::Servers;
use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Maximum size of a state file that is read into memory.
const FILE_MAX: usize = 1 << 20;

/// The agent's identity within its cluster, written by `join`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    pub cluster: ClusterId,
    /// The addresses of the controllers.
    pub addresses: Vec<String>,
    pub name: Name,
    pub vault: VaultId,
    pub vault_name: Name,
}

impl Membership {
    /// Fails if the source belongs to another agent.
    pub fn check_owns(&self, source: &SourceRef) -> Result<()> {
        if source.agent != self.name {
            return Err(fault::denied(format!("{source} belongs to another agent")));
        }
        Ok(())
    }

    /// The source's name in reports and metrics. The agent's own sources omit the agent's name.
    pub fn label(&self, source: &SourceRef) -> String {
        if source.agent == self.name {
            source.source.to_string()
        } else {
            source.to_string()
        }
    }
}

/// The *head* of each source, keyed by `local_name`: the highest sequence number seen in its root objects. It is used
/// to detect controllers that present an older snapshot as the newest.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Heads(pub BTreeMap<String, u64>);

impl Heads {
    fn raise(&mut self, source: String, sequence: u64) {
        let head = self.0.entry(source).or_default();
        *head = sequence.max(*head);
    }
}

/// The controllers' addresses, grouped by origin.
#[derive(Debug, Default)]
struct KnownAddresses {
    /// Addresses from `agent.toml`, which are tried first.
    configured: Vec<String>,
    learned: Vec<String>,
}

/// Maximum number of started restores that are remembered.
const REMEMBERED_RESTORES_MAX: usize = 1000;

/// Maximum number of addresses that are remembered in addition to those in `agent.toml`.
const LEARNED_ADDRESSES_MAX: usize = 16;

/// Separates the agent from the source in a local name. Neither name can contain it.
const NAME_SEPARATOR: char = '=';

/// The name of a source in the agent's file names: `NAME` for its own sources, and `AGENT=NAME` for others.
pub(crate) fn local_name(own_agent: &Name, source: &SourceRef) -> String {
    if source.agent == *own_agent {
        source.source.to_string()
    } else {
        format!("{}{NAME_SEPARATOR}{}", source.agent, source.source)
    }
}

/// Parses a local name; the inverse of `local_name`.
pub fn parse_local_name(own_agent: &Name, local: &str) -> Option<SourceRef> {
    match local.split_once(NAME_SEPARATOR) {
        Some((agent, source)) => Some(SourceRef {
            agent: agent.parse().ok()?,
            source: source.parse().ok()?,
        }),
        None => Some(SourceRef {
            agent: own_agent.clone(),
            source: local.parse().ok()?,
        }),
    }
}

/// The contents of the agent's state directory, and the lock on it.
pub struct State {
    dir: PathBuf,
    pub membership: Membership,
    /// The keys of the agent's own vault. For the data of a source, use [`Self::keys_for`].
    pub keys: Arc<VaultKeys>,
    shared_keys: Mutex<shared_keys::SharedKeys>,
    /// The key that signs root objects.
    pub signing: Arc<SigningKey>,
    /// The key that decrypts the vault keys that this agent is granted after a rotation.
    pub sealing: SealingKey,
    /// The cluster's root certificate.
    pub root: CertificateDer<'static>,
    /// The controllers' current addresses, from `agent.toml`, from the controllers themselves and from the join token.
    pub addresses: Addresses,
    /// The configured and learned addresses. The learned ones are saved in the membership file.
    known_addresses: Mutex<KnownAddresses>,
    /// The highest sequence numbers that this process has seen. They remain known until it exits, even if a full disk
    /// prevents saving them.
    seen_heads: Mutex<Heads>,
    journals: Mutex<HashMap<SourceRef, Arc<JournalHead>>>,
    /// The PostgreSQL sources whose servers are monitored.
    pub servers: Servers,
    /// The controllers' clock.
    pub clock: ControllerClock,
    /// Values that running followers offer to backup jobs.
    pub followers: Published,
    /// Prevents a second agent from using the same state. It is `None` for read-only access.
    _lock: Option<OwnedFd>,
}

/// Paths below a state directory.
pub struct Layout<'a>(pub &'a Path);

impl Layout<'_> {
    pub fn identity(&self) -> PathBuf {
        self.0.join("identity")
    }
    pub fn membership(&self) -> PathBuf {
        self.identity().join("agent.json")
    }
    pub fn tls(&self) -> PathBuf {
        self.identity().join("tls.pem")
    }
    pub fn root_certificate(&self) -> PathBuf {
        self.identity().join("root.pem")
    }
    pub fn vault_keys(&self) -> PathBuf {
        self.identity().join("vault.key")
    }
    pub fn signing_key(&self) -> PathBuf {
        self.identity().join("signing.key")
    }
    pub fn sealing_key(&self) -> PathBuf {
        self.identity().join("sealing.key")
    }
    fn heads(&self) -> PathBuf {
        self.0.join("heads.json")
    }
    fn restores(&self) -> PathBuf {
        self.0.join("restores.json")
    }
    fn cache(&self) -> PathBuf {
        self.0.join("cache")
    }
    pub fn lock(&self) -> PathBuf {
        self.0.join("lock")
    }
}

impl State {
    /// Opens the state of a joined agent and locks it.
    ///
    /// # Errors
    /// `Invalid` before `join` or if the state is damaged; `Conflict` while another process holds the lock.
    pub fn open(dir: &Path) -> Result<Self> {
        let (layout, state) = (Layout(dir), Self::read(dir)?);
        let lock = lock(&layout.lock())?;
        durable::create_private_dir(&layout.cache())?;
        state
            .addresses
            .generation()
            .keep_in(dir, state.membership.cluster);
        Ok(Self {
            _lock: Some(lock),
            ..state
        })
    }

    /// Reads the state of a joined agent without locking it. The agent may be running, so the caller must not write to
    /// the state.
    pub fn read(dir: &Path) -> Result<Self> {
        let layout = Layout(dir);
        let membership_file = layout.membership();
        let has_joined = membership_file.try_exists();
        if !has_joined.map_err(fault::io_at("inspect", &membership_file))? {
            return Err(fault::invalid(format!(
                "{} contains no identity: run `holdfast-agent join --token-file FILE --state-dir {0}` first",
                dir.display()
            )));
        }
        let membership: Membership = serde_json::from_slice(&durable::read(&membership_file, FILE_MAX)?)
            .map_err(|error| fault::invalid(format!("{}: {error}", membership_file.display())))?;
        let known_addresses = KnownAddresses {
            configured: Vec::new(),
            learned: membership.addresses.clone(),
        };
        let root_pem =
            String::from_utf8_lossy(&durable::read(&layout.root_certificate(), FILE_MAX)?).into_owned();
        let root = pem::certificates(&root_pem)?.into_iter().next().ok_or_else(|| {
            fault::invalid(format!(
                "{} contains no certificate",
                layout.root_certificate().display()
            ))
        })?;
        let vault = zeroize::Zeroizing::new(durable::read(&layout.vault_keys(), FILE_MAX)?);
        let signing = zeroize::Zeroizing::new(durable::read(&layout.signing_key(), FILE_MAX)?);
        let sealing_bytes = zeroize::Zeroizing::new(durable::read(&layout.sealing_key(), FILE_MAX)?);
        let sealing = std::str::from_utf8(&sealing_bytes)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .ok_or_else(|| fault::invalid(format!("{} is damaged", layout.sealing_key().display())))?;
        let addresses = Addresses::new(&membership.addresses)?;
        // Load the newest cluster generation that this agent has seen.
        addresses.generation().load(dir, membership.cluster);
        Ok(Self {
            dir: dir.to_owned(),
            addresses,
            known_addresses: Mutex::new(known_addresses),
            shared_keys: Mutex::new(shared_keys::read(dir, &membership.name)),
            membership,
            keys: Arc::new(VaultKeys::decode(&vault)?),
            signing: Arc::new(SigningKey::from_pkcs8(&signing)?),
            sealing,
            root,
            seen_heads: Mutex::default(),
            journals: Mutex::default(),
            servers: Servers::read(dir),
            clock: ControllerClock::default(),
            followers: Published::default(),
            _lock: None,
        })
    }

    /// Sets the controller addresses from `agent.toml`. With an empty list, only the learned addresses are used.
    pub fn name_controllers(&self, configured: &[String]) -> Result<()> {
        let mut addresses = self.known_addresses.lock();
        addresses.configured = configured.to_vec();
        Ok(self.addresses.replace(&addresses.all())?)
    }

    /// Saves the addresses that the controllers announced, including those that they are about to move to. Previously
    /// known addresses are kept after the new ones.
    pub fn learn_addresses(&self, announced: &[String]) {
        let mut addresses = self.known_addresses.lock();
        let Some(known) = merged(announced, &addresses.learned, LEARNED_ADDRESSES_MAX) else {
            return;
        };
        tracing::info!(addresses = known.join(", "), "received new controller addresses");
        let membership = Membership {
            addresses: known.clone(),
            ..self.membership.clone()
        };
        addresses.learned = known;
        let written = write_json(
            &Layout(&self.dir).membership(),
            serde_json::to_vec_pretty(&membership),
        );
        let replaced = self.addresses.replace(&addresses.all());
        if let Err(error) = written.and(replaced.map_err(|error| error.to_string())) {
            tracing::warn!(%error, "cannot save the controller addresses; after a restart, the agent will use the old ones");
        }
    }

    /// The name of a source in this agent's file names.
    pub fn local_name(&self, source: &SourceRef) -> String {
        local_name(&self.membership.name, source)
    }

    /// The path of the state directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Loads the agent's current certificate. Renewal replaces the file.
    pub fn tls(&self) -> Result<TlsIdentity> {
        Ok(TlsIdentity::load(&Layout(&self.dir).tls())?)
    }

    /// Saves a renewed certificate.
    pub fn save_tls(&self, identity: &TlsIdentity) -> Result<()> {
        Ok(identity.save(&Layout(&self.dir).tls())?)
    }

    /// Records the start of a restore, and returns `false` if this attempt was started before.
    ///
    /// A controller that was rolled back may request an old restore again, which would overwrite newer data.
    pub fn begins_restore(&self, job: JobId, attempt: u32) -> bool {
        // This lock also serialises the updates of the file of started restores.
        let _guard = self.seen_heads.lock();
        let file = Layout(&self.dir).restores();
        let bytes = durable::read(&file, FILE_MAX).unwrap_or_default();
        let mut started: Vec<String> = serde_json::from_slice(&bytes).unwrap_or_default();
        let entry = format!("{job}/{attempt}");
        if started.contains(&entry) {
            return false;
        }
        started.push(entry);
        let skip = started.len().saturating_sub(REMEMBERED_RESTORES_MAX);
        if let Err(error) = write_json(&file, serde_json::to_vec(&started[skip..])) {
            tracing::warn!(%job, %error, "cannot record that this restore has run");
        }
        true
    }

    /// The base path of a source's cache files. Each file replaces the extension with its own.
    pub fn caches(&self, source: &SourceRef) -> PathBuf {
        let source = self.local_name(source);
        // The placeholder extension prevents a dot in the source's name from being taken for the start of the
        // extension.
        Layout(&self.dir).cache().join(format!("{source}.cache"))
    }

    /// The base path of the caches for the second pass of a backup, such as the one that reads PostgreSQL's WAL. They
    /// are separate, because a pass retains only the cache entries that it used.
    pub fn end_caches(&self, source: &SourceRef) -> PathBuf {
        let source = self.local_name(source);
        // Source names cannot contain a plus sign, so this cannot collide with another source's caches.
        Layout(&self.dir).cache().join(format!("{source}+end.cache"))
    }

    /// The highest root sequence number seen for a source, or 0 if there is none.
    pub fn head(&self, source: &SourceRef) -> u64 {
        self.heads().0.get(&self.local_name(source)).copied().unwrap_or(0)
    }

    /// Records the highest sequence number seen. Errors are only logged, because a full disk must not fail a committed
    /// backup.
    pub fn remember_head(&self, source: &SourceRef, sequence: u64) {
        self.seen_heads.lock().raise(self.local_name(source), sequence);
        let file = Layout(&self.dir).heads();
        if let Err(error) = write_json(&file, serde_json::to_vec(&self.heads())) {
            tracing::warn!(%source, %error, "cannot save the latest snapshot; after a restart, the agent will not detect a controller rollback");
        }
    }

    /// Records the next page number that the controllers returned when opening a source's journal. Logs an alarm if it
    /// is lower than before.
    pub async fn journal_opened(&self, source: &SourceRef, next_page: u64) {
        self.journal(source).record_open(next_page).await;
    }

    /// Records that a page was appended to a source's journal. `next_page` is the number of the following page.
    pub async fn journal_grew(&self, source: &SourceRef, next_page: u64) {
        self.journal(source).record_append(next_page).await;
    }

    fn journal(&self, source: &SourceRef) -> Arc<JournalHead> {
        let mut journals = self.journals.lock();
        let head = journals.entry(source.clone()).or_insert_with(|| {
            let file = self.dir.join(format!("{}.journal", self.local_name(source)));
            Arc::new(JournalHead::new(source.clone(), file))
        });
        Arc::clone(head)
    }

    /// The saved heads, merged with those that this process has seen.
    fn heads(&self) -> Heads {
        let bytes = durable::read(&Layout(&self.dir).heads(), FILE_MAX).unwrap_or_default();
        let mut heads: Heads = serde_json::from_slice(&bytes).unwrap_or_default();
        for (source, sequence) in &self.seen_heads.lock().0 {
            heads.raise(source.clone(), *sequence);
        }
        heads
    }
}

impl KnownAddresses {
    fn all(&self) -> Vec<String> {
        let mut all = self.configured.clone();
        all.extend(
            self.learned
                .iter()
                .filter(|known| !self.configured.contains(known))
                .cloned(),
        );
        all
    }
}

/// Durably writes encoded JSON to a state file. An encoding or write error is returned as text for the log.
pub(crate) fn write_json(
    file: &Path,
    encoded: serde_json::Result<Vec<u8>>,
) -> std::result::Result<(), String> {
    let bytes = encoded.map_err(|error| error.to_string())?;
    durable::write(file, &bytes, durable::PRIVATE_FILE).map_err(|error| error.to_string())
}

/// Acquires the lock file. The kernel releases the lock when the process exits, for any reason.
pub fn lock(path: &Path) -> Result<OwnedFd> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(fault::io_at("open", path))?;
    let file = OwnedFd::from(file);
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(holdfast_core::Fault::new(
            holdfast_core::ErrorKind::Conflict,
            format!(
                "another agent is running on {}",
                path.parent().unwrap_or(path).display()
            ),
        )
        .with_hint("stop it first, or give this agent its own --state-dir")),
        Err(error) => Err(fault::io_at("lock", path)(error)),
    }
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "State({})", self.dir.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_names_are_unique_and_reversible() {
        let own: Name = "db2".parse().unwrap();
        for (source, local) in [
            ("db2/main", "main"),
            ("db1/main", "db1=main"),
            ("db2/db1", "db1"),
            // This must not collide with the second-pass cache of `main`, which ends in "+end".
            ("main/end", "main=end"),
        ] {
            let source: SourceRef = source.parse().unwrap();
            assert_eq!(local_name(&own, &source), local);
            assert_eq!(parse_local_name(&own, local), Some(source));
        }
        assert_eq!(parse_local_name(&own, "db1=main=x"), None);
        assert_eq!(parse_local_name(&own, ""), None);
        // A file written before sources had members is still readable.
        let heads: Heads = serde_json::from_str(r#"{"main":3}"#).unwrap();
        assert_eq!(heads.0.get("main"), Some(&3));
    }
}
