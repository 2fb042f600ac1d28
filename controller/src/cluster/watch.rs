//! The loops in which every member observes its peers, its leadership and its disks, and starts elections.
//!
//! The *active* member is the leader while it serves clients. Members poll each other for a *report* of their state.

use super::{
    leadership::{
        candidacy::may_campaign,
        election::{self, TURN},
    },
    member::{Leadership, LocalMember, STORE_FAILED},
    network::peers::{POLL_INTERVAL, SILENCE_MAX, STALL_TIMEOUT},
};
use crate::{
    blocking::blocking,
    catalog::{Queries as _, model::Peer},
    error::{Error, Result},
};
use futures::future::join_all;
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_net::retry::jittered;
use holdfast_policy::StoreDocument;
use holdfast_store::MARKER;
use openraft::{ReadPolicy, async_runtime::WatchReceiver as _};
use std::{path::Path, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// Interval of the loops that only read memory.
pub(super) const TICK: Duration = Duration::from_millis(50);
/// How often the store is tested with a write.
const STORE_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How often the local prerequisites of secondary stores are checked.
const SETUP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the member's cached state and its member file up to date with the catalog.
pub(super) async fn follow_catalog(member: Arc<LocalMember>) {
    loop {
        let this = Arc::clone(&member);
        member.set_problem(
            "cannot record the member list",
            blocking(move || this.refresh()).await.err(),
        );
        sleep(TICK * 2).await;
    }
}

/// Polls all other members, and starts again whenever the list of members changes.
pub(super) async fn poll_peers(member: Arc<LocalMember>) {
    loop {
        let peers = member.peers.others();
        let changed = async {
            while member.peers.others() == peers {
                sleep(TICK).await;
            }
        };
        tokio::select! {
            () = changed => {}
            _ = join_all(peers.iter().map(|peer| poll_peer(&member, peer))), if !peers.is_empty() => {}
        }
    }
}

/// Polls one member, logs changes of its reachability, and compares its catalog hash with this member's.
async fn poll_peer(member: &LocalMember, peer: &Peer) {
    let mut was_unreachable = false;
    loop {
        let polled = member.peers.poll(peer).await;
        // Log only changes of reachability. A controller without a roster logs none, because the members refuse it
        // until it is added.
        if polled.is_err() != was_unreachable && member.roster().is_some() {
            was_unreachable = !was_unreachable;
            match polled {
                Ok(()) => tracing::info!(address = peer.address, "a member is reachable again"),
                Err(error) => tracing::warn!(address = peer.address, %error, "a member is unreachable"),
            }
        }
        if let Some(report) = member.peers.last_report(peer.id) {
            let mut state = member.state.lock();
            // `applied` is this member's index and catalog hash. Hashes are comparable only at the same index.
            if report.applied_index == state.applied.0 && report.applied_index > 0 {
                if report.catalog_hash == state.applied.1 {
                    state.diverged.remove(&peer.id)
                } else {
                    state.diverged.insert(peer.id)
                };
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Confirms this member's quorum with linearizable reads, because openraft does not step down when it loses the quorum.
pub(super) async fn confirm_leadership(member: Arc<LocalMember>) {
    loop {
        let Some(term) = member.leader_term() else {
            sleep(TICK).await;
            continue;
        };
        // Do not read during a handover, because that would renew the leader's lease, which has to expire.
        let is_handing_over = member.state.lock().successor.is_some();
        if is_handing_over {
            sleep(TICK).await;
            continue;
        }
        let elected = Leadership {
            term,
            confirmed_at: Instant::now(),
            confirmed_index: None,
        };
        // In a new term, the election itself counts as the first confirmation.
        {
            let mut state = member.state.lock();
            state.leadership = state
                .leadership
                .filter(|known| known.term == term)
                .or(Some(elected));
        }
        if let Ok(Ok(read)) = timeout(
            STALL_TIMEOUT,
            member.catalog.raft().ensure_linearizable(ReadPolicy::ReadIndex),
        )
        .await
        {
            member.state.lock().leadership = Some(Leadership {
                confirmed_index: Some(read.index()),
                ..elected
            });
        }
        sleep(POLL_INTERVAL * 2).await;
    }
}

/// Tracks the leader to which clients are relayed, and campaigns when it is this member's turn.
pub(super) async fn follow_leader(member: Arc<LocalMember>) {
    // When this member became eligible to campaign; `None` while it is not.
    let mut eligible_since: Option<Instant> = None;
    let mut last_vote = None;
    // The earliest time for a campaign. Give an existing leader time to answer first.
    let mut not_before = Instant::now() + SILENCE_MAX;
    loop {
        sleep(TICK).await;
        // Publish the leader's address, and record how long there has been no active member or the catalog has lagged.
        let leader = member.peers.leader();
        let address = leader
            .as_ref()
            .and_then(|(id, _)| member.peers.get(*id).ok())
            .map(|peer| peer.address);
        member
            .leader_address
            .send_if_modified(|known| std::mem::replace(known, address.clone()) != address);
        {
            let is_served = member.is_active() || leader.as_ref().is_some_and(|(_, report)| report.is_active);
            let mut state = member.state.lock();
            state.inactive_since = condition_start(state.inactive_since, !is_served);
            let is_behind = leader
                .as_ref()
                .is_some_and(|(_, report)| report.confirmed_index > Some(state.applied.0));
            state.behind_since = condition_start(state.behind_since, is_behind);
        }
        // A changed vote means that another member may be winning an election, which the reports do not show yet. Wait
        // one turn.
        let vote = member.catalog.raft().server_metrics().borrow_watched().vote;
        if last_vote.replace(vote) != Some(vote) {
            not_before = not_before.max(Instant::now() + TURN);
        }
        // Without a leader, each eligible member campaigns after a delay that depends on its rank.
        let mut delay = None;
        if leader.is_none() && member.leader_term().is_none() {
            let mut reports = member.peers.reachable();
            reports.insert(member.id(), Arc::new(member.report()));
            if may_campaign(member.id(), &member.voter_sets(), &reports) {
                delay = election::campaign_delay(member.id(), &member.voter_sets(), &reports);
            }
        }
        eligible_since = condition_start(eligible_since, delay.is_some());
        if eligible_since
            .zip(delay)
            .is_some_and(|(since, delay)| not_before.max(since + delay) <= Instant::now())
        {
            tracing::info!("no leader; starting an election");
            if member.catalog.raft().trigger().elect(false).await.is_err() {
                return;
            }
            not_before = Instant::now() + jittered(TURN * 2);
        }
    }
}

/// Returns since when a condition has held without interruption, given the previous result; `None` if it does not hold.
fn condition_start(previous: Option<Instant>, holds_now: bool) -> Option<Instant> {
    holds_now.then(|| previous.unwrap_or_else(Instant::now))
}

/// Tests the store periodically. A member whose store is unmounted, read-only or hung must not serve. A member with a
/// full store can still restore and collect garbage.
pub(super) async fn probe_store(member: Arc<LocalMember>) {
    loop {
        let probe = async {
            member.measure_store().await?;
            member.copy.store.begin_upload().await?.abort().await;
            Ok::<_, Error>(())
        };
        let outcome = member.await_probe(STORE_FAILED, probe).await;
        member.set_problem(
            STORE_FAILED,
            outcome.err().filter(|error| error.kind() != ErrorKind::NoSpace),
        );
        sleep(STORE_PROBE_INTERVAL).await;
    }
}

/// Reports missing mounts and credentials files that this member would need after a failover.
pub(super) async fn check_secondary_stores(member: Arc<LocalMember>) {
    loop {
        let (view, is_active) = (member.catalog.view(), member.is_active());
        let checked = blocking(move || {
            let stores = view.replicas()?;
            // The active member uses the stores, so it notices such problems anyway.
            if is_active {
                return Ok(());
            }
            stores.iter().try_for_each(|store| check_store(&store.document))
        });
        member.set_problem(
            "it could not use a secondary store after a failover",
            checked.await.err(),
        );
        sleep(SETUP_CHECK_INTERVAL).await;
    }
}

/// Checks that a secondary store's credentials file, or else the marker file in its directory, can be opened.
fn check_store(document: &str) -> Result<()> {
    let store: StoreDocument =
        serde_json::from_str(document).map_err(|error| Error::Config(error.to_string()))?;
    // `settings_keys` reports a member that cannot decrypt stored credentials.
    if store.has_stored_credentials() {
        return Ok(());
    }
    let needed = match store.credentials {
        Some(file) => file.into(),
        // A removable store may be absent.
        None if store.removable => return Ok(()),
        None => Path::new(&store.location).join(MARKER),
    };
    std::fs::File::open(&needed)
        .map(drop)
        .map_err(|error| Error::io("open", &needed, error))
}
