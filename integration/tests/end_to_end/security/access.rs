//! Users, roles, vault limits and two-person approval.

mod approvals;
mod matrix;
mod reads;
mod refusals;
pub(crate) mod registration;
mod takeover;
mod tenants;
mod users;

use holdfast_integration::{
    harness::{Cluster, Options, Output},
    wait,
};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect},
    pem,
    pki::TlsIdentity,
};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use std::{fs, path::Path};
use tokio::runtime::Runtime;

/// `OWN` is in the vault to which the limited users are restricted. `FOREIGN` is in another vault.
const OWN: &str = "own/files";
const FOREIGN: &str = "foreign/files";

/// Starts a cluster with two agents, each with its own vault, a source and a snapshot.
fn start(options: Options) -> Cluster {
    let mut cluster = Cluster::start_with(options);
    for (agent, source) in [("own", OWN), ("foreign", FOREIGN)] {
        let root = cluster.dir().join(format!("{agent}-data"));
        fs::create_dir(&root).unwrap();
        fs::write(root.join("file"), agent).unwrap();
        cluster.add_agent(agent, &[&root]);
        cluster.apply_source(source, &root);
        let _ = cluster.backup(source).ok();
    }
    cluster
}

/// Runs `holdfastctl` as the first administrator. The arguments are separated by spaces.
fn admin(cluster: &Cluster, line: &str) -> Output {
    cluster.ctl(line.split(' '))
}

/// Runs `holdfastctl` as the user `name`, whose configuration directory has the same name.
fn as_user(cluster: &Cluster, name: &str, line: &str) -> Output {
    admin(cluster, &format!("--config-dir {name} {line}"))
}

fn create_user(cluster: &Cluster, name: &str, options: &str) {
    let _ = admin(cluster, &format!("user create {name} --out {name} {options}")).ok();
}

pub(crate) async fn connect_with(cluster: &Cluster, address: &str, identity: &TlsIdentity) -> Connection {
    let tls = client_tls(cluster, identity);
    connect(&[address.to_owned()], &tls, &ConnectOptions::default())
        .await
        .unwrap()
}

fn client_tls(cluster: &Cluster, identity: &TlsIdentity) -> ClientTls {
    let root = fs::read_to_string(cluster.config_dir().join("root-certificate.pem")).unwrap();
    ClientTls::new(identity, &pem::certificates(&root).unwrap()[0]).unwrap()
}

pub(crate) fn user_identity(dir: &Path) -> TlsIdentity {
    let read = |name| fs::read_to_string(dir.join(name)).unwrap();
    TlsIdentity::from_pem(&(read("user.key") + &read("user.crt"))).unwrap()
}

/// Watches a job that never finishes, and requires that `end_access` closes the stream.
fn assert_stream_ends(cluster: &Cluster, address: &str, user: &str, job: &str, end_access: impl FnOnce()) {
    let runtime = Runtime::new().unwrap();
    let tls = client_tls(cluster, &user_identity(&cluster.dir().join(user)));
    let (addresses, options) = ([address.to_owned()], ConnectOptions::default());
    let job: holdfast_core::JobId = job.parse().unwrap();
    let request = v1::WatchJobRequest {
        job: job.as_bytes().to_vec().into(),
    };
    // Retry, because the leader can change at any time. The client is returned too, to keep the connection open.
    let mut stream = wait::until("a stream of the job's state", || {
        runtime.block_on(async {
            let mut client = ControlServiceClient::new(connect(&addresses, &tls, &options).await.ok()?);
            let mut stream = client.watch_job(request.clone()).await.ok()?.into_inner();
            stream.message().await.ok()??;
            Some((client, stream))
        })
    });
    end_access();
    runtime.block_on(async {
        let end = async { while stream.1.message().await.is_ok_and(|message| message.is_some()) {} };
        tokio::time::timeout(wait::TIMEOUT, end)
            .await
            .expect("the stream stayed open");
    });
}

/// One cluster serves all these checks, to keep the suite short.
#[test]
fn users_can_do_only_what_their_role_and_vaults_allow() {
    let mut cluster = start(Options::with_test_clock());
    matrix::every_rpc_has_a_rule_for_every_role(&cluster);
    tenants::other_vaults_are_invisible(&cluster);
    users::keys_are_granted_only_on_request(&cluster);
    users::second_admin_cannot_create_what_the_kit_cannot_recover(&cluster);
    approvals::every_destructive_command_needs_approval(&cluster);
    users::revoked_and_expired_users_stay_out(&mut cluster);
}
