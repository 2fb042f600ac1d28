//! Invariant 7: an agent cannot delete data or read another vault. The test calls the controller's RPCs with an agent's
//! own key and certificate.

use holdfast_integration::{
    harness::Options,
    scenario::{AGENT, SOURCE, Scenario},
    seed,
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect, connect_join},
    pem,
    pki::{Fingerprint, TlsIdentity},
};
use holdfast_proto::v1::{
    self, control_service_client::ControlServiceClient, data_service_client::DataServiceClient,
};
use std::{fs, path::Path};
use tonic::Code;

/// Loads the agent's identity and root certificates from its files, as a thief could.
fn steal_identity(state_dir: &Path) -> (TlsIdentity, Vec<Vec<u8>>) {
    let mut identity = None;
    let mut certificates = Vec::new();
    for entry in fs::read_dir(state_dir.join("identity")).unwrap() {
        let path = entry.unwrap().path();
        if let Ok(found) = TlsIdentity::load(&path) {
            identity = Some(found);
        } else if let Ok(text) = fs::read_to_string(&path) {
            certificates.extend(
                pem::certificates(&text)
                    .unwrap_or_default()
                    .iter()
                    .map(|c| c.to_vec()),
            );
        }
    }
    (
        identity.expect("the agent's chain and key in its identity directory"),
        certificates,
    )
}

/// Connects with the first of the root certificates that works.
async fn connect_as(address: &str, identity: &TlsIdentity, root_certificates: &[Vec<u8>]) -> Connection {
    for root in root_certificates {
        let Ok(tls) = ClientTls::new(identity, &root.clone().into()) else {
            continue;
        };
        if let Ok(connection) = connect(&[address.to_string()], &tls, &ConnectOptions::default()).await {
            return connection;
        }
    }
    panic!("the agent's own certificate does not connect");
}

/// Calls each named method with an empty request, and collects those that were not refused.
macro_rules! not_refused {
    ($client:expr, $codes:expr, $($method:ident: $request:ident),+ $(,)?) => {{
        let mut through: Vec<String> = Vec::new();
        $(
            match $client.$method(v1::$request::default()).await {
                Err(status) if $codes.contains(&status.code()) => {}
                Err(status) => through.push(format!("{}: {:?} {}", stringify!($method), status.code(), status.message())),
                Ok(_) => through.push(format!("{}: answered", stringify!($method))),
            }
        )+
        through
    }};
}

/// Calls the operator RPCs, and describes each one that did not fail with one of `codes`.
async fn unrefused_operator_calls(connection: Connection, codes: &[Code]) -> Vec<String> {
    let mut client = ControlServiceClient::new(connection);
    not_refused!(
        client,
        codes,
        status: StatusRequest,
        put_vault: PutVaultRequest,
        list_vaults: ListVaultsRequest,
        rotate_key: RotateKeyRequest,
        distribute_keys: DistributeKeysRequest,
        create_token: CreateTokenRequest,
        put_source: PutSourceRequest,
        put_address: PutAddressRequest,
        delete_agent: DeleteAgentRequest,
        delete_source: DeleteSourceRequest,
        list_agents: ListRequest,
        list_sources: ListRequest,
        list_snapshots: ListSnapshotsRequest,
        list_jobs: ListRequest,
        list_audit: ListRequest,
        search_audit: SearchAuditRequest,
        get_period_report: GetPeriodReportRequest,
        list_members: ListRequest,
        request_member_ca: RequestMemberCaRequest,
        install_member_ca: InstallMemberCaRequest,
        add_member: AddMemberRequest,
        remove_member: RemoveMemberRequest,
        set_member_addresses: SetMemberAddressesRequest,
        transfer_leader: TransferLeaderRequest,
        upgrade_cluster: UpgradeClusterRequest,
        list_sites: ListSitesRequest,
        configure_sites: ConfigureSitesRequest,
        fail_over_site: FailOverSiteRequest,
        run_backup: RunBackupRequest,
        run_undo: RunUndoRequest,
        run_restore: RunRestoreRequest,
        watch_job: WatchJobRequest,
        cancel_job: CancelJobRequest,
        delete_snapshot: DeleteSnapshotRequest,
        reset_journal: ResetJournalRequest,
        undelete_snapshot: UndeleteSnapshotRequest,
        gc: GcRequest,
        put_store: PutStoreRequest,
        delete_store: DeleteStoreRequest,
        prune_store: PruneStoreRequest,
        claim_store: ClaimStoreRequest,
        migrate_store: MigrateStoreRequest,
        get_primary_store: GetPrimaryStoreRequest,
        resume_retention: ResumeRetentionRequest,
        protect_snapshot: ProtectSnapshotRequest,
        check_recovery: CheckRecoveryRequest,
        verify_stores: VerifyStoresRequest,
    )
}

