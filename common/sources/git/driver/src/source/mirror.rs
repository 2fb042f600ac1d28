//! Mirrors of remote repositories, in the agent's cache directory.
//!
//! The agent creates and owns each mirror, and a fetch transfers neither configuration nor hooks.
//!
//! Two files beside each mirror let an unchanged remote be skipped. The *stamp* identifies the remote's refs at the
//! last complete fetch, and the *fingerprint* identifies the mirror's own files after the last fetch.

use super::{
    discover::{Inventory, Scope},
    integrity,
};
use crate::{
    config::RemoteConfig,
    restore::{Git, manifest::REMOTES_DIR},
};
use holdfast_core::{ErrorKind, HasKind as _, Name, Result, SourceRef, fault};
use holdfast_engine::job_context::JobContext;
use holdfast_net::durable;
use holdfast_repo::VaultKeys;
use holdfast_restore::RestoreError;
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(300);
/// Git aborts an HTTP transfer that stalls for this many seconds.
const STALL_SECONDS: &str = "300";
/// The length of a SHA-256 object ID in hexadecimal.
const SHA256_LEN: usize = 64;
const PROXY_VARIABLES: [&str; 6] = [
    "http_proxy",
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "no_proxy",
    "NO_PROXY",
];
/// A Git credential helper that reads the password file on demand, so that the password appears in no argument or
/// environment variable.
const CREDENTIAL_HELPER: &str = r#"!f() { test "$1" != get || printf 'username=%s\npassword=%s\n' "$HOLDFAST_USER" "$(tr -d '\r\n' <"$HOLDFAST_PASSWORD_FILE")"; }; f"#;
const SSH_COMMAND: &str = "ssh -o BatchMode=yes -o StrictHostKeyChecking=yes -o ControlMaster=no -o ConnectTimeout=60 \
    -o ServerAliveInterval=60 ${HOLDFAST_SSH_KEY:+-o IdentitiesOnly=yes -i \"$HOLDFAST_SSH_KEY\"} \
    ${HOLDFAST_KNOWN_HOSTS:+-o \"UserKnownHostsFile=$HOLDFAST_KNOWN_HOSTS\"}";

/// The name and the error message of each remote that failed.
type Failures = Vec<(Name, String)>;

/// The mirrors of one source.
pub(super) struct Mirrors {
    dir: PathBuf,
    keys: Arc<VaultKeys>,
    cancel: Arc<AtomicBool>,
}

impl Mirrors {
    pub fn new(context: &JobContext, source: &SourceRef) -> Self {
        Self {
            dir: context.state.caches(source).with_extension("git-mirrors"),
            keys: Arc::clone(&context.state.keys),
            cancel: Arc::clone(&context.cancel),
        }
    }

    /// Checks that each remote can be reached by listing its refs, and returns the failures. No mirror is changed.
    pub fn probe(&self, remotes: &[(Name, RemoteConfig)]) -> Result<Failures> {
        for_each_remote(remotes, |_, remote| {
            list_refs(&mut self.git(Path::new("/"), remote), remote).map(drop)
        })
    }

    /// Fetches every remote. A remote that fails keeps its previous mirror, and is reported as a problem.
    pub fn update(&self, remotes: &[(Name, RemoteConfig)]) -> Result<Inventory> {
        durable::create_private_dir(&self.dir)?;
        self.remove_unlisted(remotes)
            .map_err(fault::io_at("clean", &self.dir))?;
        let failures = for_each_remote(remotes, |name, remote| self.fetch(name, remote))?;
        if failures.len() == remotes.len()
            && let Some((name, reason)) = failures.first()
        {
            return Err(fault::server(
                ErrorKind::Io,
                "fetch the remote repositories",
                format!("all of them failed; [git.{name}]: {reason}"),
            ));
        }
        let scope = Scope {
            allow: &[],
            exclude: &[],
            real_roots: Vec::new(),
            state_dir: None,
            cancel: &self.cancel,
        };
        let dir = fs::File::open(&self.dir).map_err(fault::io_at("open", &self.dir))?;
        let mut inventory = Inventory::default();
        inventory.manifest.base = REMOTES_DIR.into();
        inventory.search(&scope, REMOTES_DIR.into(), dir.into(), &self.dir)?;
        for repository in &mut inventory.manifest.repositories {
            repository.omits_lfs = remotes.iter().any(|(name, remote)| {
                remote.lfs == Some(false) && repository.path == format!("{REMOTES_DIR}/{name}.git")
            });
        }
        for (name, reason) in failures {
            let (path, reason) = (
                format!("{REMOTES_DIR}/{name}.git"),
                format!("cannot fetch it: {reason}"),
            );
            let repositories = &mut inventory.manifest.repositories;
            match repositories.iter_mut().find(|repository| repository.path == path) {
                Some(repository) => repository.problem = Some(reason),
                None => inventory.problems.push((path, reason)),
            }
        }
        Ok(inventory)
    }

