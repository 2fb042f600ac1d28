//! The calls behind `holdfastctl cluster`.

use super::{Control, name_of, optional_name_of};
use crate::{
    catalog::{
        Actor, Queries as _,
        access::{AccessQueries as _, UserRole},
        level,
    },
    cluster::{MemberStatus, membership::NewMember},
    error::{Error, Result},
    health::members_full_in,
    storage::gc::TAKEOVER_HINT,
    wire::convert,
};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::v1::{self, verify_stores_response::Body};

impl Control {
    pub(super) fn members(&self) -> Vec<v1::Member> {
        let (members, now) = (self.health.member.statuses(), self.catalog.now());
        // The members are listed even if the history of free space cannot be read.
        let full_in = members_full_in(&self.catalog.view(), &members, now).unwrap_or_default();
        let wire_member = |member: &MemberStatus| {
            let role = match (member.id == self.node.0, member.is_voter) {
                (true, _) => "leader",
                (false, true) if member.is_witness => "witness",
                (false, true) => "follower",
                (false, false) => "learner",
            };
            convert!(member, MemberStatus { id, state, space, .. } => v1::Member {
                address, version, name, site, is_witness, is_async, lag_entries, lag_ms, missing_bytes,
                applied_index, catalog_hash, log_sync_ms, clock_offset_ms, problems;
                node: *id,
                role: role.into(),
                state: state.as_str().into(),
                free_bytes: space.map_or(0, |space| space.free),
                total_bytes: space.map_or(0, |space| space.total),
                full_at: full_in.get(id).map_or(0, |time_left| now.saturating_add(*time_left)),
            })
        };
        members.iter().map(wire_member).collect()
    }

    fn addresses(&self) -> Result<Vec<String>> {
        Ok(self
            .catalog
            .view()
            .meta()?
            .map(|meta| meta.addresses)
            .unwrap_or_default())
    }

    pub(super) async fn list_members(
        &self,
        actor: Actor,
        _: v1::ListRequest,
    ) -> Result<v1::ListMembersResponse> {
        // Confirm the leadership, so that the answer is not stale.
        let view = self.catalog.read().await?;
        let role = view
            .user_of(&actor)?
            .map_or(UserRole::Admin, |user| user.spec.role);
        Ok(v1::ListMembersResponse {
            caller_role: role.as_str().into(),
            accepts_on_behalf_of: true,
            members: if self.scope(&actor)?.is_limited() {
                Vec::new()
            } else {
                self.members()
            },
            addresses: self.addresses()?,
        })
    }

    pub(super) async fn request_member_ca(
        &self,
        _: Actor,
        request: v1::RequestMemberCaRequest,
    ) -> Result<v1::RequestMemberCaResponse> {
        let csr = self.health.member.request_ca_of(&name_of(&request.name)?).await?;
        Ok(v1::RequestMemberCaResponse { csr_der: csr.into() })
    }

    pub(super) async fn install_member_ca(
        &self,
        _: Actor,
        request: v1::InstallMemberCaRequest,
    ) -> Result<v1::InstallMemberCaResponse> {
        self.health
            .member
            .install_ca_of(&name_of(&request.name)?, request.certificate_der.into())
            .await?;
        Ok(v1::InstallMemberCaResponse {})
    }

    pub(super) async fn add_member(
        &self,
        actor: Actor,
        request: v1::AddMemberRequest,
    ) -> Result<v1::AddMemberResponse> {
        if !self.maintenance.unknown_roots().vaults.is_empty() {
            return Err(Error::conflict(format!(
                "the store holds backups of an earlier controller, which new members would not copy; first {TAKEOVER_HINT}"
            )));
        }
        let (this, name) = (self.clone(), name_of(&request.name)?);
        let site = optional_name_of(&request.site)?;
        // Run in a separate task, so that a client that disconnects cannot leave a half-formed cluster.
        let added = tokio::spawn(async move {
            this.health
                .member
                .add(
                    &this.catalog,
                    actor,
                    NewMember {
                        name,
                        site,
                        is_witness: request.is_witness,
                        is_async: request.is_async,
                    },
                    &request.leader_address,
                )
                .await?;
            this.fleet.addresses_changed(&this.addresses()?);
            Ok(v1::AddMemberResponse {})
        });
        added.await.map_err(|error| Error::Internal(error.to_string()))?
    }

