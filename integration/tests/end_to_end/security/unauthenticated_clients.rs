//! Tests that clients without a certificate use almost none of the controller's memory and do not prevent agents from
//! joining.

use crate::jobs::memory_bound::{peak, reset_peak};
use holdfast_integration::harness::Cluster;
use holdfast_net::{
    client::{ConnectOptions, connect_join},
    token::JoinToken,
};
use holdfast_proto::v1::{JoinRequest, agent_service_client::AgentServiceClient};
use std::{fs, net::TcpStream};

const UNAUTHENTICATED_CLIENTS: usize = 100;
/// Maximum memory that all unauthenticated clients may use together.
const MEMORY_MAX: u64 = 20 << 20;
/// A request size far above that of any valid join request.
const OVERSIZED_LEN: usize = 1 << 20;

#[test]
fn unauthenticated_clients_use_little_memory_and_block_no_join() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    cluster.add_agent("web1", &[&root]);
    let path = cluster.dir().join("web2.token");
    let _ = cluster
        .ctl(["token", "create", "web2", "--out", "web2.token"])
        .ok();
    let token = JoinToken::load(&path).unwrap();

    reset_peak(cluster.controller());
    let before = peak(cluster.controller());
    // One set of clients never starts the TLS handshake. A second set sends oversized join requests.
    let silent: Vec<TcpStream> = (0..UNAUTHENTICATED_CLIENTS)
        .map(|_| TcpStream::connect(cluster.address()).unwrap())
        .collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let clients = runtime.block_on(async {
        let (mut clients, options) = (Vec::new(), ConnectOptions::default());
        for _ in 0..UNAUTHENTICATED_CLIENTS {
            let joining = connect_join(&token.addresses, token.ca_fingerprint, token.cluster, &options);
            let (connection, _) = joining.await.unwrap();
            let mut client = AgentServiceClient::new(connection.clone());
            let call = tokio::spawn(async move {
                let request = JoinRequest {
                    join_auth: vec![7; OVERSIZED_LEN].into(),
                    ..JoinRequest::default()
                };
                client.join(request).await
            });
            clients.push((connection, call));
        }
        let mut connections = Vec::new();
        for (connection, call) in clients {
            assert!(call.await.unwrap().is_err(), "an oversized request was accepted");
            connections.push(connection);
        }
        connections
    });
    let used = peak(cluster.controller()).saturating_sub(before);
    println!("{UNAUTHENTICATED_CLIENTS} clients used {} KiB", used >> 10);
    assert!(
        used < MEMORY_MAX,
        "unauthenticated clients used {} MiB",
        used >> 20
    );

    cluster.rejoin_agent("web2", &path, &[&root]);
    cluster.start_agent("web2", None);
    cluster.wait_connected("web2");
    assert!(cluster.is_connected("web1"));
    drop((clients, silent));
}
