//! Watches a source's server, whether or not it pushes: what waits there, whether it archives, and which cluster it is.

use super::{Archive, blocking};
use crate::{
    config::postgres::{ClusterConfig, archiving_section},
    error::{AgentError, Result},
    sources::postgres::{
        Probe,
        wal::{
            backlog::Waiting,
            cluster_files::{ClusterFiles, Postmaster, Ready},
            spool::Fill,
        },
    },
};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_postgres::{SystemId, TimelineHistory, WalFile};
use holdfast_proto::v1::{PrimaryState, Queue};
use std::{sync::Arc, time::Duration};

/// How long a refused segment is reported. A server pushes it again every minute.
const REFUSAL_REPORTED: Duration = Duration::from_secs(5 * 60);

/// What was last seen of a server.
#[derive(Default)]
pub(super) struct Monitor {
    probe: Option<Probe>,
    ready: Ready,
    /// Of the timeline that it pushes.
    history: Option<TimelineHistory>,
    /// The cluster whose pushes are taken without asking the server again.
    admitted: Option<SystemId>,
    /// Who pushed the last segment.
    postmaster: Option<Postmaster>,
    /// Why the last push failed.
    trouble: Option<String>,
    /// Why `agent.toml` does not allow the files of a server that archives.
    not_allowed: Option<String>,
}

impl Archive {
    /// Asks the server for its state.
    pub async fn probe(&self, section: &ClusterConfig) {
        let probe = Probe::of(section).await;
        self.monitor.lock().probe = probe;
    }

    /// Makes the next push check its cluster again, because the section may now name another server.
    pub fn forget_admission(&self) {
        self.monitor.lock().admitted = None;
    }

    /// Reports a `spool` setting that differs from the one with which the archive was opened.
    fn pending_spool(&self, running: u64) -> Option<String> {
        let config = Arc::clone(&self.settings.borrow());
        let (name, section) = archiving_section(&config, &self.state, &self.source)?;
        (section.spool.map_or(0, |size| size.0) != running).then(|| {
            format!("the new value of `spool` in [postgres.{name}] of agent.toml is not in effect; restart the agent")
        })
    }

    /// Refuses WAL of another cluster than the source's own server is of. While that does not answer, the journal decides.
    pub async fn admit(&self, section: &ClusterConfig, files: &ClusterFiles) -> Result<()> {
        let pushing = files.cluster.system_id;
        if self.monitor.lock().admitted == Some(pushing) {
            return Ok(());
        }
        if let Some(own) = Probe::of(section).await.filter(|own| own.system_id != pushing) {
            return Err(AgentError::Server {
                action: "archive WAL",
                message: format!(
                    "source {} is the cluster in {}, not the one in {}, which needs its own source; correct \
                     --source in its archive_command, or `connection` in agent.toml",
                    self.source,
                    own.data_directory.display(),
                    files.place.0.display()
                ),
                kind: ErrorKind::Conflict,
            });
        }
        self.monitor.lock().admitted = Some(pushing);
        Ok(())
    }

    /// Notes a segment in which `wal_level` became minimal. That takes a restart; after a clean shutdown the record stands on the
    /// first page of a segment, so only the first segment of each postmaster is read whole.
    pub(super) async fn inspect(self: &Arc<Self>, files: &Arc<ClusterFiles>, name: WalFile) -> Result<()> {
        let WalFile::Segment(segment) = name else {
            return Ok(());
        };
        let (this, files) = (Arc::clone(self), Arc::clone(files));
        blocking(move || {
            let is_restarted = this.monitor.lock().postmaster != Some(files.postmaster);
            let is_minimal = files.becomes_minimal(segment, is_restarted)?;
            this.monitor.lock().postmaster = Some(files.postmaster);
            let (servers, name) = (&this.state.servers, Some(segment.to_string()));
            if is_minimal {
                servers.update(&this.source, |record| record.minimal_in = name);
            } else if servers
                .get(&this.source)
                .is_some_and(|record| record.minimal_in > name)
            {
                // The server was set back or made anew.
                servers.update(&this.source, |record| record.minimal_in = None);
            }
            if is_restarted {
                servers.refresh.notify_one();
            }
            Ok(())
        })
        .await
    }

    /// How a push ended.
    pub(super) fn note_push(&self, error: Option<&AgentError>) {
        self.monitor.lock().trouble = error.map(ToString::to_string);
    }

    /// The server is on another timeline.
    pub(super) fn note_history(&self, history: TimelineHistory) {
        self.monitor.lock().history = Some(history);
        self.state.servers.refresh.notify_one();
    }

    /// The part of a report that tells how far the source can be recovered.
    pub fn server_report(&self) -> Queue {
        let minimal_in = self
            .state
            .servers
            .get(&self.source)
            .and_then(|record| record.minimal_in);
        let monitor = self.monitor.lock();
        let primary = monitor.probe.as_ref().filter(|probe| !probe.is_standby);
        // Reasons may hold names of restore points, which are not for controllers.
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

    /// What waits for the controllers; of the server's files, as they were when they were looked at.
    pub fn waiting(&self) -> Waiting {
        let spooling = self.spooling.as_ref();
        let (ready, trouble, not_allowed) = {
            let monitor = self.monitor.lock();
            (
                monitor.ready,
                monitor.trouble.clone(),
                monitor.not_allowed.clone(),
            )
        };
        let refused = self.refused.lock().clone();
        let fill = spooling.map_or_else(Fill::default, |spooling| spooling.spool.fill());
        Waiting {
            not_allowed,
            pending: self.pending_spool(fill.limit),
            refused: refused
                .filter(|(at, _)| at.elapsed() < REFUSAL_REPORTED)
                .map(|(_, text)| text),
            fill,
            dir: spooling.map_or_else(String::new, |s| s.spool.dir().display().to_string()),
            ready_files: ready.files,
            ready_bytes: ready.bytes,
            ready_age: ready.age,
            trouble: spooling
                .and_then(|spooling| spooling.trouble.lock().clone())
                .or(trouble),
        }
    }

    /// Looks at what the server has ready, and what lies aside. Blocks.
    pub fn look(&self) {
        let probe = self.monitor.lock().probe.clone();
        let data = match probe {
            // What a standby has marked as ready waits for its promotion.
            Some(probe) => probe.is_archiving.then_some(probe.data_directory),
            None => self.place.lock().clone().map(|(data, _)| data),
        };
        // No file is read but the control file, so whose they are does not matter.
        let ready =
            data.map(|data| ClusterFiles::open(&data, 0, &self.allow()).map(|files| files.ready_summary()));
        self.monitor.lock().not_allowed = match &ready {
            Some(Err(error @ AgentError::NotAllowed(_))) => {
                Some(format!("its WAL cannot be archived: {error}"))
            }
            _ => None,
        };
        match ready {
            Some(Ok(ready)) => self.monitor.lock().ready = ready,
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => {
                tracing::debug!(%error, source = %self.source, "cannot inspect the server");
            }
            _ => self.monitor.lock().ready = Ready::default(),
        }
        if let Some(spooling) = &self.spooling
            && let Err(error) = spooling.spool.look_aside()
        {
            tracing::warn!(%error, source = %self.source, "cannot list the WAL files that were set aside");
        }
    }
}
