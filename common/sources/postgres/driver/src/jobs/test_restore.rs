//! One trial restore of a PostgreSQL cluster: restores the files, starts the server and runs the checks. The caller
//! cleans up afterwards.
//!
//! Both test restores and recovery drills run a trial. A *finding* is a defect that a check has found in the snapshot,
//! and the *verdict* is the job result that follows from the findings.

mod amcheck;
mod collations;
pub(super) mod queries;
mod verdict;
mod wal_tablespaces;

use crate::restore::{
    self as restoring, Backup, DATA, Network, PostgresReport, RecoverTo, Request, ScratchServer, Started,
    Until, WalJournal as _, scratch_settings,
};
use collations::CollationMismatches;
use holdfast_core::{Code, ErrorKind, Fault, Result, SourceRef, fault};
use holdfast_engine::{
    blocking::blocking,
    job_context::{JobContext, Phase},
    restore::describe_problems,
    restore_job::{self, OpenSnapshot, journal::journal, restore_stats},
    test_restore::{
        cancelled_error,
        findings::Findings,
        headroom,
        scratch::Scratch,
        verdict::{completed, incomplete},
    },
};
use holdfast_postgres::{Recovery, RecoveryTarget};
use holdfast_process::RunAs;
use holdfast_proto::v1::{ClusterReport, JobResult, Recovered, TestReport};
use holdfast_restore::{AllowedTargets, Progress, RestoreError};
use queries::{Server, ServerInfo};
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// Extra space for the server's own new WAL and its log, measured in WAL segments.
const SPARE_SEGMENTS: u64 = 8;

/// The inputs of a trial.
pub struct Trial<'a> {
    pub context: &'a JobContext,
    pub source: &'a SourceRef,
    pub opened: &'a OpenSnapshot,
    pub backup: &'a Backup,
    /// The directory that only this trial uses.
    pub scratch: &'a Scratch,
    /// A drill does not check indexes and tables, because those checks are not part of the time to recover.
    pub is_drill: bool,
}

