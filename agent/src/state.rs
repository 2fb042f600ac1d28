//! What an agent keeps on its disk: who it is, its vault's keys, and what it last saw.

mod clock;
mod journal;
mod published;
mod rotation;
mod servers;

pub use published::Published;

use crate::error::{AgentError, Result};
use clock::ControllerClock;
use holdfast_core::{ClusterId, JobId, Name, SourceRef, VaultId};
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

/// Longest file of ours that is read whole.
const FILE_MAX: usize = 1 << 20;

/// Who this agent is; written by `join`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Membership {
    /// The cluster.
    pub cluster: ClusterId,
    /// Where its controllers are.
    pub addresses: Vec<String>,
    /// Our name.
    pub name: Name,
    /// Our vault.
    pub vault: VaultId,
    /// What people call it.
    pub vault_name: Name,
}

/// The highest root seen of each source, by what it is called here: an older one must not be shown to us as the newest.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Heads(pub BTreeMap<String, u64>);

impl Heads {
    fn raise(&mut self, source: String, sequence: u64) {
        let head = self.0.entry(source).or_default();
        *head = sequence.max(*head);
    }
}

/// Addresses of controllers, by where they come from.
#[derive(Debug, Default)]
struct Learned {
    /// From `agent.toml`; tried first.
    named: Vec<String>,
    known: Vec<String>,
}

/// Restores that are known to have been carried out.
const RESTORES_NOTED: usize = 1000;

/// Most addresses that are remembered beside those of `agent.toml`.
const ADDRESSES_KEPT: usize = 16;

/// Between agent and name of a source in names of files; in no name of either.
const JOINED: char = '=';

/// What a source's files are called at an agent: its name if it is the agent's own, else with whose it is.
#[must_use]
pub(crate) fn local_name(own: &Name, source: &SourceRef) -> String {
    if source.agent == *own {
        source.source.to_string()
    } else {
        format!("{}{JOINED}{}", source.agent, source.source)
    }
}

/// The source whose files are called so.
#[must_use]
pub(crate) fn source_called(own: &Name, local: &str) -> Option<SourceRef> {
    match local.split_once(JOINED) {
        Some((agent, source)) => Some(SourceRef {
            agent: agent.parse().ok()?,
            source: source.parse().ok()?,
        }),
        None => Some(SourceRef {
            agent: own.clone(),
            source: local.parse().ok()?,
        }),
    }
}

/// The state directory, locked.
pub struct State {
    dir: PathBuf,
    /// Who we are.
    pub membership: Membership,
    /// Keys of our vault.
    pub keys: Arc<VaultKeys>,
    /// Signs our roots.
    pub signing: Arc<SigningKey>,
    /// Receives grants.
    pub sealing: SealingKey,
    /// The cluster's root certificate.
    pub root: CertificateDer<'static>,
    /// Where the controllers are now: what `agent.toml` names, what they said themselves, and what the token said.
    pub addresses: Addresses,
    /// The last two of these, as they are in the file of our membership.
    learned: Mutex<Learned>,
    /// The highest sequences that this process saw: what a full disk keeps out of the file is known until it ends.
    seen: Mutex<Heads>,
    journals: Mutex<HashMap<SourceRef, Arc<JournalHead>>>,
    /// The PostgreSQL sources whose servers are watched.
    pub(crate) servers: Servers,
    /// The controllers' clock.
    pub(crate) clock: ControllerClock,
    /// What running followers offer to backup jobs.
    pub followers: Published,
    /// Held so that no second process runs on the same state; not by those that only read it.
    _lock: Option<OwnedFd>,
}