    /// Updates the mirror of one remote, unless neither the remote nor the mirror has changed since the last fetch.
    fn fetch(&self, name: &Name, remote: &RemoteConfig) -> Result<(), RestoreError> {
        let (dir, stamp_file) = (
            self.dir.join(format!("{name}.git")),
            self.dir.join(format!("{name}.fetched")),
        );
        let io_error = |source: std::io::Error| RestoreError::io("update", dir.display().to_string(), source);
        // Compare the mirror's files with the fingerprint of the last fetch. Unchanged refs do not prove that the
        // mirror still has its objects.
        let fingerprint_file = self.dir.join(format!("{name}.files"));
        let is_mirror_unchanged = integrity::fingerprint(&dir)
            .is_ok_and(|current| fs::read(&fingerprint_file).is_ok_and(|recorded| recorded == current));
        let refs = list_refs(&mut self.git(Path::new("/"), remote), remote)?;
        let stamp = format!("{} {:?} {}", self.keys.data_id(&refs), remote.lfs, remote.url);
        if is_mirror_unchanged && fs::read(&stamp_file).is_ok_and(|previous| previous == stamp.as_bytes()) {
            return Ok(());
        }
        // Fetching from a remote that has lost all its refs would prune every ref of the mirror.
        if refs.is_empty()
            && dir.join("HEAD").exists()
            && !self
                .git(&dir, remote)
                .run(&["for-each-ref", "--count=1"])?
                .is_empty()
        {
            return Err(RestoreError::from(fault::external(
                ErrorKind::Conflict,
                format!(
                    "the remote has lost all its refs; if that is intended, remove the mirror {}",
                    dir.display()
                ),
            )));
        }
        let advertised = AdvertisedRefs::parse(&refs);
        drop(refs);
        // Clear the stamp, so that an interrupted fetch is repeated.
        durable::write(&stamp_file, b"", 0o600)?;
        if !is_mirror_unchanged
            && dir.exists()
            && let Some(damage) = integrity::find_damage(&self.git(&dir, remote), &dir)?
        {
            tracing::warn!(remote = %name, %damage, "the mirror is damaged; fetching the repository again");
            fs::remove_dir_all(&dir).map_err(io_error)?;
        }
        fs::create_dir_all(&dir)
            .and_then(|()| remove_locks(&dir))
            .map_err(io_error)?;
        let fetched = self.fetch_into(&dir, remote, advertised);
        // Record the fingerprint even if the fetch failed. The mirror is still consistent, so the next attempt need not
        // check it again.
        let recorded = integrity::fingerprint(&dir)
            .map_err(io_error)
            .and_then(|current| Ok(durable::write(&fingerprint_file, &current, 0o600)?));
        fetched.and(recorded)?;
        Ok(durable::write(&stamp_file, stamp.as_bytes(), 0o600)?)
    }

    /// Creates the mirror in `dir` if necessary, fetches all refs and LFS objects, and sets its HEAD.
    fn fetch_into(
        &self,
        dir: &Path,
        remote: &RemoteConfig,
        advertised: AdvertisedRefs,
    ) -> Result<(), RestoreError> {
        let AdvertisedRefs {
            branch,
            head,
            is_sha256,
        } = advertised;
        let git = self.git(dir, remote);
        if !dir.join("HEAD").exists() {
            let format = if is_sha256 {
                "--object-format=sha256"
            } else {
                "--object-format=sha1"
            };
            git.run(&["init", "--quiet", "--bare", "--template=", format])?;
        }
        let mut fetch = vec![
            "fetch",
            "--quiet",
            "--prune",
            // Without this option, Git skips the refs of a shallow remote and still succeeds.
            "--update-shallow",
            "--no-write-fetch-head",
            "origin",
            "+refs/*:refs/*",
        ];
        // A detached HEAD may point to a commit that no ref contains.
        if branch.is_none() && head.is_some() {
            fetch.push("HEAD");
        }
        git.run(&fetch)?;
        match (branch, head) {
            (Some(branch), _) => git.run(&["symbolic-ref", "HEAD", &branch])?,
            (None, Some(head)) => git.run(&["update-ref", "--no-deref", "HEAD", &head])?,
            (None, None) => Vec::new(),
        };
        if remote.lfs != Some(false) {
            fetch_lfs(&git)?;
        }
        Ok(())
    }

