//! The client with which `protect` registers, checks and withdraws this host's sources. It uses the agent's identity,
//! and works while the agent is running.

mod members;

use crate::{
    config::Config,
    setup::{Setups, coverage::HostSources},
    state::State,
};
use holdfast_core::{ErrorKind, Fault, Name, Result, SourceRef};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect},
    retry::{Backoff, across_failover},
};
use holdfast_proto::{
    job_state,
    v1::{self, registration_service_client::RegistrationServiceClient},
};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The delay of `--on-change`. Continuous writes postpone a backup by ten times this, which must be below a minute.
pub(super) const ON_CHANGE_DELAY: &str = "5s";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a job may wait for the agent to start it.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for a source's state to settle.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest pause between two requests for a source's state.
const STATE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// What a source backs up. A database's section in the configuration has the name of its source.
#[derive(Debug, Clone, Default)]
pub struct SourceData {
    /// The source kind.
    pub kind: &'static str,
    /// The paths, if no section of the configuration locates the data.
    pub roots: Vec<String>,
    /// The patterns of the files to skip.
    pub exclude: Vec<String>,
    /// Whether the changes of the server are streamed asynchronously.
    pub is_continuous: bool,
    /// Whether changes are to start backups; `None` for a kind that has no such setting.
    pub on_change: Option<bool>,
    /// The `max_replay` of a new PostgreSQL source, in MiB; 0 for none.
    pub max_replay_mib: u32,
    /// The cluster of a PostgreSQL server; 0 if it is unknown.
    pub system_id: u64,
    /// Whether that cluster has replaced the source's in a major upgrade.
    pub is_upgraded: bool,
    /// Whether the plan has stated that the backups will have gaps.
    pub expects_gaps: bool,
    /// Whether the plan omits the check of the source.
    pub skips_check: bool,
    /// Whether this host's server is a primary, which is protected only if a shared source streams from this host.
    pub needs_own_stream: bool,
}

/// Whether changes start backups of a source after its registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnChange {
    Off,
    On,
    /// The registration turns it on for an existing source.
    Added,
}

/// The effect of a registration. An existing source keeps its settings and its policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Registered {
    /// The source continues with another PostgreSQL cluster.
    Upgraded,
    Created,
    /// The source had been withdrawn.
    Resumed,
    Unchanged,
}

/// A connection to the controllers on behalf of this host.
pub struct Registrar {
    agent: Name,
    client: RegistrationServiceClient<Connection>,
    /// The sources of other hosts that local names stand for.
    aliases: Mutex<BTreeMap<Name, SourceRef>>,
    /// The recovered data for which sources are registered, if any.
    pub recovered: Option<v1::RecoveredKey>,
}

impl Registrar {
    /// Connects with the identity in the configuration's state directory.
    pub async fn connect(config: &Config) -> Result<Self> {
        let state = State::read(&config.state_dir)?;
        state.name_controllers(&config.controllers)?;
        let tls = ClientTls::new(&state.tls()?, &state.root)?;
        let connection = connect(&state.addresses, &tls, &ConnectOptions::default()).await?;
        Ok(Self {
            agent: state.membership.name.clone(),
            client: RegistrationServiceClient::new(connection),
            aliases: Mutex::default(),
            recovered: None,
        })
    }

    /// The full name of one of this host's sources.
    pub fn source(&self, name: &Name) -> SourceRef {
        self.aliases
            .lock()
            .get(name)
            .cloned()
            .unwrap_or_else(|| SourceRef {
                agent: self.agent.clone(),
                source: name.clone(),
            })
    }

    /// Registers a source. A dry run fails in the same cases, for example if the host lacks the permission.
    pub async fn register(
        &self,
        name: &Name,
        data: &SourceData,
        policy: Option<&Name>,
        dry_run: bool,
    ) -> Result<(Registered, OnChange)> {
        let request = v1::RegisterSourceRequest {
            recovered: self.recovered.clone(),
            name: name.to_string(),
            kind: data.kind.into(),
            roots: data.roots.clone(),
            exclude: data.exclude.clone(),
            continuous: data.is_continuous,
            policy: policy.map(ToString::to_string).unwrap_or_default(),
            dry_run,
            max_replay_mib: data.max_replay_mib,
            system_id: data.system_id,
            is_upgraded: data.is_upgraded,
            on_change: if data.on_change == Some(true) {
                ON_CHANGE_DELAY
            } else {
                ""
            }
            .into(),
        };
        let response =
            across_failover(|| async { self.client.clone().register_source(request.clone()).await }).await?;
        let effect = match (response.created, response.resumed) {
            (true, _) => Registered::Created,
            _ if response.resets_journal => Registered::Upgraded,
            (_, true) => Registered::Resumed,
            _ => Registered::Unchanged,
        };
        let on_change = match (response.adds_on_change, response.has_on_change) {
            (true, _) => OnChange::Added,
            (_, true) => OnChange::On,
            _ => OnChange::Off,
        };
        Ok((effect, on_change))
    }

