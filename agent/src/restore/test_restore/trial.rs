//! One trial, from the first byte to what was found; whoever calls it removes what it leaves.

use super::{
    amcheck, blocking,
    collations::Elsewhere,
    drill::isolation,
    findings::Findings,
    queries::{Known, Server},
    scratch::{self, Scratch},
    stopped, verdict, wal_tablespaces,
};
use crate::{
    error::{self, AgentError, Result},
    job_context::{JobContext, Phase},
    restore::job::{self, Opened, counts, gaps, journal::journal},
};
use holdfast_core::{ErrorKind, HasKind as _, SourceRef, limits::PG_SETTINGS_MAX};
use holdfast_net::Fault;
use holdfast_postgres::{Recovery, RecoveryTarget};
use holdfast_proto::v1::{ClusterReport, JobResult, Recovered, TestReport};
use holdfast_restore::{
    AllowedTargets, Progress, RestoreError,
    postgres::{
        self as restoring, Backup, DATA, DataDir, Network, PostgresReport, RecoverTo, Request, RunAs, Start,
        Started, Until, scratch_settings,
    },
};
use std::{
    ffi::OsString,
    fs::{self, DirBuilder},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// Room for what the server makes of its own: segments to write to, and its log. In segments of WAL.
const SEGMENTS_SPARE: u64 = 8;

/// What is in its directory.
const DATA_DIR: &str = "data";
const TABLESPACES: &str = "tablespaces";
pub(super) const SOCKET: &str = "s";
const SETTINGS: &str = "postgresql.conf";
const ACCESS: &str = "pg_hba.conf";
/// In the data directory: what servers read in any case.
const AUTO: &str = "postgresql.auto.conf";

/// What a trial works on.
pub struct Trial<'a> {
    pub context: &'a JobContext,
    pub source: &'a SourceRef,
    pub opened: &'a Opened,
    pub backup: &'a Backup,
    /// Ours alone.
    pub scratch: &'a Scratch,
    /// Whether to check indexes and tables. A drill does not, because that is not part of the time to recover.
    pub checks_data: bool,
}