    pub(super) async fn remove_member(
        &self,
        actor: Actor,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse> {
        let name = name_of(&request.name)?;
        let details = serde_json::json!({"allow_fewer_copies": request.allow_fewer_copies});
        self.authorize(&actor, "member.remove", name.as_str(), details)
            .await?;
        self.health
            .member
            .remove(&self.catalog, actor, name, request.allow_fewer_copies)
            .await?;
        self.fleet.addresses_changed(&self.addresses()?);
        Ok(v1::RemoveMemberResponse {})
    }

    pub(super) async fn set_member_addresses(
        &self,
        actor: Actor,
        request: v1::SetMemberAddressesRequest,
    ) -> Result<v1::SetMemberAddressesResponse> {
        self.health
            .member
            .set_addresses(&self.catalog, actor, request.members)
            .await?;
        self.fleet.addresses_changed(&self.addresses()?);
        Ok(v1::SetMemberAddressesResponse {})
    }

    pub(super) async fn transfer_leader(
        &self,
        actor: Actor,
        request: v1::TransferLeaderRequest,
    ) -> Result<v1::TransferLeaderResponse> {
        let name = optional_name_of(&request.name)?;
        let name = self
            .health
            .member
            .transfer_leader(&self.catalog, actor, name)
            .await?;
        Ok(v1::TransferLeaderResponse {
            name: name.to_string(),
        })
    }

    pub(super) async fn upgrade_cluster(
        &self,
        actor: Actor,
        _: v1::UpgradeClusterRequest,
    ) -> Result<v1::UpgradeClusterResponse> {
        let previous = self.health.member.upgrade(&self.catalog, actor).await?;
        Ok(v1::UpgradeClusterResponse {
            previous_level: previous.into(),
            level: level::in_force(&self.catalog.read().await?)?.into(),
        })
    }

    /// Verifies this member's stores, and adds the other members' results before the summary.
    pub(super) fn verify_all_members(
        &self,
        read_data: bool,
    ) -> BoxStream<'static, Result<v1::VerifyStoresResponse>> {
        let this = self.clone();
        let repaired_before = self.health.member.repaired();
        let bodies = self.maintenance.verify(read_data).and_then(move |message| {
            let this = this.clone();
            async move {
                let bodies = match message.body {
                    Some(Body::Summary(mut summary)) => {
                        summary.healed += this.health.member.repaired() - repaired_before;
                        this.verify_followers(read_data, summary).await
                    }
                    other => other.into_iter().collect(),
                };
                Ok(stream::iter(bodies).map(|body| Ok(v1::VerifyStoresResponse { body: Some(body) })))
            }
        });
        bodies.try_flatten().boxed()
    }

    async fn verify_followers(&self, read_data: bool, mut summary: v1::VerifySummary) -> Vec<Body> {
        let mut bodies = Vec::new();
        for (name, outcome) in self.health.member.verify_others(read_data).await {
            let object = format!("controller {name}");
            summary.healed += outcome.as_ref().map_or(0, |scan| scan.repaired);
            let problem = match outcome {
                Ok(scan) if scan.lost == 0 => {
                    summary.notes.push(format!("{object}: store checked"));
                    continue;
                }
                Ok(scan) => format!(
                    "{} objects are missing or corrupt, and no member has an intact copy",
                    scan.lost
                ),
                Err(error) => format!("its store could not be checked: {error}"),
            };
            bodies.push(Body::Finding(v1::Finding {
                object,
                is_unverified: true,
                problem,
                snapshots: Vec::new(),
            }));
        }
        summary.findings += bodies.len() as u64;
        bodies.push(Body::Summary(summary));
        bodies
    }
}
