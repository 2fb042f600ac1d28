//! Tests that grpcurl (Go's TLS) and Python's grpcio (BoringSSL) can use the API with an operator's credentials and
//! without a TLS name override.
//!
//! `HOLDFAST_PYTHON` names an interpreter with grpcio and grpcio-tools; the default is `python3`.

mod restore;

use holdfast_integration::{
    harness::{Cluster, Members, Options, Output, Process, exit_code::FAILURE, free_port},
    scenario::{AGENT, SOURCE, Scenario},
    seed, wait,
};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

const OPERATOR: [&str; 4] = ["-cert", "ci/user.crt", "-key", "ci/user.key"];
const HEALTH: &str = "grpc.health.v1.Health/Check";
const SECOND_SOURCE: &str = "web1/second";
/// A Python script that lists the services through the older reflection protocol, which grpcurl uses only as a
/// fallback. Its request bytes encode an empty `list_services` field.
const LIST_V1ALPHA: &str = r#"
import backup, grpc, pathlib, sys
channel = grpc.secure_channel(sys.argv[1], backup.load_credentials(pathlib.Path("ci")))
call = channel.stream_stream("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo")
print(list(call(iter([b"\x3a\x00"]))))
"#;

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn python(cluster: &Cluster) -> Command {
    let program = env::var_os("HOLDFAST_PYTHON").unwrap_or_else(|| "python3".into());
    let modules = [cluster.dir().to_owned(), repository_path("deploy/examples/api")];
    let mut command = cluster.command(Path::new(&program));
    command
        .arg("-B")
        .env("PYTHONPATH", env::join_paths(modules).unwrap());
    command
}

fn grpcurl(cluster: &Cluster, options: &[&str], address: &str, words: &[&str]) -> Output {
    let mut command = cluster.command(Path::new("grpcurl"));
    command
        .args(["-cacert", "ci/ca.crt"])
        .args(options)
        .arg(address)
        .args(words);
    Output::of(command)
}

fn is_serving(output: &Output) -> bool {
    output.code == 0 && output.json()["status"] == "SERVING"
}

fn wait_serving(cluster: &Cluster, options: &[&str], address: &str) {
    let mut last = None;
    let served = wait::poll(wait::TIMEOUT, || {
        is_serving(last.insert(grpcurl(cluster, options, address, &[HEALTH]))).then_some(())
    });
    assert!(served.is_some(), "{last:#?}");
}

/// Converts an ID between its printed form and its form in the API's JSON, in either direction.
fn convert_id(cluster: &Cluster, id: &str) -> String {
    let mut command = python(cluster);
    command.arg(repository_path("deploy/examples/api/ids.py")).arg(id);
    Output::of(command).ok().text().trim().to_owned()
}

#[test]
fn the_examples_run_a_backup_across_a_failover() {
    let mut scenario = Scenario::start(Options::default(), seed::of_run("third_party_clients"), 10);
    scenario.cluster.apply_source(SECOND_SOURCE, scenario.root());
    scenario.rewrite_blob(4 << 20);
    let root = scenario.root().to_owned();
    let cluster = &mut scenario.cluster;
    let _ = cluster
        .ctl(["user", "create", "ci", "--role", "operator", "--out", "ci"])
        .ok();
    generate_python_stubs(cluster);
    check_health_and_reflection(cluster);
    check_revoked_user_is_not_retried(cluster);
    check_names_follow_addresses(cluster);

    let (members, addresses) = add_members(cluster);
    let clients = start_clients(cluster, &root, &addresses);
    let leader = cluster.wait_in_sync();
    members.process(&leader).kill();
    assert!(clients.iter().all(|client| client.exited().is_none()));
    cluster.wait_for_members("led by another member", |rows| {
        rows.iter()
            .any(|row| row["role"] == "leader" && row["name"] != leader.as_str())
    });
    clients_finish_their_backups(cluster, &root, &clients);
    last_member_is_not_serving(cluster, &members, &leader);
}

fn generate_python_stubs(cluster: &Cluster) {
    let mut protoc = python(cluster);
    protoc
        .args([
            "-m",
            "grpc_tools.protoc",
            "--python_out=.",
            "--grpc_python_out=.",
            "-I",
        ])
        .arg(repository_path("proto"));
    protoc.args(
        fs::read_dir(repository_path("proto/holdfast/v1"))
            .unwrap()
            .map(|entry| entry.unwrap().path()),
    );
    let _ = Output::of(protoc).ok();
}

/// Each member has its own IP address, so a relayed connection needs that address in the leader's certificate.
fn add_members(cluster: &mut Cluster) -> (Members, Vec<String>) {
    let mut members = Members::of(cluster);
    for host in ["127.0.0.2", "127.0.0.3"] {
        let name = members.join(cluster, &format!("{host}:{}", free_port()));
        members.start(cluster, &name);
    }
    members.add_all(cluster);
    cluster.wait_in_sync();
    let addresses: Vec<String> = members
        .all
        .values()
        .map(|member| member.address.clone())
        .collect();
    for address in &addresses {
        wait_serving(cluster, &OPERATOR, address);
    }
    (members, addresses)
}