impl Trial<'_> {
    /// Restores, starts, looks.
    ///
    /// # Errors
    /// When nothing can be said of the snapshot.
    pub async fn run(&self, recovery: Option<Recovery>) -> Result<JobResult> {
        let mut findings = Findings::default();
        let mut report = TestReport {
            server_version: self.backup.manifest.server_version.clone(),
            ..TestReport::default()
        };
        self.check_place()?;
        let began = Instant::now();
        let restored = match self.restore(recovery).await {
            Ok(restored) => restored,
            Err(Failure::OfSnapshot(why)) => return Ok(verdict::failed(report, findings, &why)),
            Err(Failure::Other(error)) => return Err(error),
        };
        report.restore_ms = millis(began.elapsed());
        report.bytes = restored.report.bytes;
        let result = if restored.complete {
            self.start_and_look(&restored, report, &mut findings).await?
        } else {
            verdict::incomplete(report, std::mem::take(&mut findings), &gaps(&restored.report))
        };
        Ok(JobResult {
            stats: Some(counts(&restored.report)),
            // A drill measures its RPO by this.
            cluster: (!self.checks_data).then(|| ClusterReport {
                replayed: restored.told(self.backup).replayed,
                ..ClusterReport::default()
            }),
            ..result
        })
    }

    /// Refuses a place where no server of the cluster's user could run, before anything is written.
    fn check_place(&self) -> Result<()> {
        if !scratch_settings::fits_socket(&self.socket()) {
            return Err(AgentError::NotAllowed(format!(
                "the path {} is too long: the server's socket is created below it, and socket paths are limited \
                 to 107 bytes; set `scratch` in agent.toml to a shorter path",
                self.scratch.path().display()
            )));
        }
        if !rustix::process::geteuid().is_root() {
            return Ok(());
        }
        let trees = self.opened.snapshot.root().sealed.trees.iter();
        let owner = trees
            .filter(|tree| tree.path == DATA.as_bytes())
            .map(|tree| (tree.entry.uid, tree.entry.gid))
            .next();
        let (uid, gid) = owner.unwrap_or((0, 0));
        if uid == 0 {
            return Err(AgentError::Remote(Fault::new(
                ErrorKind::Unsupported,
                "the cluster's files belong to root, and PostgreSQL cannot run as root",
            )));
        }
        for above in self.scratch.path().ancestors() {
            let about = fs::metadata(above).map_err(AgentError::io("inspect", above))?;
            if !may_enter((about.mode(), about.uid(), about.gid()), uid, gid) {
                return Err(AgentError::NotAllowed(format!(
                    "the server runs as user {uid}, who cannot access {} (mode {:o}): set `scratch` in \
                     agent.toml to another directory, such as /var/lib/holdfast-scratch, or grant access: chmod \
                     o+x {0}",
                    above.display(),
                    about.mode() & 0o7777
                )));
            }
        }
        Ok(())
    }

    async fn restore(&self, recovery: Option<Recovery>) -> Result<PostgresReport, Failure> {
        let recover_to = match recovery {
            Some(recovery) => {
                let journal = journal(self.source, self.opened, &self.context.state.keys).await?;
                if !journal.has_wal() && recovery.target == RecoveryTarget::Latest {
                    None
                } else {
                    Some(RecoverTo { recovery, journal })
                }
            }
            None => None,
        };
        let tablespaces = self.backup.manifest.tablespaces.iter().filter(|t| t.is_outside());
        let request = Request {
            dir: self.data(),
            tablespaces: tablespaces
                .map(|tablespace| {
                    let mut text = OsString::from(format!("{}=", tablespace.oid));
                    text.push(self.path(TABLESPACES).join(tablespace.oid.to_string()));
                    text
                })
                .collect(),
            in_place: false,
            recover_to,
            // The trial refuses every tablespace that the WAL makes.
            guards_tablespaces: false,
            accept_loss: false,
            checks_space: false,
            // Whatever has come into its place meanwhile.
            allowed: Some(AllowedTargets::new(&[self.scratch.place()?])),
        };
        // The server's user passes through it to the tablespaces.
        scratch::make_dir(&self.scratch.way().join(TABLESPACES))?;
        let looked = self.place(&request, true).await?;
        let need = needed(
            looked.report.bytes,
            looked.way.as_ref().map_or(0, |way| way.bytes),
            u64::from(self.backup.manifest.wal_segment_size.bytes()),
        );
        super::headroom::check_space(need, self.scratch)?;
        tracing::debug!(target: "holdfast::phase", phase = "test-restore");
        self.place(&request, false).await
    }

    async fn place(&self, request: &Request, dry_run: bool) -> Result<PostgresReport, Failure> {
        let progress = Arc::new(Progress::default());
        let options = job::options(self.context, &progress, dry_run);
        let placing = restoring::restore(&self.opened.snapshot, self.backup, request.clone(), options);
        let placed = if dry_run {
            placing.await
        } else {
            tokio::select! {
                placed = placing => placed,
                never = job::follow(self.context, &progress) => match never {},
            }
        };
        placed.map_err(Failure::of)
    }

    async fn start_and_look(
        &self,
        restored: &PostgresReport,
        mut report: TestReport,
        findings: &mut Findings,
    ) -> Result<JobResult> {
        self.context.set_phase(Phase::Recover);
        let began = Instant::now();
        let data = DataDir::open(&self.scratch.way().join(DATA_DIR)).map_err(error::lift)?;
        let data = data.shown_as(self.data());
        let run_as = data.owner();
        let extensions = restoring::preloaded_extensions(&self.opened.snapshot, self.backup).await;
        self.write_settings(&data, &extensions.map_err(error::lift)?)?;
        wal_tablespaces::refuse(&restored.made_elsewhere)?;
        let network = match run_as.try_without_network() {
            Ok(()) if self.checks_data => Network::None,
            Ok(()) => Network::Isolated,
            Err(why) => {
                report.notes.push(format!(
                    "the server ran without network isolation (it did not listen on any address): {why}"
                ));
                Network::Shared
            }
        };
        tracing::debug!(target: "holdfast::phase", phase = "test-recover");
        let started = match self.start(network).await {
            Ok(started) => started,
            Err(error) if verdict::is_of_snapshot(&error) => {
                report.recover_ms = millis(began.elapsed());
                findings.not_run("recovery", "the server exited before recovery finished");
                return Ok(verdict::failed(report, std::mem::take(findings), &error));
            }
            Err(RestoreError::Interrupted) => return Err(stopped()),
            Err(error) => return Err(verdict::not_tried(error)),
        };
        report.recover_ms = millis(began.elapsed());
        let reason = started.reason.clone().unwrap_or_default();
        let recovered = Recovered {
            lsn: started.lsn.to_string(),
            timeline: started.timeline.get(),
            last_commit_at: 0,
            reason,
        };
        findings.checked(
            "recovery",
            findings.count,
            format!(
                "consistent, and recovered to {} on timeline {}",
                recovered.lsn, recovered.timeline
            ),
        );
        report.recovered = Some(recovered);
        if let Some(missing) = restored.way.as_ref().and_then(|way| way.missing.as_ref()) {
            findings.add(
                "WAL",
                format!("the archive is incomplete from this point: {missing}"),
                "check `holdfastctl describe journal`, and take a backup",
            );
        }
        self.context.set_phase(Phase::Check);
        tracing::debug!(target: "holdfast::phase", phase = "test-check");
        let began = Instant::now();
        self.look(run_as, &mut report, findings).await?;
        if !self.checks_data {
            report.notes.extend(self.isolation(network).await?);
        }
        report.check_ms = millis(began.elapsed());
        verdict::check_tried(&report, findings)?;
        Ok(verdict::looked_at(report, std::mem::take(findings)))
    }

    async fn isolation(&self, network: Network) -> Result<Option<String>> {
        let server = Server {
            socket: &self.socket(),
            port: scratch_settings::PORT,
            cancel: &self.context.cancel,
        };
        isolation::examine(&server, &self.roles(), network).await
    }

    /// Files of settings that are ours, and a directory for the socket that only the server's user and root enter.
    fn write_settings(&self, data: &DataDir, extensions: &str) -> Result<()> {
        let (way, run_as) = (self.scratch.way(), data.owner());
        let socket = way.join(SOCKET);
        DirBuilder::new()
            .mode(0o700)
            .create(&socket)
            .map_err(AgentError::io("create", &socket))?;
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&socket, Some(run_as.uid), Some(run_as.gid))
                .map_err(AgentError::io("set the owner of", &socket))?;
        }
        let (limits, major) = (self.backup.standby_limits(), self.backup.manifest.version);
        let text = scratch_settings::settings(
            major,
            self.backup.manifest.wal_segment_size,
            limits,
            &self.socket(),
            &self.path(ACCESS),
        )? + extensions;
        for (name, text) in [(SETTINGS, text.as_str()), (ACCESS, scratch_settings::ACCESS)] {
            let path = way.join(name);
            fs::write(&path, text).map_err(AgentError::io("write", &path))?;
            // The server's user reads them, and nobody but us writes them.
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
                .map_err(AgentError::io("set the mode of", &path))?;
        }
        let found = data.read(AUTO, PG_SETTINGS_MAX + 1).map_err(error::lift)?;
        let kept = scratch_settings::recovery_only(&found.unwrap_or_default())?;
        data.write(AUTO, &kept).map_err(error::lift)
    }

    async fn start(&self, network: Network) -> Result<Started, RestoreError> {
        let start = Start {
            dir: self.data(),
            major: self.backup.manifest.version,
            options: Some(format!(
                "-c config_file={}",
                scratch_settings::shell_word(&self.path(SETTINGS).display().to_string())
            )),
            until: Until::Ready,
            network,
            for_others: true,
        };
        let cancel = Arc::clone(&self.context.cancel);
        let started = tokio::task::spawn_blocking(move || {
            restoring::start(&start, |_| !cancel.load(Ordering::Relaxed))
        });
        started.await.map_err(|_| RestoreError::Worker)?
    }

    async fn look(&self, run_as: RunAs, report: &mut TestReport, findings: &mut Findings) -> Result<()> {
        self.damaged_at_backup(findings);
        let socket = self.socket();
        let server = Server {
            socket: &socket,
            port: scratch_settings::PORT,
            cancel: &self.context.cancel,
        };
        let Known {
            role,
            version,
            last_commit_at,
        } = match server.known(&self.roles()).await {
            Ok(known) => known,
            Err(error) if error.kind() == ErrorKind::Interrupted => return Err(error),
            Err(error) => {
                for name in [amcheck::NAME, "constraints", "indexes", "rows"] {
                    findings.not_run(name, format!("cannot query the server: {error}"));
                }
                return Ok(());
            }
        };
        report.server_version = version;
        if let Some(recovered) = &mut report.recovered {
            recovered.last_commit_at = last_commit_at.map_or(0, i64::unsigned_abs);
        }
        if !self.checks_data {
            return Ok(());
        }
        let elsewhere = Elsewhere::ask(&server, &role, self.backup.manifest.version).await?;
        self.amcheck(run_as, &role, elsewhere, findings).await?;
        let counted = server.look_through(&role, findings).await?;
        (report.databases, report.tables, report.rows) = (counted.databases, counted.tables, counted.rows);
        report.largest = counted.largest;
        Ok(())
    }

    /// Blocks whose checksums were wrong already when the cluster was backed up.
    fn damaged_at_backup(&self, findings: &mut Findings) {
        let manifest = &self.backup.manifest;
        if !manifest.data_checksums {
            return findings.not_run("checksums", "data checksums are disabled in the cluster");
        }
        let before = findings.count;
        for damaged in &manifest.damaged {
            findings.add(
                format!("{} block {}", damaged.file, damaged.block),
                "its checksum was already invalid in the cluster when it was backed up",
                "it may be intact in an older snapshot",
            );
        }
        findings.add_unlisted(
            manifest
                .damaged_count
                .saturating_sub(manifest.damaged.len() as u64),
        );
        findings.checked("checksums", before, "all pages, at backup time");
    }

    async fn amcheck(
        &self,
        run_as: RunAs,
        role: &str,
        elsewhere: Elsewhere,
        findings: &mut Findings,
    ) -> Result<()> {
        let (data, socket, role) = (self.data(), self.socket(), role.to_owned());
        let (major, cancel) = (self.backup.manifest.version, Arc::clone(&self.context.cancel));
        let mut taken = std::mem::take(findings);
        *findings = blocking(move || {
            let Some(programs) = restoring::programs(major, run_as) else {
                taken.not_run(amcheck::NAME, "the server programs are no longer available");
                return Ok(taken);
            };
            let reach = amcheck::Reach {
                socket: &socket,
                port: scratch_settings::PORT,
                role: &role,
                elsewhere: Arc::new(elsewhere),
            };
            let program = programs.join("pg_amcheck");
            let is_cancelled = || cancel.load(Ordering::Relaxed);
            amcheck::run(&program, run_as, &reach, &data, is_cancelled, &mut taken)?;
            Ok(taken)
        })
        .await?;
        Ok(())
    }

    /// Roles that may be there: as which the agent backs the cluster up, if it is this agent's.
    fn roles(&self) -> Vec<String> {
        let configured = crate::config::postgres::archiving_section(
            &self.context.config,
            &self.context.state,
            self.source,
        );
        let settings = configured.and_then(|(_, cluster)| cluster.settings().ok());
        settings
            .and_then(|settings| settings.get_user().map(str::to_owned))
            .into_iter()
            .collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn data(&self) -> PathBuf {
        self.path(DATA_DIR)
    }

    fn socket(&self) -> PathBuf {
        self.path(SOCKET)
    }
}

