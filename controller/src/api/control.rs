//! `ControlService`: the API for operators and automation.

mod addresses;
mod approvals;
mod audit;
mod channels;
mod discovery;
mod drills;
mod groups;
mod jobs;
mod journals;
mod lists;
mod losses;
mod member_sites;
mod members;
mod policies;
mod primary_store;
mod recovery;
mod registration;
mod renewal;
mod reusable_tokens;
mod rotation;
mod settings;
mod source_members;
mod sources;
mod status;
mod stores;
mod succession;
mod takeover;
mod undo;
mod usage;
mod users;
mod vaults;

#[cfg(test)]
pub(crate) use lists::snapshot_with_findings;

use super::authorise::{Right, require};
use crate::{
    catalog::{
        Actor, Command, Queries as _, Reply,
        model::{SnapshotState, TokenRole},
    },
    data::spools,
    duty::Board,
    error::{Error, Result},
    fleet::Fleet,
    health::Health,
    raft::Catalog,
    retention::retired,
    scope::{Scope, actor_of},
    secrets::ChannelSource,
    startup::certificate::Certificates,
    storage::maintenance::Maintenance,
    wire::{id, invalid, source_ref},
};
use futures::{StreamExt as _, stream::BoxStream};
use holdfast_core::{Name, NameError, RequestId, SnapshotId, SourceRef, VaultId, limits};
use holdfast_net::{server::PeerIdentity, status::to_status};
use holdfast_proto::v1::{self, control_service_server::ControlService};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// The `ControlService` implementation, shared by all connections.
#[derive(Clone)]
pub struct Control {
    pub(super) catalog: Catalog,
    pub(super) fleet: Arc<dyn Fleet>,
    pub(super) maintenance: Arc<dyn Maintenance>,
    /// This controller's Raft node ID and its address.
    pub(super) node: (u64, String),
    pub(super) certificates: Arc<Certificates>,
    /// The status of the leader's duties.
    pub(super) board: Board,
    pub(super) health: Health,
    pub(super) channels: ChannelSource,
    reservations: Arc<source_members::Reservations>,
}

impl Control {
    /// Creates the service. `node` is this node's ID and address.
    pub fn new(health: Health, channels: impl Into<ChannelSource>, node: (u64, String)) -> Self {
        Self {
            catalog: health.catalog.clone(),
            fleet: Arc::clone(&health.fleet),
            maintenance: Arc::clone(&health.maintenance),
            node,
            certificates: Arc::clone(&health.certificates),
            board: health.board.clone(),
            health,
            channels: channels.into(),
            reservations: Arc::default(),
        }
    }

    /// The vaults that the caller may see.
    fn scope(&self, actor: &Actor) -> Result<Scope> {
        Scope::of(&self.catalog.view(), actor)
    }

    /// Parses the source that a request names, and checks that the caller may see it.
    fn source_for(&self, actor: &Actor, source: Option<&v1::SourceRef>) -> Result<SourceRef> {
        let source = source_ref(source)?;
        self.scope(actor)?.check_source(&source)?;
        Ok(source)
    }

    /// Parses an agent name, and checks that the caller may see the agent.
    fn agent_for(&self, actor: &Actor, name: &str) -> Result<Name> {
        let agent = name_of(name)?;
        self.scope(actor)?.check_agent(&agent)?;
        Ok(agent)
    }

    /// Parses a snapshot ID, and checks that the caller may see the snapshot.
    fn snapshot_for(&self, actor: &Actor, snapshot: &[u8]) -> Result<SnapshotId> {
        let snapshot = id(snapshot)?;
        self.scope(actor)?.check_snapshot(snapshot)?;
        Ok(snapshot)
    }

    /// Proposes a command for a client. `request_id` is the optional ID that makes a retry idempotent.
    async fn propose(&self, actor: Actor, request_id: &[u8], command: Command) -> Result<Reply> {
        let request_id = request_id_of(request_id)?;
        self.catalog.propose(actor, request_id, command).await
    }

