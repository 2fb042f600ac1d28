//! Tests that a user who is limited to one vault learns nothing about another vault from responses, page tokens or
//! errors.

use super::{FOREIGN, OWN, admin, as_user, connect_with, matrix::LIMITED, user_identity};
use holdfast_core::{JobId, SnapshotId, VaultId};
use holdfast_integration::harness::{
    Cluster,
    exit_code::{DENIED, INVALID},
    source_document,
};
use holdfast_net::client::Connection;
use holdfast_proto::v1::{
    self, control_service_client::ControlServiceClient, data_service_client::DataServiceClient,
};
use std::collections::BTreeSet;
use tonic::Code;

/// The objects of one vault that a request can refer to.
struct Target {
    agent: &'static str,
    snapshot: SnapshotId,
    job: JobId,
    vault: VaultId,
}

pub(super) fn other_vaults_are_invisible(cluster: &Cluster) {
    // A shared policy can name a source of another vault.
    let follower = source_document("own/follower", &cluster.dir().join("own-data"), &[]);
    cluster.apply(&format!(
        "kind: Policy\nname: follow\nrun_after: {FOREIGN}\n---\nkind: Policy\nname: foreign-only\n---\n\
         {follower}policy: follow\n"
    ));
    let id_in = |kind: &str, column: &str, value: &str| {
        let rows = admin(cluster, &format!("get {kind} -o json")).ok().rows();
        let row = rows.iter().find(|row| row[column] == value).unwrap();
        row["id"].as_str().unwrap().to_owned()
    };
    let foreign = Target {
        agent: "foreign",
        snapshot: id_in("snapshots", "source", FOREIGN).parse().unwrap(),
        job: id_in("jobs", "source", FOREIGN).parse().unwrap(),
        vault: id_in("vaults", "name", "foreign").parse().unwrap(),
    };
    let absent = Target {
        agent: "absent",
        snapshot: SnapshotId::generate(),
        job: JobId::generate(),
        vault: VaultId::generate(),
    };
    let own_snapshot = cluster.snapshots(OWN)[0].parse().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let identity = user_identity(&cluster.dir().join("own-admin"));
        let connection = connect_with(cluster, cluster.address(), &identity).await;
        // An object of another vault must give the same errors as one that does not exist.
        let errors = refusals(&connection, &foreign, own_snapshot).await;
        assert_eq!(errors, refusals(&connection, &absent, own_snapshot).await);
        let mut checked: BTreeSet<String> = errors.into_iter().map(|(method, ..)| method).collect();
        checked.extend(check_lists(&connection).await);
        for method in LIMITED.split(' ') {
            assert!(
                checked.contains(&method.to_lowercase()),
                "{method} is not checked"
            );
        }
    });

    let status = as_user(cluster, "own-viewer", "status -o json").ok().json();
    for (count, expected) in [("agents", 1), ("agents_connected", 1), ("sources", 2)] {
        assert_eq!(status[count], expected, "{count}: {status}");
    }
    assert_eq!(status["stores"], serde_json::json!([]));
    let _ = as_user(cluster, "own-admin", "audit").expect_code(DENIED);
    let _ = admin(cluster, "user create a --role auditor --vault own --out a").expect_code(INVALID);
    assert!(!cluster.dir().join("a").exists());
}

/// Reads every list, the paged ones one row at a time, and asserts that no response mentions the other vault. Returns
/// the method names in lower case, without underscores.
async fn check_lists(connection: &Connection) -> Vec<String> {
    let mut control = ControlServiceClient::new(connection.clone());
    let mut checked = Vec::new();
    let mut check = |method: &str, response: String| {
        // The word "foreign" in hexadecimal.
        let in_hex = "666f726569676e";
        assert!(
            !response.contains("foreign") && !response.contains(in_hex),
            "{response}"
        );
        checked.push(method.replace('_', ""));
    };
    macro_rules! whole {
        ($($method:ident: $request:ident),+) => {$(
            let response = control.$method(v1::$request::default()).await.unwrap().into_inner();
            check(stringify!($method), format!("{response:?}"));
        )+};
    }
    whole!(
        status: StatusRequest, discover: DiscoverRequest, list_approvals: ListApprovalsRequest, list_members: ListRequest,
        list_policies: ListPoliciesRequest, list_schedule: ListScheduleRequest, list_vaults: ListVaultsRequest
    );
    macro_rules! paged {
        ($($method:ident: $request:ident, $rows:ident = $count:literal);+) => {$(
            let (mut request, mut rows) = (v1::$request::default(), 0);
            request.limit = 1;
            loop {
                let response = control.$method(request.clone()).await.unwrap().into_inner();
                check(stringify!($method), format!("{response:?}"));
                rows += response.$rows.len();
                // A page without rows must have no token, because that token would be the key of a hidden row.
                assert!(response.next.is_empty() || response.$rows.len() == 1);
                request.after = response.next;
                if request.after.is_empty() {
                    break;
                }
            }
            assert!(rows >= $count, "{}: {rows} rows", stringify!($method));
        )+};
    }
    paged!(
        list_agents: ListRequest, agents = 1; list_sources: ListRequest, sources = 2;
        list_jobs: ListRequest, jobs = 1; list_snapshots: ListSnapshotsRequest, snapshots = 1
    );
    checked
}

