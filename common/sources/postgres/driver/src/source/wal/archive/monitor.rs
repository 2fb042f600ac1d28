//! Monitors a source's PostgreSQL server: its backlog of WAL, whether it archives, and which cluster it belongs to.
//!
//! The server *pushes* a WAL file when its `archive_command` hands the file to the agent. Files that wait for this are
//! *ready*. The agent also *probes* the server by querying its state, so it is monitored even if it pushes nothing.

use super::Archive;
use crate::{
    config::{ClusterConfig, archiving_section},
    source::{
        Probe,
        wal::{
            backlog::WalBacklog,
            cluster_files::{ClusterFiles, Postmaster, ReadySummary},
            spool::SpoolUsage,
        },
    },
};
use holdfast_core::{
    ErrorKind, Fault, Result,
    fault::{self, Origin},
};
use holdfast_engine::blocking::blocking;
use holdfast_postgres::{SystemId, TimelineHistory, WalFile};
use holdfast_proto::v1::{PrimaryState, Queue};
use std::{sync::Arc, time::Duration};

/// How long a refused segment is reported. A server pushes it again every minute.
const REFUSAL_REPORT_DURATION: Duration = Duration::from_secs(5 * 60);

/// The last observed state of a server.
#[derive(Default)]
pub(super) struct Monitor {
    probe: Option<Probe>,
    ready: ReadySummary,
    /// The history of the timeline that the server pushes.
    history: Option<TimelineHistory>,
    /// The PostgreSQL cluster whose pushes are accepted without querying the server again.
    admitted_cluster: Option<SystemId>,
    /// The postmaster that pushed the last segment.
    postmaster: Option<Postmaster>,
    /// Why the last push failed.
    last_error: Option<String>,
    /// The error to report if the server archives WAL, but `agent.toml` does not allow reading its files.
    not_allowed: Option<String>,
}

impl Archive {
    /// Queries the server's state.
    pub async fn probe(&self, section: &ClusterConfig) {
        let probe = Probe::of(section).await;
        self.monitor.lock().probe = probe;
    }

    /// Makes the next push check its cluster again, because a reloaded `agent.toml` may name another server.
    pub fn forget_admission(&self) {
        self.monitor.lock().admitted_cluster = None;
    }

    /// Returns a message if the configured `spool` size differs from `active_limit`, with which the archive was opened.
    fn unapplied_spool_setting(&self, active_limit: u64) -> Option<String> {
        let config = Arc::clone(&self.settings.borrow());
        let (name, section) = archiving_section(&config, &self.state, &self.source)?;
        (section.spool.map_or(0, |size| size.0) != active_limit).then(|| {
            format!("the new value of `spool` in [postgres.{name}] of agent.toml is not in effect; restart the agent")
        })
    }

    /// Rejects WAL from a different cluster than that of the source's configured server. If that server does not
    /// respond, only the journal's own check applies.
    pub async fn admit(&self, section: &ClusterConfig, files: &ClusterFiles) -> Result<()> {
        let pushed_id = files.cluster.system_id;
        if self.monitor.lock().admitted_cluster == Some(pushed_id) {
            return Ok(());
        }
        if let Some(configured) = Probe::of(section)
            .await
            .filter(|configured| configured.system_id != pushed_id)
        {
            let (pushed_data_dir, _) = &files.data_dir_and_uid;
            let message = format!(
                "source {} is the cluster in {}, not the one in {}, which needs its own source; correct \
                 --source in its archive_command, or `connection` in agent.toml",
                self.source,
                configured.data_directory.display(),
                pushed_data_dir.display()
            );
            return Err(fault::server(ErrorKind::Conflict, "archive WAL", message));
        }
        self.monitor.lock().admitted_cluster = Some(pushed_id);
        Ok(())
    }

    /// If `wal_level` became `minimal` in the pushed segment, saves the segment's name in the server's record.
    ///
    /// That change needs a restart, and after a clean shutdown its WAL record is on the first page of a segment.
    /// Therefore only the first segment that each postmaster pushes is scanned in full.
    pub(super) async fn check_wal_level(
        self: &Arc<Self>,
        files: &Arc<ClusterFiles>,
        name: WalFile,
    ) -> Result<()> {
        let WalFile::Segment(segment) = name else {
            return Ok(());
        };
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        blocking(move || {
            let is_restarted = this.monitor.lock().postmaster != Some(files.postmaster);
            let is_minimal = files.becomes_minimal(segment, is_restarted)?;
            this.monitor.lock().postmaster = Some(files.postmaster);
            let servers = &this.state.servers;
            let segment_name = Some(segment.to_string());
            if is_minimal {
                servers.update(&this.source, |record| record.minimal_in = segment_name);
            } else if servers
                .get(&this.source)
                .is_some_and(|record| record.minimal_in > segment_name)
            {
                // The recorded segment is later than this one, so the server was rolled back or recreated.
                servers.update(&this.source, |record| record.minimal_in = None);
            }
            if is_restarted {
                // Probe the server now, because a restart may have changed its settings.
                servers.refresh.notify_one();
            }
            Ok(())
        })
        .await
    }

