//! Membership changes on the active member.
//!
//! The roster (the catalog's list of members) is the desired state. Raft's membership is aligned with it, so a change
//! that a failover interrupts is completed by the next leader. An *applicant* is a controller that has joined with a
//! token, but has not been added yet.

pub(super) mod addresses;
pub(super) mod credentials;
pub(super) mod directory;
pub mod join;
pub(super) mod settings_keys;
mod upgrade;
pub(super) mod witness;

use super::{
    leadership::skew,
    member::LocalMember,
    network::{
        peers::{POLL_INTERVAL, STALL_TIMEOUT},
        protocol::{CaGrant, Report, Request},
    },
};
use crate::{
    blocking::blocking,
    catalog::{
        Actor, Command, Queries as _,
        apply::check_removal,
        model::{CLUSTER_LEVEL, Peer, Roster, RosterChange},
    },
    error::{Error, Result, from_net_error},
    policies::local_zone,
    raft::{Catalog, node::clear_log},
};
use directory::PEER_KEY_FILE;
use holdfast_core::{Clock as _, ErrorKind, HasKind as _, Name, SystemClock};
use holdfast_net::address::with_port;
use openraft::{BasicNode, ChangeMembers, async_runtime::WatchReceiver as _};
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};
use tokio::time::{sleep, timeout};

/// A controller that has joined and is to become a member.
pub(crate) struct NewMember {
    pub name: Name,
    pub site: Option<Name>,
    pub is_witness: bool,
    pub is_async: bool,
}

impl LocalMember {
    /// Returns the members that a joining controller must trust.
    pub(crate) async fn introduce(self: &Arc<Self>, applicant: &Name) -> Result<Vec<Peer>> {
        if self.is_clustered() {
            return Ok(self.peers.directory().peers);
        }
        if *applicant == self.name {
            return Err(Error::conflict(format!(
                "{applicant} is the name of the first controller; create a token for another name"
            )));
        }
        let _guard = self.reconfiguring.lock().await;
        let this = Arc::clone(self);
        blocking(move || {
            this.peers
                .key
                .save(&this.config.identity_dir.join(PEER_KEY_FILE))
                .map_err(from_net_error)
        })
        .await?;
        Ok(vec![self.as_peer(self.config.address())?])
    }