/// Makes each call that can name `target`, and asserts that it is refused. Returns the method, status code and message
/// of each, with the target's names removed from the message. `own` is a snapshot that the user may access.
async fn refusals(connection: &Connection, target: &Target, own: SnapshotId) -> Vec<(String, Code, String)> {
    let mut control = ControlServiceClient::new(connection.clone());
    let mut data = DataServiceClient::new(connection.clone());
    let mut streams = v1::stream_service_client::StreamServiceClient::new(connection.clone());
    let source_of = |agent: &str| {
        Some(v1::SourceRef {
            agent: agent.into(),
            source: "files".into(),
        })
    };
    let (source, agent) = (|| source_of(target.agent), || target.agent.to_owned());
    let snapshot = || target.snapshot.as_bytes().to_vec().into();
    let job = || target.job.as_bytes().to_vec().into();
    let restore = |snapshot: SnapshotId| {
        Some(v1::RestoreSpec {
            snapshot: snapshot.as_bytes().to_vec().into(),
            target: "/restored".into(),
            ..Default::default()
        })
    };
    let cluster_restore = Some(v1::ClusterRestoreSpec {
        snapshot: snapshot(),
        target: "/restored".into(),
        action: "promote".into(),
        ..Default::default()
    });
    let with_member = Some(v1::PostgresSpec {
        cluster: "main".into(),
        members: vec![agent()],
        ..Default::default()
    });
    let mut errors = Vec::new();
    macro_rules! refused {
        ($($client:ident.$method:ident($request:ident { $($field:ident: $value:expr),+ });)+) => {$(
            #[allow(clippy::needless_update, reason = "some requests have no other fields")]
            let request = v1::$request { $($field: $value,)+ ..Default::default() };
            let status = $client.$method(request).await.err().expect(stringify!($method));
            assert!(matches!(status.code(), Code::NotFound | Code::PermissionDenied), "{status:?}");
            let names = [agent(), target.snapshot.to_string(), target.job.to_string()];
            let message = names.iter().fold(status.message().to_owned(), |text, name| text.replace(name, "_"));
            errors.push((stringify!($method).replace('_', ""), status.code(), message));
        )+};
    }
    refused! {
        control.list_journal(ListJournalRequest { source: source() });
        control.list_schedule(ListScheduleRequest { source: source() });
        control.list_snapshots(ListSnapshotsRequest { source: source() });
        control.list_snapshots(ListSnapshotsRequest { id: snapshot() });
        control.plan_retention(PlanRetentionRequest { source: source() });
        control.preview_retention(PreviewRetentionRequest { assignments: vec![v1::PolicyAssignment { source: source(), policy: "none".into() }] });
        control.plan_restore(PlanRestoreRequest { source: format!("{}/files", agent()) });
        control.find_successor(FindSuccessorRequest { source: format!("{}/files", agent()) });
        control.discover(DiscoverRequest { agent: agent() });
        control.ignore_discovered(IgnoreDiscoveredRequest { agent: agent() });
        control.watch_job(WatchJobRequest { job: job() });
        control.cancel_job(CancelJobRequest { job: job() });
        control.run_backup(RunBackupRequest { source: source() });
        control.run_backup(RunBackupRequest { source: source_of("own"), agent: agent() });
        control.run_check(RunCheckRequest { source: source() });
        control.run_undo(RunUndoRequest { source: source() });
        control.run_restore(RunRestoreRequest { agent: "own".into(), restore: restore(target.snapshot) });
        control.run_restore(RunRestoreRequest { agent: agent(), restore: restore(own) });
        control.run_cluster_restore(RunClusterRestoreRequest { agent: "own".into(), restore: cluster_restore });
        control.run_test_restore(RunTestRestoreRequest { snapshot: snapshot() });
        control.run_test_restore(RunTestRestoreRequest { snapshot: own.as_bytes().to_vec().into(), agent: agent() });
        control.accept_change(AcceptChangeRequest { source: source() });
        control.accept_loss(AcceptLossRequest { source: source() });
        control.accept_loss(AcceptLossRequest { snapshot: snapshot() });
        control.delete_snapshot(DeleteSnapshotRequest { snapshot: snapshot() });
        control.undelete_snapshot(UndeleteSnapshotRequest { snapshot: snapshot() });
        control.hold_snapshot(HoldSnapshotRequest { snapshot: snapshot() });
        control.delete_source(DeleteSourceRequest { r#ref: source() });
        control.put_source(PutSourceRequest { r#ref: source() });
        control.put_source(PutSourceRequest { r#ref: source_of("own"), postgres: with_member });
        control.give_up_tail(GiveUpTailRequest { source: source(), agent: "own".into() });
        control.reset_journal(ResetJournalRequest { source: source() });
        data.get_root(GetRootRequest { snapshot: snapshot() });
        data.fetch(FetchRequest { vault: target.vault.as_bytes().to_vec().into() });
        data.find_journal(FindJournalRequest { source: source() });
        data.browse_journal(BrowseJournalRequest { source: source() });
        streams.read_stream_tail(ReadStreamTailRequest { source: source() });
    }
    errors
}
