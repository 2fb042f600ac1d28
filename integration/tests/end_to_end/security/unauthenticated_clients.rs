//! Who has no certificate holds next to none of a controller's memory, and keeps nobody from joining.

use crate::jobs::memory_bound::{peak, reset};
use holdfast_integration::harness::Cluster;
use holdfast_net::{
    client::{ConnectOptions, connect_join},
    token::JoinToken,
};
use holdfast_proto::v1::{JoinRequest, agent_service_client::AgentServiceClient};
use std::{fs, net::TcpStream};

const STRANGERS: usize = 100;
/// What they may take, all together.
const MEMORY_MAX: u64 = 20 << 20;
/// Far more than a request to join is long.
const LONG: usize = 1 << 20;

#[test]
fn a_hundred_strangers_cost_little_and_hosts_join_beside_them() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("source");
    fs::create_dir(&root).unwrap();
    cluster.add_agent("web1", &[&root]);
    let path = cluster.dir().join("web2.token");
    let _ = cluster
        .ctl(["token", "create", "web2", "--out", "web2.token"])
        .ok();
    let token = JoinToken::load(&path).unwrap();

    reset(cluster.controller());
    let before = peak(cluster.controller());
    let silent: Vec<TcpStream> = (0..STRANGERS)
        .map(|_| TcpStream::connect(cluster.address()).unwrap())
        .collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let strangers = runtime.block_on(async {
        let (mut strangers, options) = (Vec::new(), ConnectOptions::default());
        for _ in 0..STRANGERS {
            let joining = connect_join(&token.addresses, token.ca_fingerprint, token.cluster, &options);
            let (connection, _) = joining.await.unwrap();
            let mut client = AgentServiceClient::new(connection.clone());
            let call = tokio::spawn(async move {
                let request = JoinRequest {
                    join_auth: vec![7; LONG].into(),
                    ..JoinRequest::default()
                };
                client.join(request).await
            });
            strangers.push((connection, call));
        }
        let mut connections = Vec::new();
        for (connection, call) in strangers {
            assert!(call.await.unwrap().is_err(), "a request of that length was taken");
            connections.push(connection);
        }
        connections
    });
    let taken = peak(cluster.controller()).saturating_sub(before);
    println!("{STRANGERS} strangers took {} KiB", taken >> 10);
    assert!(taken < MEMORY_MAX, "strangers took {} MiB", taken >> 20);

    cluster.rejoin_agent("web2", &path, &[&root]);
    cluster.start_agent("web2", None);
    cluster.wait_connected("web2");
    assert!(cluster.is_connected("web1"));
    drop((strangers, silent));
}