impl Trial<'_> {
    /// Restores the cluster, starts the server and checks it.
    pub async fn run(&self, recovery: Option<Recovery>) -> Result<JobResult> {
        let mut findings = Findings::default();
        let mut report = TestReport {
            server_version: self.backup.manifest.server_version.clone(),
            ..TestReport::default()
        };
        self.check_scratch_dir()?;
        let (restored, restore_ms) = self.scratch.time_restore(self.restore(recovery)).await;
        let restored = match restored {
            Ok(restored) => restored,
            Err(Failure::Snapshot(why)) => return Ok(verdict::failed(report, findings, &why)),
            Err(Failure::Other(error)) => return Err(error),
        };
        report.restore_ms = restore_ms;
        report.bytes = restored.report.bytes;
        let result = if restored.complete {
            self.start_and_check(&restored, report, &mut findings).await?
        } else {
            incomplete(
                report,
                std::mem::take(&mut findings),
                &describe_problems(&restored.report),
            )
        };
        Ok(JobResult {
            stats: Some(restore_stats(&restored.report)),
            // A drill measures its RPO from the replayed WAL. `told` converts the restore's report to its wire form.
            cluster: self.is_drill.then(|| ClusterReport {
                replayed: restored.told(self.backup).replayed,
                ..ClusterReport::default()
            }),
            ..result
        })
    }

    /// Before anything is written, checks that a server could run in the scratch directory as the cluster's user.
    fn check_scratch_dir(&self) -> Result<()> {
        if !scratch_settings::fits_socket(&self.server().socket_dir()) {
            return Err(fault::denied(format!(
                "the path {} is too long: the server's socket is created below it, and socket paths are limited \
                 to 107 bytes; set `scratch` in agent.toml to a shorter path",
                self.scratch.path().display()
            )));
        }
        // Without root privileges, the server runs as this process's user, who can access the directory.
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
            return Err(fault::unsupported(
                "the cluster's files belong to root, and PostgreSQL cannot run as root",
            ));
        }
        for ancestor in self.scratch.path().ancestors() {
            let metadata = fs::metadata(ancestor).map_err(fault::io_at("inspect", ancestor))?;
            if !may_enter(
                RunAs { uid, gid },
                metadata.mode(),
                metadata.uid(),
                metadata.gid(),
            ) {
                return Err(fault::denied(format!(
                    "the server runs as user {uid}, who cannot access {} (mode {:o}): set `scratch` in \
                     agent.toml to another directory, such as /var/lib/holdfast-scratch, or grant access: chmod \
                     o+x {0}",
                    ancestor.display(),
                    metadata.mode() & 0o7777
                )));
            }
        }
        Ok(())
    }

    /// Restores the cluster's files and WAL, after a dry run has shown that they fit. Tablespaces are relocated into
    /// the scratch directory.
    async fn restore(&self, recovery: Option<Recovery>) -> Result<PostgresReport, Failure> {
        let recover_to = match recovery {
            Some(recovery) => {
                let journal = journal(
                    self.source,
                    self.opened,
                    &self.context.state.keys_for(self.source),
                )
                .await?;
                // Without archived WAL, the latest state is the end of the backup.
                if !journal.has_wal() && recovery.target == RecoveryTarget::Latest {
                    None
                } else {
                    Some(RecoverTo { recovery, journal })
                }
            }
            None => None,
        };
        let request = Request {
            // Confine the restore to this directory, even if its path has been redirected meanwhile.
            allowed: Some(AllowedTargets::new(&[self.scratch.real_path()?])),
            ..self.server().request(self.backup, recover_to)
        };
        let preview = self.restore_files(&request, true).await?;
        // `way` is the WAL that leads to the recovery target.
        let wal_bytes = preview
            .way
            .as_ref()
            .map_or(0, |recovery_path| recovery_path.bytes);
        let segment_bytes = u64::from(self.backup.manifest.wal_segment_size.bytes());
        let needed = space_needed(preview.report.bytes, wal_bytes, segment_bytes);
        headroom::check_space(needed, self.scratch)?;
        tracing::debug!(target: "holdfast::phase", phase = "test-restore");
        self.restore_files(&request, false).await
    }

    async fn restore_files(&self, request: &Request, dry_run: bool) -> Result<PostgresReport, Failure> {
        let progress = Arc::new(Progress::default());
        let options = restore_job::options(self.context, &progress, dry_run);
        let restore = restoring::restore(&self.opened.snapshot, self.backup, request.clone(), options);
        let result = if dry_run {
            restore.await
        } else {
            tokio::select! {
                result = restore => result,
                never = restore_job::track_progress(self.context, &progress) => match never {},
            }
        };
        result.map_err(Failure::classify)
    }

    /// Starts the restored server, waits for its recovery, runs the checks and returns the verdict.
    async fn start_and_check(
        &self,
        restored: &PostgresReport,
        mut report: TestReport,
        findings: &mut Findings,
    ) -> Result<JobResult> {
        self.context.set_phase(Phase::Recover);
        let recovery_start = Instant::now();
        let server = self.server();
        let run_as = server.open_data_dir()?.owner();
        let extensions = restoring::preloaded_extensions(&self.opened.snapshot, self.backup).await;
        extensions.and_then(|extensions| server.configure_restored(self.backup, restored, &extensions))?;
        // `made_elsewhere` lists the tablespaces that WAL replay would create outside the data directory.
        wal_tablespaces::reject_any(&restored.made_elsewhere)?;
        tracing::debug!(target: "holdfast::phase", phase = "test-recover");
        let started = match self.start(run_as.strictest_network()).await {
            Ok(started) => started,
            Err(error) if verdict::is_snapshot_fault(&error) => {
                report.recover_ms = millis(recovery_start.elapsed());
                findings.not_run("recovery", "the server exited before recovery finished");
                return Ok(verdict::failed(report, std::mem::take(findings), &error));
            }
            Err(RestoreError::Interrupted) => return Err(cancelled_error()),
            Err(error) => return Err(verdict::not_tested(error)),
        };
        report.recover_ms = millis(recovery_start.elapsed());
        report.recovered = Some(record_recovery(&started, restored, findings));
        self.context.set_phase(Phase::Check);
        tracing::debug!(target: "holdfast::phase", phase = "test-check");
        let checks_start = Instant::now();
        self.run_checks(run_as, &mut report, findings).await?;
        if !self.is_drill
            && let Ok(missing) = restoring::missing_files(&self.opened.snapshot, self.backup).await
        {
            // The test ran with its own settings, so it has not noticed what the backed-up ones lack.
            report.notes.extend(restoring::describe_missing(&missing));
        }
        report.check_ms = millis(checks_start.elapsed());
        verdict::check_conclusive(&report, findings)?;
        Ok(completed(report, std::mem::take(findings)))
    }

    /// Starts the server with the trial's settings, and waits until it is ready.
    async fn start(&self, network: Network) -> Result<Started, RestoreError> {
        let major = self.backup.manifest.version;
        let start = self.server().start_request(major, network, Until::Ready);
        let cancel = Arc::clone(&self.context.cancel);
        let started = tokio::task::spawn_blocking(move || {
            restoring::start(&start, |_| !cancel.load(Ordering::Relaxed))
        });
        started.await.map_err(|_| RestoreError::Worker)?
    }

    async fn run_checks(
        &self,
        run_as: RunAs,
        report: &mut TestReport,
        findings: &mut Findings,
    ) -> Result<()> {
        self.report_bad_checksums(findings);
        let socket = self.server().socket_dir();
        let server = Server {
            socket: &socket,
            port: scratch_settings::PORT,
            cancel: &self.context.cancel,
        };
        let ServerInfo {
            role,
            version,
            last_commit_at,
        } = match server.info(&self.login_roles()).await {
            Ok(info) => info,
            Err(error) if error.kind == ErrorKind::Interrupted => return Err(error),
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
        if self.is_drill {
            return Ok(());
        }
        let mismatches = CollationMismatches::query(&server, &role, self.backup.manifest.version).await?;
        self.amcheck(run_as, &role, mismatches, findings).await?;
        let counts = server.check_databases(&role, findings).await?;
        (report.databases, report.tables, report.rows) = (counts.databases, counts.tables, counts.rows);
        report.largest = counts.largest;
        Ok(())
    }

    /// Reports the blocks whose checksums were already invalid when the cluster was backed up.
    fn report_bad_checksums(&self, findings: &mut Findings) {
        let manifest = &self.backup.manifest;
        if !manifest.data_checksums {
            return findings.not_run("checksums", "data checksums are disabled in the cluster");
        }
        let count_before = findings.count;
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
        findings.checked("checksums", count_before, "all pages, at backup time");
    }

    async fn amcheck(
        &self,
        run_as: RunAs,
        role: &str,
        mismatches: CollationMismatches,
        findings: &mut Findings,
    ) -> Result<()> {
        let (data, socket, role) = (
            self.server().data_dir(),
            self.server().socket_dir(),
            role.to_owned(),
        );
        let (major, cancel) = (self.backup.manifest.version, Arc::clone(&self.context.cancel));
        let mut collected = std::mem::take(findings);
        *findings = blocking(move || {
            let Some(programs) = restoring::programs(major, run_as) else {
                collected.not_run(amcheck::NAME, "the server programs are no longer available");
                return Ok(collected);
            };
            let options = amcheck::ConnectOptions {
                socket: &socket,
                port: scratch_settings::PORT,
                role: &role,
                mismatches: Arc::new(mismatches),
            };
            let program = programs.join("pg_amcheck");
            let is_cancelled = || cancel.load(Ordering::Relaxed);
            amcheck::run(&program, run_as, &options, &data, is_cancelled, &mut collected)?;
            Ok(collected)
        })
        .await?;
        Ok(())
    }

    /// Returns the roles to try when logging in: the role with which this agent backs up the cluster, if there is one.
    fn login_roles(&self) -> Vec<String> {
        let configured =
            crate::config::archiving_section(&self.context.config, &self.context.state, self.source);
        let settings = configured.and_then(|(_, cluster)| cluster.settings().ok());
        settings
            .and_then(|settings| settings.get_user().map(str::to_owned))
            .into_iter()
            .collect()
    }

    fn server(&self) -> ScratchServer {
        ScratchServer::detached(self.scratch.path(), &self.scratch.fd_path())
    }
}