/// Paths below a state directory.
pub(crate) struct Layout<'a>(pub &'a Path);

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
    pub fn root(&self) -> PathBuf {
        self.identity().join("root.pem")
    }
    pub fn vault(&self) -> PathBuf {
        self.identity().join("vault.key")
    }
    pub fn signing(&self) -> PathBuf {
        self.identity().join("signing.key")
    }
    pub fn sealing(&self) -> PathBuf {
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
    /// `NotFound` before `join`; `Conflict` while another process runs on it; `Invalid` for damage.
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

    /// Reads the state of a joined agent, which may run meanwhile; nothing may be written to it.
    ///
    /// # Errors
    /// `NotFound` before `join`; `Invalid` for damage.
    pub fn read(dir: &Path) -> Result<Self> {
        let (layout, membership) = (Layout(dir), Layout(dir).membership());
        let has_joined = membership.try_exists();
        if !has_joined.map_err(AgentError::io("inspect", &membership))? {
            return Err(AgentError::Invalid(format!(
                "{} contains no identity: run `holdfast-agent join --token-file FILE --state-dir {0}` first",
                dir.display()
            )));
        }
        let membership: Membership = serde_json::from_slice(&durable::read(&membership, FILE_MAX)?)
            .map_err(|error| AgentError::Invalid(format!("{}: {error}", membership.display())))?;
        let learned = Learned {
            named: Vec::new(),
            known: membership.addresses.clone(),
        };
        let root = String::from_utf8_lossy(&durable::read(&layout.root(), FILE_MAX)?).into_owned();
        let root = pem::certificates(&root)?.into_iter().next().ok_or_else(|| {
            AgentError::Invalid(format!("{} contains no certificate", layout.root().display()))
        })?;
        let vault = zeroize::Zeroizing::new(durable::read(&layout.vault(), FILE_MAX)?);
        let signing = zeroize::Zeroizing::new(durable::read(&layout.signing(), FILE_MAX)?);
        let sealing = zeroize::Zeroizing::new(durable::read(&layout.sealing(), FILE_MAX)?);
        let sealing = std::str::from_utf8(&sealing)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .ok_or_else(|| AgentError::Invalid(format!("{} is damaged", layout.sealing().display())))?;
        let addresses = Addresses::new(&membership.addresses)?;
        addresses.generation().load(dir, membership.cluster);
        Ok(Self {
            dir: dir.to_owned(),
            addresses,
            learned: Mutex::new(learned),
            membership,
            keys: Arc::new(VaultKeys::decode(&vault)?),
            signing: Arc::new(SigningKey::from_pkcs8(&signing)?),
            sealing,
            root,
            seen: Mutex::default(),
            journals: Mutex::default(),
            servers: Servers::read(dir),
            clock: ControllerClock::default(),
            followers: Published::default(),
            _lock: None,
        })
    }

    /// Takes the addresses that `agent.toml` names; none is as good as before.
    ///
    /// # Errors
    /// `Invalid` for what is no address.
    pub fn name_controllers(&self, named: &[String]) -> Result<()> {
        let mut learned = self.learned.lock();
        learned.named = named.to_vec();
        Ok(self.addresses.replace(&learned.all())?)
    }

    /// The controllers said where they are, or will be. Known addresses stay, behind these.
    pub fn learn_addresses(&self, told: &[String]) {
        let mut learned = self.learned.lock();
        let Some(known) = merged(told, &learned.known, ADDRESSES_KEPT) else {
            return;
        };
        tracing::info!(addresses = known.join(", "), "received new controller addresses");
        let membership = Membership {
            addresses: known.clone(),
            ..self.membership.clone()
        };
        learned.known = known;
        let written = serde_json::to_vec_pretty(&membership).map_err(|error| error.to_string());
        let file = Layout(&self.dir).membership();
        let written = written.and_then(|bytes| {
            durable::write(&file, &bytes, durable::PRIVATE_FILE).map_err(|error| error.to_string())
        });
        let replaced = self.addresses.replace(&learned.all());
        if let Err(error) = written.and(replaced.map_err(|error| error.to_string())) {
            tracing::warn!(%error, "cannot save the controller addresses; after a restart, the agent will use the old ones");
        }
    }

    /// What a source's files are called here.
    #[must_use]
    pub fn local_name(&self, source: &SourceRef) -> String {
        local_name(&self.membership.name, source)
    }

    /// The directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Our certificate now; renewal replaces the file.
    ///
    /// # Errors
    /// When the file is damaged.
    pub fn tls(&self) -> Result<TlsIdentity> {
        Ok(TlsIdentity::load(&Layout(&self.dir).tls())?)
    }

    /// Keeps a renewed certificate.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn save_tls(&self, identity: &TlsIdentity) -> Result<()> {
        Ok(identity.save(&Layout(&self.dir).tls())?)
    }

    /// Notes that a restore begins; says whether it is the first time. A controller that was brought back in an older state asks
    /// again for what was restored long ago, over what was written since.
    #[must_use]
    pub fn begins_restore(&self, job: JobId, attempt: u32) -> bool {
        let _turn = self.seen.lock();
        let file = Layout(&self.dir).restores();
        let bytes = durable::read(&file, FILE_MAX).unwrap_or_default();
        let mut begun: Vec<String> = serde_json::from_slice(&bytes).unwrap_or_default();
        let this = format!("{job}/{attempt}");
        if begun.contains(&this) {
            return false;
        }
        begun.push(this);
        let skip = begun.len().saturating_sub(RESTORES_NOTED);
        let written = serde_json::to_vec(&begun[skip..]).map_err(|error| error.to_string());
        let written = written.and_then(|bytes| {
            durable::write(&file, &bytes, durable::PRIVATE_FILE).map_err(|error| error.to_string())
        });
        if let Err(error) = written {
            tracing::warn!(%job, %error, "cannot record that this restore has run");
        }
        true
    }

    /// Where the caches of a source are: these files, each with an extension of its own.
    #[must_use]
    pub fn caches(&self, source: &SourceRef) -> PathBuf {
        let source = self.local_name(source);
        // The dot keeps what follows one in a name from being taken for the extension.
        Layout(&self.dir).cache().join(format!("{source}.cache"))
    }

    /// The same for what is read in a second pass: each pass keeps of its cache only what it met.
    #[must_use]
    pub fn end_caches(&self, source: &SourceRef) -> PathBuf {
        let source = self.local_name(source);
        // No name of a source has a plus sign.
        Layout(&self.dir).cache().join(format!("{source}+end.cache"))
    }

    /// The highest sequence seen of a source; 0 before the first.
    #[must_use]
    pub fn head(&self, source: &SourceRef) -> u64 {
        self.heads().0.get(&self.local_name(source)).copied().unwrap_or(0)
    }

    /// Remembers the highest sequence seen. That a disk is full must not make a failure of a backup that is committed.
    pub fn remember_head(&self, source: &SourceRef, sequence: u64) {
        self.seen.lock().raise(self.local_name(source), sequence);
        let written = serde_json::to_vec(&self.heads()).map_err(|error| error.to_string());
        let file = Layout(&self.dir).heads();
        let written = written.and_then(|bytes| {
            durable::write(&file, &bytes, durable::PRIVATE_FILE).map_err(|error| error.to_string())
        });
        if let Err(error) = written {
            tracing::warn!(%source, %error, "cannot save the latest snapshot; after a restart, the agent will not detect a controller rollback");
        }
    }

    /// Controllers opened a source's journal, and gave out the number of its next page. An older one than before raises an alarm.
    pub async fn journal_opened(&self, source: &SourceRef, next_page: u64) {
        self.journal(source).opened(next_page).await;
    }

    /// A page was appended to a source's journal; `next_page` comes next.
    pub async fn journal_grew(&self, source: &SourceRef, next_page: u64) {
        self.journal(source).grew(next_page).await;
    }

    fn journal(&self, source: &SourceRef) -> Arc<JournalHead> {
        let mut journals = self.journals.lock();
        let head = journals.entry(source.clone()).or_insert_with(|| {
            let file = self.dir.join(format!("{}.journal", self.local_name(source)));
            Arc::new(JournalHead::new(source.clone(), file))
        });
        Arc::clone(head)
    }

    fn heads(&self) -> Heads {
        let bytes = durable::read(&Layout(&self.dir).heads(), FILE_MAX).unwrap_or_default();
        let mut heads: Heads = serde_json::from_slice(&bytes).unwrap_or_default();
        for (source, sequence) in &self.seen.lock().0 {
            heads.raise(source.clone(), *sequence);
        }
        heads
    }
}