    /// Records the outcome of a push.
    pub(super) fn record_push(&self, error: Option<&Fault>) {
        self.monitor.lock().last_error = error.map(ToString::to_string);
    }

    /// Records that the server has switched to another timeline.
    pub(super) fn record_history(&self, history: TimelineHistory) {
        self.monitor.lock().history = Some(history);
        self.state.servers.refresh.notify_one();
    }

    /// Returns the fields of the source's `Queue` report that describe the server, from which the controllers determine
    /// how far the source can be recovered.
    pub fn server_report(&self) -> Queue {
        let minimal_in = self
            .state
            .servers
            .get(&self.source)
            .and_then(|record| record.minimal_in);
        let monitor = self.monitor.lock();
        let primary = monitor.probe.as_ref().filter(|probe| !probe.is_standby);
        // Omit the reason that the history file gives for each timeline switch. It may name a restore point, which the
        // controllers must not see.
        let branches = monitor.history.iter().flat_map(TimelineHistory::branches);
        Queue {
            primary: primary.map(|probe| PrimaryState {
                system_id: probe.system_id.0,
                is_archiving: probe.is_archiving,
                last_archived: probe.last_archived.clone().unwrap_or_default(),
            }),
            is_server_down: monitor.probe.is_none(),
            minimal_in: minimal_in.unwrap_or_default(),
            timeline: monitor
                .history
                .as_ref()
                .map_or(0, |history| history.timeline().get()),
            history: branches
                .map(|branch| format!("{}\t{}", branch.timeline, branch.left_at))
                .collect::<Vec<_>>()
                .join("\n"),
            ..Queue::default()
        }
    }

    /// The WAL that has not reached the controllers yet. The figures for the server's files date from the last refresh.
    pub fn backlog(&self) -> WalBacklog {
        let spooling = self.spooling.as_ref();
        let (ready, last_error, not_allowed) = {
            let monitor = self.monitor.lock();
            (
                monitor.ready,
                monitor.last_error.clone(),
                monitor.not_allowed.clone(),
            )
        };
        let refused = self.last_refusal.lock().clone();
        let usage = spooling.map_or_else(SpoolUsage::default, |spooling| spooling.spool.usage());
        WalBacklog {
            not_allowed,
            unapplied_setting: self.unapplied_spool_setting(usage.limit),
            refused: refused
                .filter(|(refused_at, _)| refused_at.elapsed() < REFUSAL_REPORT_DURATION)
                .map(|(_, text)| text),
            spool: usage,
            spool_dir: spooling.map_or_else(String::new, |s| s.spool.dir().display().to_string()),
            ready_files: ready.files,
            ready_bytes: ready.bytes,
            ready_age: ready.age,
            last_error: spooling
                .and_then(|spooling| spooling.last_error.lock().clone())
                .or(last_error),
        }
    }

    /// Counts the server's ready files and the damaged or conflicting files that the spool has set aside. Blocks.
    pub fn refresh_backlog(&self) {
        let probe = self.monitor.lock().probe.clone();
        if let Some(probe) = probe.as_ref().filter(|probe| !probe.is_isolated) {
            let dir = probe.data_directory.canonicalize().ok();
            self.state.servers.update(&self.source, |record| {
                record.data_directory = dir.or(record.data_directory.take());
            });
        }
        let data_dir = match probe {
            // Files that a standby has marked as ready are not archived until its promotion.
            Some(probe) => (probe.is_archiving && !probe.is_isolated).then_some(probe.data_directory),
            None => self.data_dir_and_uid.lock().clone().map(|(data_dir, _)| data_dir),
        };
        // Only the control file is read, so the owner of the files does not matter and UID 0 skips that check.
        let ready = data_dir.map(|data_dir| {
            ClusterFiles::open(&data_dir, 0, &self.allow()).map(|files| files.ready_summary())
        });
        self.monitor.lock().not_allowed = match &ready {
            Some(Err(error)) if error.kind == ErrorKind::Denied && error.origin == Origin::Local => {
                Some(format!("its WAL cannot be archived: {error}"))
            }
            _ => None,
        };
        match ready {
            Some(Ok(ready)) => self.monitor.lock().ready = ready,
            Some(Err(error)) if error.kind != ErrorKind::NotFound => {
                tracing::debug!(%error, source = %self.source, "cannot inspect the server");
            }
            _ => self.monitor.lock().ready = ReadySummary::default(),
        }
        if let Some(spooling) = &self.spooling
            && let Err(error) = spooling.spool.recount_aside()
        {
            tracing::warn!(%error, source = %self.source, "cannot list the WAL files that were set aside");
        }
    }
}