#[test]
fn agent_key_cannot_delete_data_or_read_another_vault() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("powerless"), 60);
    let id = scenario.backup();
    let foreign_snapshot = back_up_another_host(&mut scenario);
    let foreign_vault = separate_vault_of_other_host(&scenario);

    let (identity, root_certificates) = steal_identity(&scenario.cluster.agent(AGENT).state_dir);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let address = scenario.cluster.address().to_string();
        let connection = connect_as(&address, &identity, &root_certificates).await;
        operator_calls_are_refused(&connection).await;
        another_vault_is_inaccessible(&connection, &foreign_snapshot, &foreign_vault).await;
        anonymous_calls_are_refused(&address, &identity, &root_certificates).await;
    });
    assert!(
        scenario
            .cluster
            .snapshots("db1/files")
            .contains(&foreign_snapshot)
    );
    scenario.assert_restores(&id);
    replace_host(&mut scenario);
    runtime.block_on(replaced_certificate_is_refused(
        &scenario,
        &identity,
        &root_certificates,
    ));
}

fn back_up_another_host(scenario: &mut Scenario) -> String {
    let other_root = scenario.cluster.dir().join("other-source");
    fs::create_dir(&other_root).unwrap();
    fs::write(other_root.join("secret"), b"of another host").unwrap();
    scenario.cluster.add_agent("db1", &[&other_root]);
    scenario.cluster.apply_source("db1/files", &other_root);
    let _ = scenario.cluster.backup("db1/files").ok();
    scenario.cluster.snapshots("db1/files").remove(0)
}

/// Asserts that the two agents have different vaults, and returns that of `db1`.
fn separate_vault_of_other_host(scenario: &Scenario) -> String {
    let agent_rows = scenario.cluster.ctl(["get", "agents", "-o", "json"]).ok().rows();
    let vault_of = |name: &str| {
        let row = agent_rows
            .iter()
            .find(|row| row["name"] == name)
            .expect("an agent");
        row["vault"].as_str().expect("its vault").to_string()
    };
    assert_ne!(
        vault_of(AGENT),
        vault_of("db1"),
        "two agents share a vault by default"
    );
    vault_of("db1")
}

async fn operator_calls_are_refused(connection: &Connection) {
    let not_rejected = unrefused_operator_calls(connection.clone(), &[Code::PermissionDenied]).await;
    assert!(
        not_rejected.is_empty(),
        "an agent was not refused:\n{}",
        not_rejected.join("\n")
    );
}

async fn another_vault_is_inaccessible(connection: &Connection, foreign_snapshot: &str, foreign_vault: &str) {
    let mut data = DataServiceClient::new(connection.clone());
    let snapshot: holdfast_core::SnapshotId = foreign_snapshot.parse().unwrap();
    let root = data
        .get_root(v1::GetRootRequest {
            snapshot: snapshot.as_bytes().to_vec().into(),
            ..v1::GetRootRequest::default()
        })
        .await;
    let status = root.expect_err("the root of another vault was returned");
    assert!(
        matches!(status.code(), Code::PermissionDenied | Code::NotFound),
        "{status:?}"
    );

    let vault: holdfast_core::VaultId = foreign_vault.parse().unwrap();
    let request = v1::FetchRequest {
        vault: vault.as_bytes().to_vec().into(),
        ids: vec![7; 32].into(),
        ..v1::FetchRequest::default()
    };
    let fetched = match data.fetch(request).await {
        Err(status) => Err(status),
        Ok(stream) => stream.into_inner().message().await,
    };
    let status = fetched.expect_err("another vault was read");
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");

    let source = v1::SourceRef {
        agent: "db1".into(),
        source: "files".into(),
    };
    let opened = data
        .open_session(v1::OpenSessionRequest {
            source: Some(source),
            job: vec![1; 16].into(),
            attempt: 1,
            system_id: 0,
        })
        .await;
    let status = opened.expect_err("a session of another agent's source was opened");
    assert!(
        matches!(status.code(), Code::PermissionDenied | Code::NotFound),
        "{status:?}"
    );
}