    /// Describes this controller as a peer, with its configured address, or `fallback` if that is a wildcard.
    fn as_peer(&self, fallback: &str) -> Result<Peer> {
        let mut address = with_port(self.config.address()).map_err(from_net_error)?;
        if address
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().is_unspecified())
        {
            address = with_port(fallback).map_err(from_net_error)?;
        }
        Ok(Peer {
            id: self.id(),
            address,
            key: self.peers.fingerprint().clone(),
        })
    }

    /// Sends a request to a member or an applicant.
    pub(super) async fn call_member<T: DeserializeOwned>(&self, name: &Name, request: Request) -> Result<T> {
        let view = self.catalog.view();
        let member = view
            .roster()?
            .and_then(|roster| Some(roster.named(name)?.peer.clone()));
        let Some(peer) = member.or(view.applicants()?.named(name).cloned()) else {
            return Err(Error::not_found(format!(
                "controller {name} has not joined; run `holdfastctl token create {name} --role controller`, then `holdfast-controller join` on its host"
            )));
        };
        let reply = self.peers.call(&peer, &request).await;
        reply.map_err(|error| Error::conflict(match &request {
            Request::ReachLeader(address) => format!("controller {name} cannot connect to the leader at {address}: {error}"),
            Request::PrepareCa if error.kind() == ErrorKind::Conflict => format!("controller {name}: {error}"),
            Request::InstallCa(_) => format!("controller {name} did not accept its CA: {error}"),
            _ => format!("controller {name} does not answer at {}; check that it is running and reachable from {}: {error}", peer.address, self.name),
        }))
    }

    /// Fetches the certificate request for another controller's next issuing CA.
    pub(crate) async fn request_ca_of(&self, name: &Name) -> Result<Vec<u8>> {
        self.call_member(name, Request::PrepareCa)
            .await
            .map(ByteBuf::into_vec)
    }

    /// Sends another controller its signed issuing CA, with the root certificate and the cluster seed.
    pub(crate) async fn install_ca_of(&self, name: &Name, certificate: Vec<u8>) -> Result<()> {
        let own = self.credentials.get()?.current();
        let grant = CaGrant {
            certificate: certificate.into(),
            root: own.root().to_vec().into(),
            seed: own.seed.to_toml().map_err(from_net_error)?,
        };
        self.call_member(name, Request::InstallCa(grant)).await
    }

    /// Adds an applicant as a learner (a member without a vote). The first addition forms the cluster.
    pub(crate) async fn add(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        member: NewMember,
        leader_address: &str,
    ) -> Result<()> {
        let NewMember {
            name,
            site,
            is_witness,
            is_async,
        } = member;
        let _guard = self.reconfiguring.lock().await;
        let roster = catalog.read().await?.roster()?;
        if let Some(existing) = roster.as_ref().and_then(|roster| roster.named(&name)) {
            return match site.filter(|site| *site != existing.site) {
                None => Ok(()),
                Some(site) => Err(Error::conflict(format!(
                    "controller {name} is already a member at site {}; to move it, run: holdfastctl site assign {name} {site}",
                    existing.site
                ))),
            };
        }
        let own_site = self.site()?;
        let site = site.unwrap_or_else(|| own_site.clone());
        self.check_site_is_free(&site)?;

        // Check the applicant's version, clock, role and CA.
        let level = roster.as_ref().map_or(CLUSTER_LEVEL, |roster| roster.level);
        let report: Report = self.call_member(&name, Request::Report).await?;
        if report.level < level {
            return Err(Error::conflict(format!(
                "controller {name} runs version {}, which is too old for this cluster",
                report.version
            )));
        }
        if let Some(difference) = report
            .wall
            .and_then(|wall| skew::difference(wall, SystemClock.wall()))
        {
            return Err(Error::conflict(format!(
                "the clock of controller {name} is {difference} that of {}; correct it (timedatectl set-ntp true), restart the controller and add it again",
                self.name
            )));
        }
        if report.is_witness != is_witness {
            return Err(Error::conflict(if is_witness {
                format!("controller {name} did not join as a witness; add it with --kit instead of --witness")
            } else {
                format!("controller {name} joined as a witness; add it with --witness")
            }));
        }
        if report.ca_expires_at == 0 && !is_witness {
            return Err(Error::conflict(format!(
                "controller {name} has no issuing CA yet"
            )));
        }

        // Check that the applicant can connect to this member.
        let own_peer = self
            .peers
            .get(self.id())
            .or_else(|_| self.as_peer(leader_address))?;
        let is_loopback = |peer: &Peer| {
            peer.address
                .parse::<SocketAddr>()
                .is_ok_and(|address| address.ip().is_loopback())
        };
        if is_loopback(&own_peer)
            && catalog
                .view()
                .applicants()?
                .named(&name)
                .is_some_and(|peer| !is_loopback(peer))
        {
            return Err(Error::conflict(format!(
                "other hosts cannot reach {} at {}; correct `listen` or `advertise` in its controller.toml, or use --leader-address",
                self.name, own_peer.address
            )));
        }
        self.check_reachable_from(catalog, &actor, &name, &own_peer, leader_address)
            .await?;

        // Raise the applicant to the cluster's level, form the cluster if necessary, and add the applicant.
        self.call_member::<()>(&name, Request::RaiseLevel(level)).await?;
        if roster.is_none() {
            self.raise_level(level).await?;
            let form = RosterChange::Form {
                name: self.name.clone(),
                founder: own_peer,
                site: own_site,
                level,
                time_zone: local_zone(),
            };
            self.change(catalog, actor.clone(), form).await?;
        }
        self.change(
            catalog,
            actor,
            RosterChange::Add {
                name,
                site,
                is_witness,
                is_async,
            },
        )
        .await
    }

    /// Checks that an applicant can reach this member at its recorded address.
    ///
    /// After a forced failover, that address is often outdated. If this is the only member, the applicant therefore
    /// also tries the configured address (or `fallback`, for a wildcard). If that works, it replaces the address in the
    /// roster.
    async fn check_reachable_from(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: &Actor,
        applicant: &Name,
        own_peer: &Peer,
        fallback: &str,
    ) -> Result<()> {
        let reached = self
            .call_member::<()>(applicant, Request::ReachLeader(own_peer.address.clone()))
            .await;
        let roster = catalog.view().roster()?;
        if reached.is_ok() || roster.is_none_or(|roster| roster.members.len() > 1) {
            return reached;
        }
        let address = self.as_peer(fallback)?.address;
        self.call_member::<()>(applicant, Request::ReachLeader(address.clone()))
            .await?;
        let members = vec![(self.name.clone(), address)];
        self.change(catalog, actor.clone(), RosterChange::SetAddresses { members })
            .await
    }

    /// Removes a member, unless too few of the remaining voters are reachable for a quorum.
    pub(crate) async fn remove(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        name: Name,
        allow_fewer_copies: bool,
    ) -> Result<()> {
        let _guard = self.reconfiguring.lock().await;
        let mut roster = current_roster(catalog).await?;
        let id = check_removal(&roster, &name, allow_fewer_copies)?.id;
        roster.members.retain(|member| member.peer.id != id);
        let reachable = self.peers.reachable();
        if roster
            .voters()
            .iter()
            .filter(|id| **id == self.id() || reachable.contains_key(id))
            .count()
            < roster.quorum()
        {
            return Err(Error::conflict(format!(
                "without {name}, too few members are reachable for a quorum; remove the unreachable ones first"
            )));
        }
        // Change Raft's membership first, because that may need the vote of the member that is leaving.
        self.align_membership(&roster).await?;
        self.change(
            catalog,
            actor,
            RosterChange::Remove {
                name,
                allow_fewer_copies,
            },
        )
        .await
    }

    /// Starts a handover, and returns the name of the next leader.
    pub(crate) async fn transfer_leader(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        name: Option<Name>,
    ) -> Result<Name> {
        let (roster, ready) = (current_roster(catalog).await?, self.successors());
        let target = match &name {
            Some(name) if *name == self.name => return Ok(name.clone()),
            Some(name) => roster
                .named(name)
                .ok_or_else(|| Error::not_found(format!("there is no member {name}")))?,
            None => ready
                .first()
                .and_then(|id| roster.member(*id))
                .ok_or_else(|| Error::conflict("no other voter is reachable and in sync"))?,
        };
        if !ready.contains(&target.peer.id) {
            return Err(Error::conflict(format!(
                "{} is not a reachable, in-sync voter; see `holdfastctl cluster members`",
                target.name
            )));
        }
        self.change(
            catalog,
            actor,
            RosterChange::TransferLeader {
                name: target.name.clone(),
            },
        )
        .await?;
        self.state.lock().transfer_to = Some(target.peer.id);
        Ok(target.name.clone())
    }

    /// Proposes a roster change, and refreshes the cached state.
    pub(super) async fn change(
        self: &Arc<Self>,
        catalog: &Catalog,
        actor: Actor,
        change: RosterChange,
    ) -> Result<()> {
        catalog.propose(actor, None, Command::Roster(change)).await?;
        let this = Arc::clone(self);
        blocking(move || this.refresh()).await
    }

    /// Makes Raft's membership match a roster.
    async fn align_membership(&self, roster: &Roster) -> Result<()> {
        let raft = self.catalog.raft();
        let metrics = raft.metrics().borrow_watched().clone();
        let current = metrics.membership_config.membership();
        let peers = roster.members.iter().map(|member| &member.peer);
        let added: BTreeMap<_, _> = peers
            .filter(|peer| current.get_node(&peer.id).is_none())
            .map(|peer| (peer.id, BasicNode::new(&peer.address)))
            .collect();
        let removed: BTreeSet<_> = current
            .nodes()
            .map(|(id, _)| *id)
            .filter(|id| roster.member(*id).is_none())
            .collect();
        // Entries from before the cluster was formed may have been applied by earlier releases. Purge them, so that a
        // new member receives a snapshot instead of replaying them.
        if !added.is_empty()
            && metrics
                .purged
                .is_none_or(|purged| purged.index < roster.formed_at)
        {
            clear_log(raft, roster.formed_at)
                .await
                .map_err(|error| Error::Unavailable(error.to_string()))?;
        }
        let changes = [
            (!added.is_empty()).then_some(ChangeMembers::AddNodes(added)),
            (*current.get_joint_config() != [roster.voters()])
                .then(|| ChangeMembers::ReplaceAllVoters(roster.voters())),
            (!removed.is_empty()).then_some(ChangeMembers::RemoveNodes(removed)),
        ];
        for change in changes.into_iter().flatten() {
            // `true` keeps a former voter as a learner until `RemoveNodes` removes it.
            timeout(STALL_TIMEOUT, raft.change_membership(change, true))
                .await
                .map_err(|_| Error::refused(ErrorKind::NoQuorum, "the membership change timed out"))?
                .map_err(|error| Error::Unavailable(error.to_string()))?;
        }
        Ok(())
    }
}