impl Learned {
    fn all(&self) -> Vec<String> {
        let mut all = self.named.clone();
        all.extend(
            self.known
                .iter()
                .filter(|known| !self.named.contains(known))
                .cloned(),
        );
        all
    }
}

/// Takes the lock file, which the kernel frees when the process ends, however it ends.
pub(crate) fn lock(path: &Path) -> Result<OwnedFd> {
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(AgentError::io("open", path))?;
    let file = OwnedFd::from(file);
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(AgentError::Remote(
            holdfast_net::Fault::new(
                holdfast_core::ErrorKind::Conflict,
                format!(
                    "another agent is running on {}",
                    path.parent().unwrap_or(path).display()
                ),
            )
            .with_hint("stop it first, or give this agent its own --state-dir"),
        )),
        Err(error) => Err(AgentError::io("lock", path)(error)),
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
    fn files_of_two_sources_are_never_called_the_same() {
        let own: Name = "db2".parse().unwrap();
        for (source, local) in [
            ("db2/main", "main"),
            ("db1/main", "db1=main"),
            ("db2/db1", "db1"),
            // Of this one a cache ends in "+end" beside that of its data.
            ("main/end", "main=end"),
        ] {
            let source: SourceRef = source.parse().unwrap();
            assert_eq!(local_name(&own, &source), local);
            assert_eq!(source_called(&own, local), Some(source));
        }
        assert_eq!(source_called(&own, "db1=main=x"), None);
        assert_eq!(source_called(&own, ""), None);
        // Heads that were remembered before there were members.
        let heads: Heads = serde_json::from_str(r#"{"main":3}"#).unwrap();
        assert_eq!(heads.0.get("main"), Some(&3));
    }
}