/// A client without a certificate can only join as a new agent.
async fn anonymous_calls_are_refused(address: &str, identity: &TlsIdentity, root_certificates: &[Vec<u8>]) {
    let address = address.to_owned();
    let mut has_connected = false;
    for root in root_certificates {
        let fingerprint = Fingerprint::of(&root.clone().into());
        let cluster = identity.identity().cluster;
        let joined = connect_join(
            std::slice::from_ref(&address),
            fingerprint,
            cluster,
            &ConnectOptions::default(),
        )
        .await;
        if let Ok((anonymous, _)) = joined {
            has_connected = true;
            let refusals = [Code::PermissionDenied, Code::Unauthenticated];
            let not_rejected = unrefused_operator_calls(anonymous, &refusals).await;
            assert!(
                not_rejected.is_empty(),
                "without a certificate:\n{}",
                not_rejected.join("\n")
            );
        }
    }
    assert!(has_connected, "no connection without a certificate was tested");
}

/// After a host is replaced, its old certificate is refused. The agent's name and source remain.
fn replace_host(scenario: &mut Scenario) {
    let token = scenario.cluster.dir().join("again.token");
    let _ = scenario
        .cluster
        .ctl([
            "token",
            "create",
            AGENT,
            "--replace",
            "--out",
            token.to_str().unwrap(),
        ])
        .ok();
    let old_state = scenario.cluster.agent(AGENT).state_dir.clone();
    scenario.cluster.kill_agent(AGENT);
    let moved_state = scenario.cluster.dir().join("old-state");
    let status = std::process::Command::new("mv")
        .arg(&old_state)
        .arg(&moved_state)
        .status()
        .unwrap();
    assert!(status.success());
    let root = scenario.root().to_path_buf();
    scenario.cluster.rejoin_agent(AGENT, &token, &[&root]);
    scenario.cluster.start_agent(AGENT, None);
    scenario.cluster.wait_connected(AGENT);
    scenario.change();
    scenario.backup();
    scenario.assert_all_restore();
}

async fn replaced_certificate_is_refused(
    scenario: &Scenario,
    identity: &TlsIdentity,
    root_certificates: &[Vec<u8>],
) {
    let address = scenario.cluster.address().to_string();
    for root in root_certificates {
        let Ok(tls) = ClientTls::new(identity, &root.clone().into()) else {
            continue;
        };
        let Ok(connection) = connect(std::slice::from_ref(&address), &tls, &ConnectOptions::default()).await
        else {
            continue;
        };
        let source = v1::SourceRef {
            agent: AGENT.into(),
            source: SOURCE.split('/').nth(1).unwrap().into(),
        };
        let opened = DataServiceClient::new(connection)
            .open_session(v1::OpenSessionRequest {
                source: Some(source),
                job: vec![1; 16].into(),
                attempt: 1,
                system_id: 0,
            })
            .await;
        let status = opened.expect_err("a replaced certificate was accepted");
        // In TLS 1.3, the server rejects a client certificate after the client's handshake, so the connection may
        // just close.
        let refused = [
            Code::PermissionDenied,
            Code::Unauthenticated,
            Code::Unavailable,
            Code::Cancelled,
            Code::Unknown,
        ];
        assert!(refused.contains(&status.code()), "{status:?}");
    }
}
