//! Calls every RPC in the descriptors with every kind of identity, and compares the outcome with the documented roles.

use super::{connect_with, create_user, user_identity};
use holdfast_integration::harness::{Cluster, entries};
use holdfast_net::{client::Connection, pki::TlsIdentity};
use holdfast_proto::{FILE_DESCRIPTOR_SET, codec::RoomyCodec};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::{Code, Request, Status, client::Grpc};

/// This and the following constants list, separated by spaces, the methods that a role or kind of access adds.
const VIEWER: &str = "Status ListSites ListAgents ListApprovals ListJobs ListJournal ListMembers ListPolicies ListSchedule \
    Discover FindSuccessor PlanRestore ListSnapshots ListSources ListTasks ListVaults PlanRetention WatchJob \
    GetDrillReport ListDrillReports GetRecoveryRun ListRecoveryPlans ListRecoveryRuns GetPrimaryStore GetStoreUsage PreviewRetention";
const GROUP_VIEWER: &str = "ListGroupRuns ListGroups";
const AUDITOR: &str = "GetPeriodReport ListAudit ListReusableTokens ListUsers SearchAudit";
const OPERATOR: &str = "CancelJob CheckRecovery RunBackup RunCheck RunClusterRestore RunRestore RunTestRestore RunUndo VerifyStores \
    StartDrill StartRecoveryRun ControlRecoveryRun";
const DATA_READS: &str = "BrowseJournal Fetch FindJournal GetRoot ReportLocalRestore";
const KIT_ADMIN: &str = "BeginRenewal DistributeKeys FinishRenewal PutVault RotateKey TakeOver";
/// The `ControlService` methods that a user who is limited to some vaults may call. `tenants` checks each of them.
pub(super) const LIMITED: &str = "Status ListAgents ListApprovals ListJobs ListJournal ListMembers ListPolicies \
    Discover FindSuccessor PlanRestore PreviewRetention IgnoreDiscovered \
    ListSchedule ListSnapshots ListSources ListVaults PlanRetention WatchJob CancelJob RunBackup RunCheck \
    RunClusterRestore RunRestore RunTestRestore RunUndo AcceptChange DeleteSnapshot DeleteSource GiveUpTail HoldSnapshot \
    AcceptLoss PutSource ResetJournal UndeleteSnapshot";

/// Whether the documented roles allow this call.
fn is_allowed(role: &str, is_limited: bool, service: &str, method: &str) -> bool {
    let within = |list: &str| list.split(' ').any(|name| name == method);
    match (service, role) {
        ("AgentService", _) => method == "Join" || role == "agent",
        ("RegistrationService", "agent") => true,
        ("DataService", "agent") => true,
        ("DataService", "kit-admin" | "admin" | "operator") => within(DATA_READS),
        ("StreamService", "agent") => true,
        ("StreamService", "kit-admin" | "admin" | "operator") => method == "ReadStreamTail",
        ("FailoverService", "kit-admin") => true,
        ("FailoverService", "admin") => !is_limited && method == "ListFormerMembers",
        ("ControlService", _) if is_limited && !within(LIMITED) => false,
        ("ControlService", "operator" | "auditor" | "viewer") if within(GROUP_VIEWER) => true,
        ("ControlService", "operator") if method == "RunGroup" => true,
        ("ControlService", "kit-admin") => true,
        ("ControlService", "admin") => !within(KIT_ADMIN),
        ("ControlService", "operator") => within(VIEWER) || within(OPERATOR),
        ("ControlService", "auditor") => within(VIEWER) || within(AUDITOR),
        ("ControlService", "viewer") => within(VIEWER),
        _ => false,
    }
}

/// Sends one empty message, which is valid for every kind of RPC. Returns the error, if any.
async fn call(connection: &Connection, path: &str) -> Option<Status> {
    let mut grpc = Grpc::new(connection.clone());
    grpc.ready().await.unwrap();
    let (request, codec) = (
        Request::new(tokio_stream::once(())),
        RoomyCodec::<(), ()>::default(),
    );
    grpc.streaming(request, path.parse().unwrap(), codec).await.err()
}

/// Returns each kind of identity as its role, whether it is limited to one vault, and its TLS credentials.
fn identities(cluster: &Cluster) -> Vec<(&'static str, bool, TlsIdentity)> {
    let in_dir = |dir: &std::path::Path| {
        let mut found = entries(dir)
            .into_iter()
            .filter_map(|path| TlsIdentity::load(&path).ok());
        found
            .next()
            .unwrap_or_else(|| panic!("no identity in {}", dir.display()))
    };
    let mut all = vec![
        ("kit-admin", false, in_dir(&cluster.config_dir())),
        (
            "agent",
            false,
            in_dir(&cluster.agent("own").state_dir.join("identity")),
        ),
        (
            "controller",
            false,
            in_dir(&cluster.controller_dir().join("identity")),
        ),
    ];
    for role in ["admin", "operator", "viewer", "auditor"] {
        let name = format!("all-{role}");
        create_user(cluster, &name, &format!("--role {role}"));
        all.push((role, false, user_identity(&cluster.dir().join(name))));
    }
    for role in ["admin", "operator", "viewer"] {
        let name = format!("own-{role}");
        create_user(cluster, &name, &format!("--role {role} --vault own"));
        all.push((role, true, user_identity(&cluster.dir().join(name))));
    }
    all
}

pub(super) fn every_rpc_has_a_rule_for_every_role(cluster: &Cluster) {
    let descriptors = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
    let mut rpcs = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            rpcs.extend(
                service
                    .method
                    .iter()
                    .map(|method| (file.package(), service.name(), method.name())),
            );
        }
    }
    assert!(rpcs.len() > 70, "{rpcs:?}");
    let identities = identities(cluster);
    let mut mismatches = Vec::new();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for (role, is_limited, identity) in &identities {
            let connection = connect_with(cluster, cluster.address(), identity).await;
            for (package, service, method) in &rpcs {
                let status = call(&connection, &format!("/{package}.{service}/{method}")).await;
                let code = status.as_ref().map(Status::code);
                // Only a refusal by role counts. A permitted call may still fail because its request is empty.
                let is_refused = code == Some(Code::PermissionDenied)
                    && status
                        .as_ref()
                        .is_some_and(|status| status.message().contains("not permitted to"));
                if let Some(refusal) = status.as_ref().filter(|_| is_refused) {
                    assert!(!refusal.message().contains(*method), "{refusal:?}");
                }
                if code == Some(Code::Unimplemented) {
                    mismatches.push(format!("{service}/{method} has no rule"));
                } else if is_refused == is_allowed(role, *is_limited, service, method) {
                    mismatches.push(format!(
                        "{role} (limited: {is_limited}), {service}/{method}: {status:?}"
                    ));
                }
            }
            let unknown = call(&connection, "/holdfast.v1.ControlService/Unknown")
                .await
                .unwrap();
            assert_eq!(unknown.message(), "this controller does not support the call");
        }
    });
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}