/// The limit keeps both backups running until the leader is dead.
fn start_clients(cluster: &Cluster, root: &Path, addresses: &[String]) -> [Process; 2] {
    for source in [SOURCE, SECOND_SOURCE] {
        cluster.apply_limits(source, root, "{read_rate: 16KiB/s}");
    }
    let mut with_python = python(cluster);
    with_python
        .arg(repository_path("deploy/examples/api/backup.py"))
        .args(["ci", SOURCE])
        .args(addresses);
    let mut with_grpcurl = cluster.command(&repository_path("deploy/examples/api/backup.sh"));
    with_grpcurl
        .args(["ci", SECOND_SOURCE])
        .args(addresses.iter().rev());
    let clients = [("backup.py", with_python), ("backup.sh", with_grpcurl)]
        .map(|(name, command)| Process::start(name, command, None));
    for client in &clients {
        wait::until("a client to watch its running job", || {
            client
                .lines()
                .iter()
                .any(|line| line == "job is running")
                .then_some(())
        });
    }
    clients
}

fn clients_finish_their_backups(cluster: &Cluster, root: &Path, clients: &[Process]) {
    for source in [SOURCE, SECOND_SOURCE] {
        cluster.apply_source(source, root);
    }
    for (client, source) in clients.iter().zip([SOURCE, SECOND_SOURCE]) {
        let status = wait::until("a client to finish", || client.exited());
        assert!(status.success(), "{}", client.tail(40));
        let [snapshot] = <[String; 1]>::try_from(cluster.snapshots(source)).unwrap();
        let encoded = convert_id(cluster, &snapshot);
        assert_eq!(convert_id(cluster, &encoded), snapshot);
        let printed = if source == SOURCE { snapshot } else { encoded };
        wait::until("the client's output", || {
            client.lines().contains(&printed).then_some(())
        });
    }
    assert_eq!(cluster.ctl(["get", "jobs", "-o", "json"]).ok().rows().len(), 2);
}

/// Kill one more member, so that the last one has no quorum. A leader is left as the last member, because it is the
/// harder case: it keeps answering for a few seconds.
fn last_member_is_not_serving(cluster: &Cluster, members: &Members, leader: &str) {
    let rows = cluster.wait_for_members("led", |rows| rows.iter().any(|row| row["role"] == "leader"));
    let (survivors, is_leader) = (members.except(leader), |name: &str| {
        rows.iter()
            .any(|row| row["role"] == "leader" && row["name"] == name)
    });
    let last = usize::from(is_leader(&survivors[1]));
    members.process(&survivors[1 - last]).kill();
    let health = grpcurl(
        cluster,
        &OPERATOR,
        &members.all[&survivors[last]].address,
        &[HEALTH],
    );
    assert!(!is_serving(&health), "{health:#?}");
    eprintln!("without a quorum: {}{}", health.text(), health.stderr);
}

fn check_revoked_user_is_not_retried(cluster: &Cluster) {
    let _ = cluster
        .ctl(["user", "create", "gone", "--role", "operator", "--out", "gone"])
        .ok();
    let _ = cluster.ctl(["user", "revoke", "gone"]).ok();
    let mut script = cluster.command(&repository_path("deploy/examples/api/backup.sh"));
    script.args(["gone", SOURCE, cluster.address()]);
    let refused = Output::of(script).expect_code(FAILURE);
    assert_eq!(refused.stderr.matches("revoked").count(), 1, "{refused:#?}");
}

fn check_health_and_reflection(cluster: &Cluster) {
    let (address, run_backup) = (cluster.address(), "holdfast.v1.ControlService.RunBackup");
    let agent_pem = cluster.agent(AGENT).state_dir.join("identity/tls.pem");
    let agent_pem = agent_pem.to_str().unwrap();
    for identity in [OPERATOR, ["-cert", agent_pem, "-key", agent_pem]] {
        wait_serving(cluster, &identity, address);
        let described = grpcurl(cluster, &identity, address, &["describe", run_backup]).ok();
        assert!(
            described.text().contains("// Queues a backup"),
            "{}",
            described.text()
        );
    }
    let mut list = python(cluster);
    list.args(["-c", LIST_V1ALPHA, address]);
    let services = Output::of(list).ok().text();
    assert!(
        services.contains("holdfast.v1.ControlService") && !services.contains("Peer"),
        "{services}"
    );

    // Without a certificate reflection is refused, so the health call needs saved descriptors.
    let save = [&OPERATOR[..], &["-protoset-out", "health.bin"]].concat();
    let _ = grpcurl(cluster, &save, address, &["describe", "grpc.health.v1.Health"]).ok();
    for (options, word) in [(&[][..], "list"), (&["-protoset", "health.bin"][..], HEALTH)] {
        let refused = grpcurl(cluster, options, address, &[word]);
        assert!(
            refused.code != 0 && refused.stderr.contains("Unauthenticated"),
            "{refused:#?}"
        );
    }
}

/// Checks that the certificate's host names follow the cluster's addresses. `init` issues a certificate without host
/// names, as earlier releases did, so the first start also tests the upgrade.
fn check_names_follow_addresses(cluster: &Cluster) {
    let accepts = |host: &str| {
        let options = [&OPERATOR[..], &["-authority", host]].concat();
        let output = grpcurl(cluster, &options, cluster.address(), &["list"]);
        assert!(
            output.code == 0 || output.stderr.contains("certificate is valid for"),
            "{output:#?}"
        );
        output.code == 0
    };
    let (host, address) = ("127.0.0.9", cluster.address().replace("127.0.0.1", "127.0.0.9"));
    assert!(accepts("localhost") && !accepts(host));
    let _ = cluster.ctl(["address", "add", &address]).ok();
    assert!(accepts(host));
    let _ = cluster.ctl(["admin", "renew", "--kit", "kit.txt"]).ok();
    assert!(accepts(host));
    let _ = cluster.ctl(["address", "add", cluster.address()]).ok();
    let _ = cluster.ctl(["address", "remove", &address]).ok();
    assert!(!accepts(host));
}
