//! A host can register only its own sources, only with permission, and cannot weaken their protection unnoticed.

use super::{OWN, connect_with, start};
use holdfast_integration::harness::{Cluster, Options, Output, entries, exit_code::FINDINGS};
use holdfast_net::{client::Connection, pki::TlsIdentity};
use holdfast_proto::v1::{self, registration_service_client::RegistrationServiceClient};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::Code;

#[test]
fn a_host_can_only_add_protection() {
    let cluster = start(Options::default());
    let host = connect(&cluster, "own");
    let before = own_source(&cluster);
    let root = before["document"]["files"]["roots"][0].as_str().unwrap();

    registration_needs_permission_and_valid_input(&cluster, &host);
    existing_source_is_not_changed(&cluster, &host, root);
    documents_equal_those_of_apply(&cluster, &host);
    unused_source_is_withdrawn(&cluster, &host);
}

/// Makes the request with which `protect --undo` withdraws a source, for a source of any kind.
pub(crate) fn withdraw_as_agent(cluster: &Cluster, source: &str) {
    let (agent, name) = source.split_once('/').unwrap();
    let _ = cluster.ctl(["agent", "allow-protect", agent]).ok();
    assert_eq!(withdraw(&connect(cluster, agent), name), Ok(true));
}

fn connect(cluster: &Cluster, agent: &str) -> Host {
    let runtime = Runtime::new().unwrap();
    let files = entries(&cluster.agent(agent).state_dir.join("identity"));
    let identity = files
        .iter()
        .find_map(|path| TlsIdentity::load(path).ok())
        .unwrap();
    let connection = runtime.block_on(connect_with(cluster, cluster.address(), &identity));
    let client = RegistrationServiceClient::new(connection);
    Host { client, runtime }
}

fn registration_needs_permission_and_valid_input(cluster: &Cluster, host: &Host) {
    assert_eq!(
        register(host, request("new", "files", "/srv")),
        Err(Code::PermissionDenied)
    );
    assert_eq!(withdraw(host, "files"), Err(Code::PermissionDenied));
    let _ = cluster.ctl(["agent", "allow-protect", "own"]).ok();
    for (name, kind, root) in [
        ("foreign/new", "files", "/srv"),
        ("new", "command", "/srv"),
        ("new", "files", "/srv/../etc"),
    ] {
        assert_eq!(
            register(host, request(name, kind, root)),
            Err(Code::InvalidArgument)
        );
    }
    assert_eq!(
        register(
            host,
            v1::RegisterSourceRequest {
                dry_run: true,
                ..request("new", "files", "/srv")
            }
        ),
        Ok(true)
    );
    assert_eq!(sources(cluster,).rows().len(), 2);
}

/// An existing source keeps its settings and its policy, and the host cannot displace its backups.
fn existing_source_is_not_changed(cluster: &Cluster, host: &Host, root: &str) {
    let Host { client, runtime } = host;
    cluster.apply("kind: Policy\nname: brief\nkeep: {last: 1}\n");
    cluster.apply(&format!(
        "kind: Source\nname: {OWN}\npolicy: standard\nfiles: {{roots: [{root}]}}\n"
    ));
    let scheduled = own_source(cluster);
    assert!(register(host, request("files", "files", "/srv")).is_err());
    assert_eq!(
        register(
            host,
            v1::RegisterSourceRequest {
                policy: "brief".into(),
                ..request("files", "files", root)
            }
        ),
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
    assert_eq!(withdraw(host, "files"), Ok(true));
    assert_eq!(own_source(cluster,), scheduled);
    assert!(
        cluster
            .ctl(["status", "--check"])
            .expect_code(FINDINGS)
            .text()
            .contains("stopped protecting")
    );
    assert_eq!(register(host, request("files", "files", root)), Ok(false));
    let _ = cluster.ctl(["status", "--check"]).ok();
}

/// The controller writes the documents that `apply` would.
fn documents_equal_those_of_apply(cluster: &Cluster, host: &Host) {
    for kind in ["files", "git", "postgres", "redis"] {
        assert_eq!(
            register(host, request(&format!("new-{kind}"), kind, "/srv")),
            Ok(true)
        );
    }
    let listed = cluster.dir().join("sources.json");
    std::fs::write(&listed, sources(cluster).text()).unwrap();
    let applied = cluster.ctl(["apply", "-f", listed.to_str().unwrap()]).ok().text();
    assert_eq!(applied.matches("unchanged").count(), 6, "{applied}");
}

/// Without the permission, the host can still remove its own unused source.
fn unused_source_is_withdrawn(cluster: &Cluster, host: &Host) {
    let _ = cluster.ctl(["agent", "deny-protect", "own"]).ok();
    assert_eq!(
        register(host, request("new", "files", "/srv")),
        Err(Code::PermissionDenied)
    );
    assert_eq!(withdraw(host, "new-git"), Ok(false));
    assert_eq!(sources(cluster,).rows().len(), 5);
    let audit = cluster.ctl(["audit"]).ok().text();
    assert!(
        audit.contains("source.register") && audit.contains("source.withdraw"),
        "{audit}"
    );
}

fn request(name: &str, kind: &str, root: &str) -> v1::RegisterSourceRequest {
    v1::RegisterSourceRequest {
        name: name.into(),
        kind: kind.into(),
        roots: vec![root.into()],
        continuous: matches!(kind, "postgres" | "redis"),
        ..Default::default()
    }
}

/// Returns whether the source was created.
fn register(host: &Host, request: v1::RegisterSourceRequest) -> Result<bool, Code> {
    let Host { client, runtime } = host;
    let result = runtime.block_on(client.clone().register_source(request));
    result
        .map(|response| response.into_inner().created)
        .map_err(|status| status.code())
}

/// Returns whether the source was retained.
fn withdraw(host: &Host, name: &str) -> Result<bool, Code> {
    let Host { client, runtime } = host;
    let request = v1::WithdrawSourceRequest {
        name: name.into(),
        dry_run: false,
    };
    let result = runtime.block_on(client.clone().withdraw_source(request));
    result
        .map(|response| response.into_inner().retained)
        .map_err(|status| status.code())
}

fn sources(cluster: &Cluster) -> Output {
    cluster.ctl(["get", "sources", "-o", "json"]).ok()
}

fn own_source(cluster: &Cluster) -> Value {
    cluster
        .ctl(["get", "sources", OWN, "-o", "json"])
        .ok()
        .rows()
        .remove(0)
}

/// A connection with the certificate of the agent `own`.
struct Host {
    client: RegistrationServiceClient<Connection>,
    runtime: Runtime,
}
