//! A host can register only its own sources, only with permission, and cannot weaken their protection unnoticed.

use super::{OWN, connect_with, start};
use holdfast_integration::harness::{Options, entries};
use holdfast_net::pki::TlsIdentity;
use holdfast_proto::v1::{self, registration_service_client::RegistrationServiceClient};
use tokio::runtime::Runtime;
use tonic::Code;

#[test]
fn a_host_can_only_add_protection() {
    let (cluster, runtime) = (start(Options::default()), Runtime::new().unwrap());
    let files = entries(&cluster.agent("own").state_dir.join("identity"));
    let identity = files
        .iter()
        .find_map(|path| TlsIdentity::load(path).ok())
        .unwrap();
    let client = RegistrationServiceClient::new(runtime.block_on(connect_with(
        &cluster,
        cluster.address(),
        &identity,
    )));
    let request = |name: &str, kind: &str, root: &str| v1::RegisterSourceRequest {
        name: name.into(),
        kind: kind.into(),
        roots: vec![root.into()],
        continuous: matches!(kind, "postgres" | "redis"),
        ..Default::default()
    };
    let register = |request: v1::RegisterSourceRequest| {
        let result = runtime.block_on(client.clone().register_source(request));
        result
            .map(|response| response.into_inner().created)
            .map_err(|status| status.code())
    };
    let withdraw = |name: &str| {
        let request = v1::WithdrawSourceRequest {
            name: name.into(),
            dry_run: false,
        };
        let result = runtime.block_on(client.clone().withdraw_source(request));
        result
            .map(|response| response.into_inner().retained)
            .map_err(|status| status.code())
    };
    let sources = || cluster.ctl(["get", "sources", "-o", "json"]).ok();
    let own = || {
        cluster
            .ctl(["get", "sources", OWN, "-o", "json"])
            .ok()
            .rows()
            .remove(0)
    };
    let before = own();
    let root = before["document"]["files"]["roots"][0].as_str().unwrap();

    assert_eq!(
        register(request("new", "files", "/srv")),
        Err(Code::PermissionDenied)
    );
    assert_eq!(withdraw("files"), Err(Code::PermissionDenied));
    let _ = cluster.ctl(["agent", "allow-protect", "own"]).ok();
    for (name, kind, root) in [
        ("foreign/new", "files", "/srv"),
        ("new", "command", "/srv"),
        ("new", "files", "/srv/../etc"),
    ] {
        assert_eq!(register(request(name, kind, root)), Err(Code::InvalidArgument));
    }
    assert_eq!(
        register(v1::RegisterSourceRequest {
            dry_run: true,
            ..request("new", "files", "/srv")
        }),
        Ok(true)
    );
    assert_eq!(sources().rows().len(), 2);

    // An existing source keeps its settings and its policy, and the host cannot displace its backups.
    cluster.apply("kind: Policy\nname: brief\nkeep: {last: 1}\n");
    cluster.apply(&format!(
        "kind: Source\nname: {OWN}\npolicy: standard\nfiles: {{roots: [{root}]}}\n"
    ));
    let scheduled = own();
    assert!(register(request("files", "files", "/srv")).is_err());
    assert_eq!(
        register(v1::RegisterSourceRequest {
            policy: "brief".into(),
            ..request("files", "files", root)
        }),
        Ok(false)
    );
    let backup = v1::StartOwnJobRequest {
        name: "files".into(),
        kind: "backup".into(),
    };
    assert!(
        runtime
            .block_on(client.clone().start_own_job(backup))
            .unwrap()
            .into_inner()
            .job
            .is_empty()
    );
    assert_eq!(withdraw("files"), Ok(true));
    assert_eq!(own(), scheduled);
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(4)
            .text()
            .contains("stopped protecting")
    );
    assert_eq!(register(request("files", "files", root)), Ok(false));
    let _ = cluster.ctl(["status", "--check"]).ok();

    // The controller writes the documents that `apply` would.
    for kind in ["files", "git", "postgres", "redis"] {
        assert_eq!(register(request(&format!("new-{kind}"), kind, "/srv")), Ok(true));
    }
    let listed = cluster.dir().join("sources.json");
    std::fs::write(&listed, sources().text()).unwrap();
    let applied = cluster.ctl(["apply", "-f", listed.to_str().unwrap()]).ok().text();
    assert_eq!(applied.matches("unchanged").count(), 6, "{applied}");

    // Without the permission, the host can still remove its own unused source.
    let _ = cluster.ctl(["agent", "deny-protect", "own"]).ok();
    assert_eq!(
        register(request("new", "files", "/srv")),
        Err(Code::PermissionDenied)
    );
    assert_eq!(withdraw("new-git"), Ok(false));
    assert_eq!(sources().rows().len(), 5);
    let audit = cluster.ctl(["audit"]).ok().text();
    assert!(
        audit.contains("source.register") && audit.contains("source.withdraw"),
        "{audit}"
    );
}