    async fn put_vault(&self, actor: Actor, request: v1::PutVaultRequest) -> Result<v1::PutVaultResponse> {
        let v1::PutVaultRequest {
            request_id,
            vault,
            name,
            key_object,
        } = request;
        if key_object.is_empty() || key_object.len() > limits::KEY_OBJECT_MAX {
            return Err(invalid("the key object is empty or too long"));
        }
        let (vault, name) = (id(&vault)?, name_of(&name)?);
        vaults::check(&self.catalog.read().await?, vault, &name, &key_object)?;
        self.maintenance.check_vault_name(vault, &name).await?;
        self.maintenance.keep_key_object(vault, &key_object).await?;
        let command = Command::PutVault {
            vault,
            name,
            key_object: key_object.into(),
        };
        self.propose(actor, &request_id, command).await?;
        Ok(v1::PutVaultResponse {})
    }

    async fn create_token(
        &self,
        actor: Actor,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse> {
        let v1::CreateTokenRequest {
            request_id,
            role,
            name,
            vault,
            join_auth_hash,
            wrapped_vault,
            ttl_ms,
            replace,
        } = request;
        let role = match role.as_str() {
            "agent" => TokenRole::Agent,
            "controller" => TokenRole::Controller,
            other => {
                return Err(invalid(format!(
                    "{other:?} is not a valid role: use agent or controller"
                )));
            }
        };
        let vault: Option<VaultId> = if vault.is_empty() { None } else { Some(id(&vault)?) };
        let max_ttl_ms = limits::TOKEN_TTL_MAX.as_millis();
        if ttl_ms == 0 || u128::from(ttl_ms) > max_ttl_ms {
            return Err(invalid(format!(
                "the maximum token lifetime is {} hours",
                limits::TOKEN_TTL_MAX.as_secs() / 3600
            )));
        }
        self.store_rotated_keys(vault).await?;
        let command = Command::CreateToken {
            auth_hash: join_auth_hash[..]
                .try_into()
                .map_err(|_| invalid("join_auth_hash must be 32 bytes"))?,
            role,
            name: name_of(&name)?,
            vault,
            wrapped_vault: wrapped_vault.into(),
            ttl_ms,
            replace,
        };
        match self.propose(actor, &request_id, command).await? {
            Reply::Token { expires_at } => Ok(v1::CreateTokenResponse { expires_at }),
            other => Err(unexpected(&other)),
        }
    }

    async fn delete_agent(
        &self,
        actor: Actor,
        request: v1::DeleteAgentRequest,
    ) -> Result<v1::DeleteAgentResponse> {
        let v1::DeleteAgentRequest {
            request_id,
            name,
            keep_until,
            keep_forever,
        } = request;
        let (agent, view) = (name_of(&name)?, self.catalog.read().await?);
        let is_explicit = keep_forever || keep_until > 0;
        // 0 keeps the snapshots forever. `kept_for` returns the default retention period, or `None` if no retention
        // rule would delete any of the agent's snapshots.
        let keep_until = match retired::kept_for(&view, &agent)? {
            None => 0,
            Some(_) if keep_forever => 0,
            Some(_) if keep_until > 0 => keep_until,
            Some(retention_ms) => self.catalog.now().saturating_add(retention_ms),
        };
        let command = Command::DeleteAgent {
            agent,
            keep_until,
            is_chosen: is_explicit,
        };
        self.propose(actor, &request_id, command).await?;
        Ok(v1::DeleteAgentResponse {
            kept_until: keep_until,
        })
    }

    async fn delete_snapshot(
        &self,
        actor: Actor,
        request: v1::DeleteSnapshotRequest,
    ) -> Result<v1::DeleteSnapshotResponse> {
        let undo_ms = limits::UNDO_PERIOD_MS;
        let command = Command::DeleteSnapshot {
            snapshot: self.snapshot_for(&actor, &request.snapshot)?,
            undo_ms,
        };
        match self.propose(actor, &request.request_id, command).await? {
            Reply::Deleted { undo_until } => Ok(v1::DeleteSnapshotResponse { undo_until }),
            other => Err(unexpected(&other)),
        }
    }

    async fn undelete_snapshot(
        &self,
        actor: Actor,
        request: v1::UndeleteSnapshotRequest,
    ) -> Result<v1::UndeleteSnapshotResponse> {
        let command = Command::UndeleteSnapshot {
            snapshot: self.snapshot_for(&actor, &request.snapshot)?,
        };
        self.propose(actor, &request.request_id, command).await?;
        Ok(v1::UndeleteSnapshotResponse {})
    }

    /// Abandons the WAL that remains in an agent's lost spool. "Tail" here means a spool record, not a stream tail.
    async fn give_up_tail(
        &self,
        actor: Actor,
        request: v1::GiveUpTailRequest,
    ) -> Result<v1::GiveUpTailResponse> {
        let source = self.source_for(&actor, request.source.as_ref())?;
        let agent = self.agent_for(&actor, &request.agent)?;
        let view = self.catalog.read().await?;
        let spool_marks = spools::lost_spool_marks(&view, &*self.fleet, &source, &agent).await?;
        let command = Command::GiveUpTails {
            source,
            agent,
            marks: spool_marks,
        };
        self.propose(actor, &request.request_id, command).await?;
        Ok(v1::GiveUpTailResponse {})
    }

    /// Returns a snapshot that the caller may see and that is not deleted.
    async fn visible_snapshot(
        &self,
        actor: &Actor,
        snapshot: SnapshotId,
    ) -> Result<crate::catalog::model::Snapshot> {
        self.scope(actor)?.check_snapshot(snapshot)?;
        let found = self.catalog.read().await?.snapshot(snapshot)?;
        match found {
            Some(found) if found.state == SnapshotState::Visible => Ok(found),
            Some(_) => Err(Error::not_found(format!(
                "snapshot {snapshot} is deleted; undelete it with `holdfastctl snapshot undelete {snapshot}`"
            ))),
            None => Err(Error::not_found(format!("there is no snapshot {snapshot}"))),
        }
    }
}

/// Returns the calling administrator or user. The server has already checked the call against `rules`.
fn admin<T>(request: &Request<T>) -> Result<Actor, Status> {
    let identity = PeerIdentity::of(request)?;
    require(&identity, Right::Operate).map_err(to_status)?;
    Ok(actor_of(&identity))
}

/// Parses the client's optional request ID. Automation that does not need idempotent retries may omit it.
pub(super) fn request_id_of(bytes: &[u8]) -> Result<Option<RequestId>> {
    if bytes.is_empty() {
        Ok(None)
    } else {
        id(bytes).map(Some)
    }
}

fn name_of(text: &str) -> Result<Name> {
    text.parse().map_err(|error: NameError| invalid(error))
}

/// Parses a name that a request may leave empty.
fn optional_name_of(text: &str) -> Result<Option<Name>> {
    (!text.is_empty()).then(|| name_of(text)).transpose()
}

/// Builds the error for a catalog reply of the wrong type. The text is truncated, because a reply may hold a large
/// record.
fn unexpected(reply: &Reply) -> Error {
    Error::Internal(
        format!("unexpected reply from the catalog: {reply:?}")
            .chars()
            .take(200)
            .collect(),
    )
}

/// Implements `ControlService`. Each listed call is forwarded, with the calling actor, to the `Control` method of the
/// same name. The macro generates the whole `impl`, because `async_trait` does not expand macros inside it.
macro_rules! control_service {
    ($($method:ident: $request:ident -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl ControlService for Control {
            type WatchJobStream = BoxStream<'static, Result<v1::WatchJobResponse, Status>>;
            type VerifyStoresStream = BoxStream<'static, Result<v1::VerifyStoresResponse, Status>>;

            $(async fn $method(
                &self,
                request: Request<v1::$request>,
            ) -> Result<Response<v1::$response>, Status> {
                let actor = admin(&request)?;
                let answer = Self::$method(self, actor, request.into_inner()).await;
                answer.map(Response::new).map_err(|error| to_status(error))
            })*

            async fn finish_renewal(
                &self,
                request: Request<v1::FinishRenewalRequest>,
            ) -> Result<Response<v1::FinishRenewalResponse>, Status> {
                admin(&request)?;
                let caller = PeerIdentity::of(&request)?;
                let answer = self.renew_admin(&caller, request.into_inner()).await;
                answer.map(Response::new).map_err(|error| to_status(error))
            }

            async fn take_over(
                &self,
                request: Request<tonic::Streaming<v1::TakeOverRequest>>,
            ) -> Result<Response<v1::TakeOverResponse>, Status> {
                let actor = admin(&request)?;
                let answer = Self::take_over(self, actor, request.into_inner()).await;
                answer.map(Response::new).map_err(|error| to_status(error))
            }

            async fn watch_job(
                &self,
                request: Request<v1::WatchJobRequest>,
            ) -> Result<Response<Self::WatchJobStream>, Status> {
                let actor = admin(&request)?;
                let stream = self.watch(&actor, &request.into_inner()).await.map_err(|error| to_status(error))?;
                Ok(Response::new(stream.map(|item| item.map_err(|error| to_status(error))).boxed()))
            }

            async fn verify_stores(
                &self,
                request: Request<v1::VerifyStoresRequest>,
            ) -> Result<Response<Self::VerifyStoresStream>, Status> {
                admin(&request)?;
                let stream = self.verify_all_members(request.into_inner().read_data);
                Ok(Response::new(stream.map(|item| item.map_err(|error| to_status(error))).boxed()))
            }
        }
    };
}

control_service! {
    status: StatusRequest -> StatusResponse;
    discover: DiscoverRequest -> DiscoverResponse;
    ignore_discovered: IgnoreDiscoveredRequest -> IgnoreDiscoveredResponse;
    put_vault: PutVaultRequest -> PutVaultResponse;
    list_vaults: ListVaultsRequest -> ListVaultsResponse;
    rotate_key: RotateKeyRequest -> RotateKeyResponse;
    distribute_keys: DistributeKeysRequest -> DistributeKeysResponse;
    create_token: CreateTokenRequest -> CreateTokenResponse;
    create_reusable_token: CreateReusableTokenRequest -> CreateTokenResponse;
    assign_token_vaults: AssignTokenVaultsRequest -> AssignTokenVaultsResponse;
    list_reusable_tokens: ListReusableTokensRequest -> ListReusableTokensResponse;
    revoke_reusable_token: RevokeReusableTokenRequest -> RevokeReusableTokenResponse;
    allow_protect: AllowProtectRequest -> AllowProtectResponse;
    change_source_member: ChangeSourceMemberRequest -> ChangeSourceMemberResponse;
    put_source: PutSourceRequest -> PutSourceResponse;
    put_store: PutStoreRequest -> PutStoreResponse;
    delete_store: DeleteStoreRequest -> DeleteStoreResponse;
    prune_store: PruneStoreRequest -> PruneStoreResponse;
    claim_store: ClaimStoreRequest -> ClaimStoreResponse;
    migrate_store: MigrateStoreRequest -> MigrateStoreResponse;
    get_primary_store: GetPrimaryStoreRequest -> GetPrimaryStoreResponse;
    get_store_usage: GetStoreUsageRequest -> GetStoreUsageResponse;
    protect_snapshot: ProtectSnapshotRequest -> ProtectSnapshotResponse;
    put_address: PutAddressRequest -> PutAddressResponse;
    delete_agent: DeleteAgentRequest -> DeleteAgentResponse;
    delete_source: DeleteSourceRequest -> DeleteSourceResponse;
    list_agents: ListRequest -> ListAgentsResponse;
    list_sources: ListRequest -> ListSourcesResponse;
    list_snapshots: ListSnapshotsRequest -> ListSnapshotsResponse;
    list_jobs: ListRequest -> ListJobsResponse;
    list_journal: ListJournalRequest -> ListJournalResponse;
    reset_journal: ResetJournalRequest -> ResetJournalResponse;
    give_up_tail: GiveUpTailRequest -> GiveUpTailResponse;
    list_audit: ListRequest -> ListAuditResponse;
    search_audit: SearchAuditRequest -> ListAuditResponse;
    get_period_report: GetPeriodReportRequest -> GetPeriodReportResponse;
    create_user: CreateUserRequest -> CreateUserResponse;
    list_users: ListUsersRequest -> ListUsersResponse;
    revoke_user: RevokeUserRequest -> RevokeUserResponse;
    list_approvals: ListApprovalsRequest -> ListApprovalsResponse;
    decide_approval: DecideApprovalRequest -> DecideApprovalResponse;
    set_approval_rule: SetApprovalRuleRequest -> SetApprovalRuleResponse;
    list_members: ListRequest -> ListMembersResponse;
    request_member_ca: RequestMemberCaRequest -> RequestMemberCaResponse;
    install_member_ca: InstallMemberCaRequest -> InstallMemberCaResponse;
    add_member: AddMemberRequest -> AddMemberResponse;
    remove_member: RemoveMemberRequest -> RemoveMemberResponse;
    set_member_addresses: SetMemberAddressesRequest -> SetMemberAddressesResponse;
    transfer_leader: TransferLeaderRequest -> TransferLeaderResponse;
    upgrade_cluster: UpgradeClusterRequest -> UpgradeClusterResponse;
    list_sites: ListSitesRequest -> ListSitesResponse;
    configure_sites: ConfigureSitesRequest -> ConfigureSitesResponse;
    fail_over_site: FailOverSiteRequest -> FailOverSiteResponse;
    run_backup: RunBackupRequest -> RunBackupResponse;
    run_undo: RunUndoRequest -> RunUndoResponse;
    run_restore: RunRestoreRequest -> RunRestoreResponse;
    run_cluster_restore: RunClusterRestoreRequest -> RunClusterRestoreResponse;
    run_check: RunCheckRequest -> RunCheckResponse;
    run_test_restore: RunTestRestoreRequest -> RunTestRestoreResponse;
    cancel_job: CancelJobRequest -> CancelJobResponse;
    delete_snapshot: DeleteSnapshotRequest -> DeleteSnapshotResponse;
    undelete_snapshot: UndeleteSnapshotRequest -> UndeleteSnapshotResponse;
    hold_snapshot: HoldSnapshotRequest -> HoldSnapshotResponse;
    put_policy: PutPolicyRequest -> PutPolicyResponse;
    delete_policy: DeletePolicyRequest -> DeletePolicyResponse;
    list_policies: ListPoliciesRequest -> ListPoliciesResponse;
    put_group: PutGroupRequest -> PutGroupResponse;
    delete_group: DeleteGroupRequest -> DeleteGroupResponse;
    list_groups: ListGroupsRequest -> ListGroupsResponse;
    run_group: RunGroupRequest -> RunGroupResponse;
    list_group_runs: ListGroupRunsRequest -> ListGroupRunsResponse;
    list_schedule: ListScheduleRequest -> ListScheduleResponse;
    plan_retention: PlanRetentionRequest -> PlanRetentionResponse;
    preview_retention: PreviewRetentionRequest -> PreviewRetentionResponse;
    accept_change: AcceptChangeRequest -> AcceptChangeResponse;
    accept_loss: AcceptLossRequest -> AcceptLossResponse;
    resume_retention: ResumeRetentionRequest -> ResumeRetentionResponse;
    put_recovery_plan: PutRecoveryPlanRequest -> PutRecoveryPlanResponse;
    delete_recovery_plan: DeleteRecoveryPlanRequest -> DeleteRecoveryPlanResponse;
    list_recovery_plans: ListRecoveryPlansRequest -> ListRecoveryPlansResponse;
    plan_restore: PlanRestoreRequest -> PlanRestoreResponse;
    find_successor: FindSuccessorRequest -> FindSuccessorResponse;
    start_recovery_run: StartRecoveryRunRequest -> StartRecoveryRunResponse;
    control_recovery_run: ControlRecoveryRunRequest -> ControlRecoveryRunResponse;
    get_recovery_run: GetRecoveryRunRequest -> GetRecoveryRunResponse;
    list_recovery_runs: ListRecoveryRunsRequest -> ListRecoveryRunsResponse;
    test_channels: TestChannelsRequest -> TestChannelsResponse;
    put_channel: PutChannelRequest -> PutChannelResponse;
    delete_channel: DeleteChannelRequest -> DeleteChannelResponse;
    list_channels: ListChannelsRequest -> ListChannelsResponse;
    check_settings: CheckSettingsRequest -> CheckSettingsResponse;
    start_drill: StartDrillRequest -> StartDrillResponse;
    list_drill_reports: ListDrillReportsRequest -> ListDrillReportsResponse;
    get_drill_report: GetDrillReportRequest -> GetDrillReportResponse;
    list_tasks: ListTasksRequest -> ListTasksResponse;
    check_recovery: CheckRecoveryRequest -> CheckRecoveryResponse;
    gc: GcRequest -> GcResponse;
    begin_renewal: BeginRenewalRequest -> BeginRenewalResponse;
}

impl Control {
    async fn gc(&self, actor: Actor, request: v1::GcRequest) -> Result<v1::GcResponse> {
        let request_id = request_id_of(&request.request_id)?;
        if !request.dry_run && (request.ignore_undo_period || request.discard_unknown) {
            let details = serde_json::json!({
                "ignore_undo_period": request.ignore_undo_period,
                "discard_unknown": request.discard_unknown,
            });
            self.authorize(&actor, "gc.run", "", details).await?;
        }
        self.maintenance.gc(actor, request_id, &request).await
    }
}