    /// This host's sources, with the settings in `config`.
    pub async fn host_sources(&self, config: &Config, setups: Setups) -> Result<HostSources> {
        HostSources::request(&self.client, config.clone().into(), self.agent.clone(), setups).await
    }

    /// Withdraws a source, if it exists. The running agent then stops its stream and drops its replication slot.
    /// Returns whether the source is retained for its backups. It is then at risk until its policy is removed.
    pub async fn withdraw(&self, name: &Name, dry_run: bool) -> Result<bool> {
        let request = v1::WithdrawSourceRequest {
            name: name.to_string(),
            dry_run,
        };
        let response =
            across_failover(|| async { self.client.clone().withdraw_source(request.clone()).await }).await?;
        Ok(response.retained)
    }

    /// Lists the data that one plan, or any plan, has restored on this host according to the controllers.
    pub async fn list_recovered(&self, plan: Option<&Name>) -> Result<Vec<v1::RecoveredSource>> {
        let request = v1::ListRecoveredRequest {
            plan: plan.map(ToString::to_string).unwrap_or_default(),
        };
        let response =
            across_failover(|| async { self.client.clone().list_recovered(request.clone()).await }).await?;
        Ok(response.items)
    }

    /// Has the controllers group the sources of a plan's data, and waits for the backups that are missing.
    pub async fn back_up_recovered(&self, plan: &str) -> Result<v1::BackUpRecoveredResponse> {
        let mut request = v1::BackUpRecoveredRequest {
            plan: plan.into(),
            start: true,
        };
        loop {
            let response =
                across_failover(|| async { self.client.clone().back_up_recovered(request.clone()).await })
                    .await?;
            if !response.is_running {
                return Ok(response);
            }
            request.start = false;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Has the running agent check the source, as `holdfastctl check` does, and returns the findings.
    pub async fn check(&self, name: &Name) -> Result<Vec<v1::CheckFinding>> {
        Ok(self
            .run_job(name, "check")
            .await?
            .map(|job| job.findings)
            .unwrap_or_default())
    }

    /// Takes the first backup, or waits for a backup that is running. Returns its job, which has succeeded or is
    /// partial, or `None` if the source already has a current backup.
    pub async fn first_backup(&self, name: &Name) -> Result<Option<v1::Job>> {
        self.run_job(name, "backup").await
    }

    /// Returns the source's state as `status` reports it, once `is_settled` accepts it or after a timeout.
    pub async fn wait_for_state(
        &self,
        name: &Name,
        is_settled: impl Fn(&v1::GetOwnSourceResponse) -> bool,
    ) -> Result<v1::GetOwnSourceResponse> {
        let request = v1::GetOwnSourceRequest {
            name: self.wire_name(name),
        };
        let mut backoff = Backoff::within(STATE_TIMEOUT).at_most(STATE_PAUSE_MAX);
        loop {
            let state =
                across_failover(|| async { self.client.clone().get_own_source(request.clone()).await })
                    .await?;
            if is_settled(&state) || !backoff.pause().await {
                return Ok(state);
            }
        }
    }

    async fn run_job(&self, name: &Name, kind: &str) -> Result<Option<v1::Job>> {
        let request = v1::StartOwnJobRequest {
            name: self.wire_name(name),
            kind: kind.into(),
        };
        let started =
            across_failover(|| async { self.client.clone().start_own_job(request.clone()).await }).await?;
        if started.job.is_empty() {
            return Ok(None);
        }
        let request = v1::WatchJobRequest { job: started.job };
        let mut waiting_since = Instant::now();
        loop {
            let job =
                across_failover(|| async { self.client.clone().get_own_job(request.clone()).await }).await?;
            match job.state.as_str() {
                job_state::SUCCEEDED | job_state::PARTIAL => return Ok(Some(job)),
                job_state::RUNNING => waiting_since = Instant::now(),
                job_state::QUEUED | job_state::OFFERED if waiting_since.elapsed() < START_TIMEOUT => {}
                job_state::QUEUED | job_state::OFFERED => {
                    let text = format!("the {kind} of {} is still queued", self.source(name));
                    let hint = "it starts when the agent is connected and the policy's window is open";
                    return Err(Fault::new(ErrorKind::Unavailable, text).with_hint(hint));
                }
                state => {
                    let reason = if job.error.is_empty() { state } else { &job.error };
                    let text = format!(
                        "the {kind} of {} failed: {}",
                        self.source(name),
                        holdfast_core::escape(reason)
                    );
                    return Err(Fault::new(
                        ErrorKind::from_wire(&job.error_kind).unwrap_or(ErrorKind::Interrupted),
                        text,
                    ));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