/// Promotes learners that are in sync, and completes membership changes. Runs for the whole tenure.
pub(super) async fn keep_aligned(member: Arc<LocalMember>, catalog: Catalog) {
    member.wait_until_clustered().await;
    loop {
        let step = async {
            let _guard = member.reconfiguring.lock().await;
            let Some(roster) = catalog.view().roster()? else {
                return Ok(());
            };
            member.align_membership(&roster).await?;
            let reachable = member.peers.reachable();
            let ids = roster.promotable(|id| {
                // A witness has no store to bring in sync, but it must have applied the current roster.
                let has_log =
                    |report: &Arc<Report>| !report.is_witness || report.applied_index >= roster.changed_at;
                let has_keys =
                    |report: &Arc<Report>| report.is_witness || member.shares_settings_keys(report);
                reachable
                    .get(&id)
                    .is_some_and(|report| has_log(report) && has_keys(report))
            });
            if ids.is_empty() {
                Ok(())
            } else {
                member
                    .change(&catalog, Actor::System, RosterChange::Promote { ids })
                    .await
            }
        };
        if let Err(error) = step.await {
            tracing::warn!(%error, "cannot change the cluster membership; will retry");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Records in the roster what the followers report about their stores. Runs for the whole tenure.
///
/// A member's `missed` is the last log index whose data it did not receive, and its `filled` is the index up to which
/// its store is complete. It is in sync once `filled` has reached `missed`.
pub(super) async fn record_reports(member: Arc<LocalMember>, catalog: Catalog) {
    member.wait_until_clustered().await;
    loop {
        for (id, report) in member.peers.reachable() {
            let Some(recorded) = member.roster().and_then(|roster| roster.member(id).cloned()) else {
                continue;
            };
            let (event, change) = if member.peers.reverted.lock().contains(&id) && !recorded.is_failed {
                // Propose only while there is a quorum, which the read confirms. Without one, the entry would commit
                // later and expel the member after its log has been refilled.
                if catalog.read().await.is_err() {
                    continue;
                }
                (
                    "a member's disk was rolled back; it must be replaced",
                    RosterChange::Fail { id },
                )
            } else if recorded.is_in_sync() && report.copy.missing > 0 {
                ("a member is missing data", RosterChange::Missed { id })
            } else if !recorded.is_async
                && recorded.filled < recorded.missed
                && report.copy.filled >= recorded.missed
            {
                (
                    "a member has caught up",
                    RosterChange::Filled {
                        id,
                        index: report.copy.filled,
                    },
                )
            } else {
                continue;
            };
            match member.change(&catalog, Actor::System, change).await {
                Ok(()) => tracing::info!(member = %recorded.name, "{event}"),
                Err(error) => {
                    tracing::warn!(member = %recorded.name, %error, "cannot record a member's state; will retry")
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn current_roster(catalog: &Catalog) -> Result<Roster> {
    catalog
        .read()
        .await?
        .roster()?
        .ok_or_else(|| Error::conflict("this cluster has only one controller"))
}
