//! Tests with simulated agents: a fleet reconnects after a failover, and outdated agents are reported.

use super::{admin_tls, client_tls};
use crate::jobs::memory_bound::peak;
use holdfast_core::{Fault, limits::RECONNECT_PAUSE};
use holdfast_integration::{
    harness::{Cluster, Members, Options},
    seed, wait,
};
use holdfast_net::{
    client::{Addresses, ClientTls, ConnectOptions, Connection, connect},
    keys::TlsKey,
    pki::TlsIdentity,
    status::from_status,
    token::hash_join_auth,
};
use holdfast_proto::{
    protocol,
    v1::{self, agent_service_client::AgentServiceClient, control_service_client::ControlServiceClient},
};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};
use tokio_stream::StreamExt as _;

const MEMORY_MAX: u64 = 256 << 20;

/// Creates a token for a simulated agent and joins with it. Returns the agent's TLS identity.
async fn enrol(admin: &Connection, name: String) -> TlsIdentity {
    let mut control = ControlServiceClient::new(admin.clone());
    let vault = control
        .list_vaults(v1::ListVaultsRequest {})
        .await
        .unwrap()
        .into_inner()
        .vaults
        .remove(0)
        .id;
    let token = v1::CreateTokenRequest {
        role: "agent".into(),
        name: name.clone(),
        vault,
        ttl_ms: 600_000,
        join_auth_hash: hash_join_auth(name.as_bytes()).to_vec().into(),
        ..Default::default()
    };
    control.create_token(token).await.unwrap();
    let key = TlsKey::generate().unwrap();
    let join = v1::JoinRequest {
        join_auth: name.clone().into(),
        name,
        csr_der: key.certificate_request().unwrap().into(),
        ..Default::default()
    };
    let chain = AgentServiceClient::new(admin.clone())
        .join(join)
        .await
        .unwrap()
        .into_inner()
        .chain_der;
    TlsIdentity::from_der_chain(chain.into_iter().map(Into::into).collect(), key).unwrap()
}

/// Simulates an agent that holds a control stream, and reconnects with the real agent's backoff. `RECONNECT_PAUSE` is
/// the shortest and the longest pause. `welcomed` counts the successful connections.
async fn simulate(addresses: Addresses, tls: ClientTls, hello: v1::AgentHello, welcomed: Arc<AtomicUsize>) {
    let mut pause = RECONNECT_PAUSE.0;
    loop {
        let _: Result<(), Fault> = async {
            let messages = tokio_stream::once(v1::AgentMessage {
                body: Some(v1::agent_message::Body::Hello(hello.clone())),
            })
            .chain(tokio_stream::pending());
            let connection = connect(&addresses, &tls, &ConnectOptions::default()).await?;
            let mut stream = AgentServiceClient::new(connection)
                .control(messages)
                .await
                .map_err(from_status)?
                .into_inner();
            while let Some(message) = stream.message().await.map_err(from_status)? {
                if matches!(message.body, Some(v1::controller_message::Body::Welcome(_))) {
                    welcomed.fetch_add(1, Ordering::Relaxed);
                    pause = RECONNECT_PAUSE.0;
                }
            }
            Ok(())
        }
        .await;
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RECONNECT_PAUSE.1);
    }
}

fn hello(protocol: u32, version: &str) -> v1::AgentHello {
    v1::AgentHello {
        protocol,
        version: version.into(),
        signing_key: vec![1; 32].into(),
        allow: vec!["/srv".into()],
        ..Default::default()
    }
}

#[test]
fn outdated_agents_are_reported_and_get_only_the_jobs_that_they_understand() {
    let cluster = Cluster::start();
    let _ = cluster.ctl(["token", "create", "fleet"]).ok();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let addresses = [cluster.address().to_owned()];
    let admin = runtime
        .block_on(connect(
            &addresses,
            &admin_tls(&cluster),
            &ConnectOptions::default(),
        ))
        .unwrap();
    for (agent, version, state, missing) in [
        ("previous", "0.4.0", "offered", "restores or tests"),
        ("older", "0.3.0", "failed", "backups or restores"),
    ] {
        let identity = runtime.block_on(enrol(&admin, agent.into()));
        runtime.spawn(simulate(
            Addresses::new(&addresses).unwrap(),
            client_tls(&cluster, &identity),
            hello(0, version),
            Arc::default(),
        ));
        let problem = format!("agent {agent} has version {version}, and runs no {missing}");
        wait::until("the problem", || {
            cluster
                .ctl(["status", "-o", "json"])
                .text()
                .contains(&problem)
                .then_some(())
        });
        let source = format!("{agent}/files");
        cluster.apply_source(&source, Path::new("/srv"));
        cluster.wait_for_job(&cluster.start_backup(&source), state, |job| job["state"] == state);
    }
}

#[test]
fn a_fleet_reconnects_after_a_failover() {
    let agents = seed::count(40, 1000);
    let mut open_files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    open_files.current = open_files.maximum;
    rustix::process::setrlimit(rustix::process::Resource::Nofile, open_files).unwrap();
    let mut cluster = Cluster::start_with(Options {
        log: Some("warn".into()),
        ..Options::default()
    });
    // This creates the vault that the simulated agents join.
    let _ = cluster.ctl(["token", "create", "fleet"]).ok();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let admin = runtime
        .block_on(connect(
            &[cluster.address().to_owned()],
            &admin_tls(&cluster),
            &ConnectOptions::default(),
        ))
        .unwrap();
    let identities: Vec<_> = (0..agents)
        .map(|number| runtime.block_on(enrol(&admin, format!("host{number}"))))
        .collect();
    let members = Members::three(&mut cluster);
    let addresses: Vec<_> = members
        .all
        .values()
        .map(|member| member.address.clone())
        .collect();
    let welcomed: Vec<Arc<AtomicUsize>> = identities.iter().map(|_| Arc::default()).collect();
    for (identity, welcomed) in identities.iter().zip(&welcomed) {
        runtime.spawn(simulate(
            Addresses::new(&addresses).unwrap(),
            client_tls(&cluster, identity),
            hello(protocol::CURRENT, "0.4.0"),
            Arc::clone(welcomed),
        ));
    }
    let wait_all_connected = || {
        wait::until("all agents to connect", || {
            welcomed
                .iter()
                .all(|count| count.load(Ordering::Relaxed) > 0)
                .then_some(())
        })
    };
    wait_all_connected();

    let leader = cluster.wait_in_sync();
    let mut peaks = vec![peak(members.process(&leader))];
    welcomed
        .iter()
        .for_each(|count| count.store(0, Ordering::Relaxed));
    let killed_at = Instant::now();
    members.process(&leader).kill();
    wait_all_connected();
    println!(
        "{agents} agents reconnected {:.1?} after the kill",
        killed_at.elapsed()
    );
    // Another election disconnects the agents again.
    wait::until("status to count all agents", || {
        let status = cluster.ctl(["status", "-o", "json"]);
        (status.code == 0 && status.json()["agents_connected"] == agents).then_some(())
    });
    peaks.extend(
        members
            .except(&leader)
            .iter()
            .map(|name| peak(members.process(name))),
    );
    println!(
        "peak MiB per controller: {:?}",
        peaks.iter().map(|bytes| bytes >> 20).collect::<Vec<_>>()
    );
    assert!(peaks.iter().all(|bytes| *bytes <= MEMORY_MAX));
}
