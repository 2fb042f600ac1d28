//! Tests that the controller audits reads of backup content, and enforces their approval.

use super::{
    FOREIGN, OWN, admin,
    approvals::{expect_approval_request, run_with_approval},
    as_user, connect_with, create_user, start, user_identity,
};
use holdfast_core::{ErrorKind, VaultId};
use holdfast_integration::harness::{Cluster, Options, exit_code::INVALID};
use holdfast_net::status::from_status;
use holdfast_proto::v1::{
    self, data_service_client::DataServiceClient, stream_service_client::StreamServiceClient,
};

/// The objects of a user's audit records with this action, oldest first.
fn recorded(cluster: &Cluster, user: &str, action: &str) -> Vec<String> {
    let rows = admin(cluster, "audit -o json").ok().rows();
    let rows = rows
        .iter()
        .rev()
        .filter(|row| row["actor"] == format!("user/{user}") && row["action"] == action);
    rows.map(|row| row["object"].as_str().unwrap().to_owned())
        .collect()
}

/// Reads chunks and a stream tail as a third-party client would, and returns the errors.
fn read_through_api(cluster: &Cluster, user: &str) -> [Option<ErrorKind>; 2] {
    let vaults = admin(cluster, "get vaults own -o json").ok().rows();
    let vault: VaultId = vaults[0]["id"].as_str().unwrap().parse().unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let connection = connect_with(
            cluster,
            cluster.address(),
            &user_identity(&cluster.dir().join(user)),
        )
        .await;
        let fetch = v1::FetchRequest {
            vault: vault.as_bytes().to_vec().into(),
            ids: vec![0; 32].into(),
            ..Default::default()
        };
        let source = Some(v1::SourceRef {
            agent: "own".into(),
            source: "files".into(),
        });
        let tail = v1::ReadStreamTailRequest {
            source,
            generation: None,
        };
        let fetched = DataServiceClient::new(connection.clone())
            .fetch(fetch)
            .await
            .err();
        let tail = StreamServiceClient::new(connection)
            .read_stream_tail(tail)
            .await
            .err();
        [fetched, tail].map(|status| Some(from_status(&status?).kind))
    })
}

#[test]
fn reads_are_audited_and_can_require_approval() {
    let mut cluster = start(Options::with_test_clock());
    create_user(&cluster, "bob", "--role admin");
    for user in ["ann", "eve"] {
        create_user(&cluster, user, "--role operator --keys");
    }
    let ls = format!("ls {OWN}");
    let reads = [
        ls.clone(),
        format!("cat {OWN} {}", cluster.dir().join("own-data/file").display()),
        format!("diff {OWN} {OWN}"),
        format!("verify {OWN} --read-data"),
        format!("restore {OWN} --to local --in-place"),
    ];

    // The general rule does not cover reads. Repeated reads share a record.
    let _ = admin(&cluster, "approve --enable").ok();
    for line in &reads {
        let _ = as_user(&cluster, "ann", line).ok();
    }
    let objects = recorded(&cluster, "ann", "content.read");
    assert!(
        objects.len() == 1 && objects[0].starts_with("own/files@"),
        "{objects:?}"
    );
    assert!(recorded(&cluster, "ann", "restore.local")[0].contains("/local"));
    assert_eq!(read_through_api(&cluster, "bob"), [None, None]);
    assert_eq!(recorded(&cluster, "bob", "content.read"), ["vault own"]);
    for _ in 0..18 {
        let _ = cluster.backup(OWN).ok();
    }
    let _ = as_user(&cluster, "ann", &format!("verify {OWN}")).ok();
    assert_eq!(recorded(&cluster, "ann", "content.read").len(), 17);

    // All attempts share one request and one record.
    let _ = admin(&cluster, "approve --reads").expect_code(INVALID);
    let _ = admin(&cluster, "approve --enable --reads").ok();
    let id = expect_approval_request(as_user(&cluster, "eve", &ls));
    for line in &reads {
        assert_eq!(
            expect_approval_request(as_user(&cluster, "eve", line)),
            id,
            "{line}"
        );
    }
    assert_eq!(
        read_through_api(&cluster, "eve"),
        [Some(ErrorKind::ApprovalNeeded); 2]
    );
    assert_eq!(recorded(&cluster, "eve", "content.read"), ["vault own"]);
    expect_approval_request(admin(&cluster, "find file"));
    run_with_approval(&cluster, "token create reader --vault own");
    run_with_approval(&cluster, "token create new");
    let _ = cluster.backup(OWN).ok();

    // An approval covers one requester and one vault, across a restart, until it is withdrawn or expires.
    let _ = as_user(&cluster, "bob", &format!("approve {id} --yes")).ok();
    cluster.kill_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    for line in &reads {
        let _ = as_user(&cluster, "eve", line).ok();
    }
    expect_approval_request(as_user(&cluster, "eve", &format!("ls {FOREIGN}")));
    expect_approval_request(as_user(&cluster, "ann", &ls));
    let _ = as_user(&cluster, "bob", &format!("approve {id} --reject")).ok();
    expect_approval_request(as_user(&cluster, "eve", &ls));
    run_with_approval(&cluster, &ls);
    cluster.set_clock_ahead(25 * 3600);
    expect_approval_request(admin(&cluster, &ls));

    run_with_approval(&cluster, "approve --disable --reads");
    let _ = as_user(&cluster, "eve", &ls).ok();
    assert_eq!(admin(&cluster, "approve -o json").ok().json()["required"], true);
}