/// Records the completed PostgreSQL recovery in `findings`, including any gap in the WAL. Returns the position reached.
fn record_recovery(started: &Started, restored: &PostgresReport, findings: &mut Findings) -> Recovered {
    let reason = started.reason.clone().unwrap_or_default();
    // `run_checks` fills in `last_commit_at`.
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
    if let Some(recovery_path) = &restored.way
        && let Some(missing) = &recovery_path.missing
    {
        findings.add_coded(
            Code::LaterWal,
            "WAL",
            format!("the archive is incomplete from this point: {missing}"),
            "check `holdfastctl describe journal`, and take a backup",
        );
    }
    recovered
}

/// Why a restore failed.
enum Failure {
    /// The snapshot itself is at fault.
    Snapshot(RestoreError),
    Other(Fault),
}

impl Failure {
    fn classify(error: RestoreError) -> Self {
        match error {
            RestoreError::Interrupted => Self::Other(cancelled_error()),
            error if verdict::is_snapshot_fault(&error) => Self::Snapshot(error),
            error => Self::Other(Fault::from(error)),
        }
    }
}

impl From<Fault> for Failure {
    fn from(error: Fault) -> Self {
        Self::Other(error)
    }
}

/// The maximum space that a trial needs: the snapshot's files, the journal's WAL, the same amount again for the growth
/// caused by replay, and the server's own files.
fn space_needed(files: u64, wal: u64, segment: u64) -> u64 {
    files
        .saturating_add(wal.saturating_mul(2))
        .saturating_add(segment.saturating_mul(SPARE_SEGMENTS))
}

/// Whether a user with a single group may traverse a directory with this mode, owner and group.
fn may_enter(user: RunAs, mode: u32, owner: u32, group: u32) -> bool {
    let bit = if owner == user.uid {
        0o100
    } else if group == user.gid {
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
    fn space_estimate_doubles_wal_and_adds_spare_segments() {
        assert_eq!(space_needed(1000, 10, 1), 1020 + SPARE_SEGMENTS);
        assert_eq!(space_needed(u64::MAX, u64::MAX, u64::MAX), u64::MAX);
    }

    #[test]
    fn traversal_uses_the_owner_group_or_other_bit() {
        let user = RunAs { uid: 101, gid: 102 };
        for (mode, is_allowed) in [(0o700, false), (0o711, true), (0o755, true), (0o710, false)] {
            assert_eq!(may_enter(user, 0o040_000 | mode, 0, 0), is_allowed, "{mode:o}");
        }
        assert!(may_enter(user, 0o710, 0, 102));
        assert!(may_enter(user, 0o100, 101, 0));
        // For the owner only the owner's bit counts, even if others have more rights.
        assert!(!may_enter(user, 0o011, 101, 0));
    }
}
