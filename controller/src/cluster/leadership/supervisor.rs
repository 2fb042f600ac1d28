//! Decides when this member starts a tenure (a period as the active member, which serves clients), ends it, or hands
//! leadership over.

use super::tenure::{self, Services};
use crate::{
    catalog::{Actor, Command, model::RosterChange},
    cluster::{
        member::{ACTIVATION_FAILED, LocalMember},
        watch::TICK,
    },
    error::{Error, Result},
};
use holdfast_net::{
    Role,
    metrics::Metrics,
    server::{Acceptor, Timing},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Frequent pings let clients notice a silent member. Interrupted requests are retried at the next leader.
const MEMBER_TIMING: Timing = Timing {
    ping_interval: holdfast_net::client::MEMBER_PING_INTERVAL,
    shutdown_grace: Duration::from_millis(500),
};
/// Timeout of each phase of a handover: replicating the log, and the election.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(4);
/// After a failed activation, other members are preferred for this long.
const ACTIVATION_BACKOFF: Duration = Duration::from_secs(10);

pub(crate) struct Supervisor {
    pub member: Arc<LocalMember>,
    pub acceptor: Acceptor,
    pub services: Services,
    pub metrics: Metrics,
    pub stop: CancellationToken,
}

impl Supervisor {
    /// Runs until the process stops.
    pub(crate) async fn run(&self) -> Result<()> {
        let member = &self.member;
        if !member.is_clustered() {
            // A single controller needs no activation, and serves as tenure 0.
            self.serve(0).await?;
        }
        let mut failed_at: Option<Instant> = None;
        while !self.stop.is_cancelled() {
            check_not_retired(member)?;
            if failed_at
                .take_if(|at| at.elapsed() > ACTIVATION_BACKOFF)
                .is_some()
            {
                member.set_problem(ACTIVATION_FAILED, None::<Error>);
            }
            let successor = self.wanted_successor();
            member.state.lock().transfer_to = None;
            if member.leads() && member.confirmed_index().is_some() {
                if let Some(successor) = successor {
                    hand_over(member, successor).await;
                } else if let Some(tenure) = self.activate().await
                    && let Err(error) = self.serve(tenure).await
                    // Losing the leadership while starting is not a fault of this member.
                    && member.leads()
                {
                    member.set_problem(ACTIVATION_FAILED, Some(error));
                    failed_at = Some(Instant::now());
                }
            }
            sleep(TICK).await;
        }
        Ok(())
    }

    /// The member that should lead instead of this one.
    fn wanted_successor(&self) -> Option<u64> {
        let chosen = self.member.state.lock().transfer_to;
        let member = &self.member;
        if chosen.is_some()
            || (member.can_serve() && !member.is_too_full_to_lead() && !member.is_cut_off_from_bucket())
        {
            chosen
        } else {
            self.member.successors().first().copied()
        }
    }

    /// Makes this member the active one by committing an `Activate` entry. Returns the index of that entry, which
    /// identifies the new tenure, or `None` if this member cannot become active now.
    ///
    /// The entry is also a barrier: all earlier entries are applied, and no older proposal can follow it.
    async fn activate(&self) -> Option<u64> {
        let member = &self.member;
        if !member.copy.state.lock().is_verified || !member.can_serve() {
            return None;
        }
        member.catalog.discard_elapsed();
        let command = Command::Roster(RosterChange::Activate { id: member.id() });
        let proposed = timeout(
            HANDOVER_TIMEOUT,
            member.catalog.propose_indexed(Actor::System, None, command),
        )
        .await
        .ok()?;
        proposed
            .inspect_err(|error| tracing::info!(%error, "cannot become the active member"))
            .ok()
            .map(|(index, _)| index)
    }

    /// Serves clients until the process stops, leadership is lost, or another member should lead.
    async fn serve(&self, tenure: u64) -> Result<()> {
        let member = &self.member;
        let tenure_end = async {
            member.wait_until_clustered().await;
            let server = self.acceptor.handle();
            if server.set_timing(MEMBER_TIMING) {
                // Long-lived connections from before the cluster was formed reconnect with the new timing.
                server.cut(|identity| identity.role == Role::Agent);
            }
            let term = member.leader_term();
            let is_current = || {
                member.leader_term() == term && member.roster().is_none_or(|roster| roster.tenure <= tenure)
            };
            while member.is_confirmed_leader() && is_current() && self.wanted_successor().is_none() {
                sleep(TICK).await;
            }
            // The end of the tenure forgets the bucket's failure, so the successor is chosen now.
            if member.is_cut_off_from_bucket() {
                let successor = self.wanted_successor();
                member.state.lock().transfer_to = successor;
            }
            tracing::info!(tenure, "stepping down as the active member");
        };
        let tenure_end = async { self.stop.run_until_cancelled(tenure_end).await.unwrap_or(()) };
        let served = tenure::run(member, tenure, &self.acceptor, &self.services, tenure_end).await;
        member.reset_metrics(&self.metrics);
        served
    }
}

/// Hands leadership over to `successor`. The leader stops its heartbeats and names the successor, which campaigns
/// once the lease expires.
pub(crate) async fn hand_over(member: &LocalMember, successor: u64) {
    let raft = member.catalog.raft();
    tracing::info!(node = successor, "handing leadership over");
    let wait = raft.wait(Some(HANDOVER_TIMEOUT));
    let replicated = wait.metrics(
        |metrics| {
            metrics.replication.as_ref().is_none_or(|all| {
                all.get(&successor).copied().flatten().map(|id| id.index) == metrics.last_log_index
            })
        },
        "the successor's log",
    );
    let mut outcome = replicated.await;
    if outcome.is_ok() {
        raft.runtime_config().heartbeat(false);
        member.state.lock().successor = Some(successor);
        outcome = wait
            .metrics(
                |metrics| metrics.current_leader.is_some_and(|id| id != member.id()),
                "another leader",
            )
            .await;
        member.state.lock().successor = None;
        raft.runtime_config().heartbeat(true);
    }
    if outcome.is_err() {
        tracing::warn!(node = successor, "the handover timed out");
    }
}

/// Fails, with instructions for the operator, if this controller is no longer a member.
pub(crate) fn check_not_retired(member: &LocalMember) -> Result<()> {
    if !member.peers.is_retired(member.peers.fingerprint()) {
        return Ok(());
    }
    if member.is_superseded() && member.is_witness() {
        return Err(Error::denied(format!(
            "witness {} is no longer a member, because a failover was forced. Disable this service, or move its identity and \
             data directories away and join again with a new token",
            member.name
        )));
    }
    if member.is_superseded() {
        return Err(Error::denied(format!(
            "controller {0} is no longer a member, because a failover was forced to another one. Disable this service and \
             keep its store, which may hold the only copy of recent backups. Import it with: holdfastctl site failback \
             --import {0}=STORE --kit FILE",
            member.name
        )));
    }
    Err(Error::denied(format!(
        "controller {} is no longer a member: it was removed, or its disk was rolled back. Disable this service, or move its \
         identity, data and store directories away and join again with a new token",
        member.name
    )))
}