    /// Prepares Git to run in `dir` with the remote's URL and credentials.
    fn git(&self, dir: &Path, remote: &RemoteConfig) -> Git {
        let mut git = Git::new(dir, &self.cancel);
        let (protocol, authority) = remote.endpoint().unwrap_or_default();
        let url = remote.url.trim_end_matches('/');
        // Without `lfs.url`, a file `.lfsconfig` in the repository could redirect the agent.
        let lfs_url = match protocol {
            "ssh" => url.into(),
            "git" => format!(
                "https{}.git/info/lfs",
                url.trim_start_matches("git").trim_end_matches(".git")
            ),
            _ => format!("{}.git/info/lfs", url.trim_end_matches(".git")),
        };
        let mut set = |key: &str, value: &str| git.config.push((key.into(), value.into()));
        set("remote.origin.url", &remote.url);
        set("lfs.url", &lfs_url);
        set("lfs.skipdownloaderrors", "false");
        set("http.lowSpeedLimit", "1");
        set("http.lowSpeedTime", STALL_SECONDS);
        // Packs take less space than loose objects and are faster to check for changes.
        set("fetch.unpackLimit", "1");
        if remote.user.is_some() {
            set(
                &format!("credential.{protocol}://{authority}.helper"),
                CREDENTIAL_HELPER,
            );
        }
        let files = [
            ("HOLDFAST_PASSWORD_FILE", &remote.password_file),
            ("HOLDFAST_SSH_KEY", &remote.ssh_key_file),
            ("HOLDFAST_KNOWN_HOSTS", &remote.ssh_known_hosts_file),
            ("GIT_SSL_CAINFO", &remote.tls_ca_file),
        ];
        git.env = vec![
            ("GIT_ALLOW_PROTOCOL", protocol.into()),
            ("GIT_SSH_COMMAND", SSH_COMMAND.into()),
            ("TMPDIR", self.dir.clone().into()),
        ];
        git.env
            .extend(remote.user.as_ref().map(|user| ("HOLDFAST_USER", user.into())));
        git.env.extend(
            files
                .into_iter()
                .filter_map(|(name, path)| Some((name, path.clone()?.into()))),
        );
        git.env.extend(
            PROXY_VARIABLES
                .into_iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        );
        git
    }

    /// Deletes the mirrors of remotes that the source no longer lists, and temporary files.
    fn remove_unlisted(&self, remotes: &[(Name, RemoteConfig)]) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if remotes
                .iter()
                .all(|(name, _)| path.file_stem() != Some(name.as_str().as_ref()))
            {
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))?;
            }
        }
        Ok(())
    }
}

/// Runs `work` for each remote and collects the failures. Only cancellation stops the loop early.
fn for_each_remote(
    remotes: &[(Name, RemoteConfig)],
    work: impl Fn(&Name, &RemoteConfig) -> Result<(), RestoreError>,
) -> Result<Failures> {
    let mut failures = Vec::new();
    for (name, remote) in remotes {
        match work(name, remote) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => {
                return Err(fault::interrupted("the job was cancelled"));
            }
            Err(error) => failures.push((name.clone(), error.to_string())),
        }
    }
    Ok(failures)
}

fn list_refs(git: &mut Git, remote: &RemoteConfig) -> Result<Vec<u8>, RestoreError> {
    // Report an unreadable password file directly, instead of as a failed login.
    if let Some(path) = &remote.password_file {
        fs::File::open(path)
            .map_err(|source| RestoreError::io("open", path.display().to_string(), source))?;
    }
    git.timeout = LIST_TIMEOUT;
    git.run(&["ls-remote", "--symref", "origin"])
}

/// Fetches the LFS objects of all commits, if any commit ever used LFS.
fn fetch_lfs(git: &Git) -> Result<(), RestoreError> {
    let search = [
        "log",
        "--all",
        "--full-history",
        "-1",
        "--format=%H",
        "-Gfilter=lfs",
        "--",
        "*.gitattributes",
    ];
    if git.run(&search)?.is_empty() {
        return Ok(());
    }
    let run = |arguments: &[&str], problem: &str| {
        git.run(arguments)
            .map(drop)
            .map_err(|error| RestoreError::from(fault::external(error.kind(), format!("{problem}: {error}"))))
    };
    run(
        &["lfs", "version"],
        "it uses LFS, which requires git-lfs or `lfs = false` in agent.toml",
    )?;
    run(
        &["lfs", "fetch", "--all", "origin"],
        "its LFS objects could not be downloaded; check that the server has them and that `url` is current",
    )
}

/// Removes the lock files that a killed Git left behind. They would make every later fetch fail.
fn remove_locks(mirror: &Path) -> io::Result<()> {
    let mut pending = vec![mirror.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !entry.file_type()?.is_dir() && name.ends_with(".lock") {
                fs::remove_file(entry.path())?;
            } else if entry.file_type()?.is_dir() && entry.path() != mirror.join("lfs") {
                pending.push(entry.path());
            }
        }
    }
    Ok(())
}

/// The facts that `git ls-remote --symref` reports about a repository.
struct AdvertisedRefs {
    /// The branch that HEAD points to.
    branch: Option<String>,
    /// The object that HEAD points to.
    head: Option<String>,
    is_sha256: bool,
}

impl AdvertisedRefs {
    fn parse(refs: &[u8]) -> Self {
        let refs = String::from_utf8_lossy(refs);
        let pairs = || refs.lines().filter_map(|line| line.split_once('\t'));
        let head_values = || {
            pairs()
                .filter(|(_, name)| *name == "HEAD")
                .map(|(value, _)| value)
        };
        let is_id = |value: &&str| value.bytes().all(|byte| byte.is_ascii_hexdigit());
        Self {
            branch: head_values()
                .find_map(|value| Some(format!("refs/{}", value.strip_prefix("ref: refs/")?))),
            head: head_values().find(is_id).map(String::from),
            is_sha256: pairs()
                .map(|(value, _)| value)
                .find(is_id)
                .is_some_and(|id| id.len() == SHA256_LEN),
        }
    }
}