/// Why a restore failed.
enum Failure {
    /// The snapshot's own doing.
    OfSnapshot(RestoreError),
    Other(AgentError),
}

impl Failure {
    fn of(error: RestoreError) -> Self {
        match error {
            RestoreError::Interrupted => Self::Other(stopped()),
            error if verdict::is_of_snapshot(&error) => Self::OfSnapshot(error),
            error => Self::Other(error::lift(error)),
        }
    }
}

impl From<AgentError> for Failure {
    fn from(error: AgentError) -> Self {
        Self::Other(error)
    }
}

/// Bytes that a trial takes at most: files of the snapshot; WAL of the journal, and as much again for what replaying it adds; and
/// what the server makes of its own.
fn needed(files: u64, wal: u64, segment: u64) -> u64 {
    files
        .saturating_add(wal.saturating_mul(2))
        .saturating_add(segment.saturating_mul(SEGMENTS_SPARE))
}

/// Whether a user of one group may pass a directory of that mode, user and group.
fn may_enter((mode, owner, group): (u32, u32, u32), uid: u32, gid: u32) -> bool {
    let bit = if owner == uid {
        0o100
    } else if group == gid {
        0o010
    } else {
        0o001
    };
    mode & bit != 0
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_counts_twice_and_the_server_gets_room() {
        assert_eq!(needed(1000, 10, 1), 1020 + SEGMENTS_SPARE);
        assert_eq!(needed(u64::MAX, u64::MAX, u64::MAX), u64::MAX);
    }

    #[test]
    fn directories_let_their_owner_group_or_others_pass() {
        for (mode, may) in [(0o700, false), (0o711, true), (0o755, true), (0o710, false)] {
            assert_eq!(may_enter((0o040_000 | mode, 0, 0), 101, 102), may, "{mode:o}");
        }
        assert!(may_enter((0o710, 0, 102), 101, 102));
        assert!(may_enter((0o100, 101, 0), 101, 102));
        // The owner's bit counts, even where others have more.
        assert!(!may_enter((0o011, 101, 0), 101, 102));
    }
}
