//! Probes every controller address, so that the cluster knows which failovers this agent would survive.
//!
//! A probe also detects a forced failover: another address then reports a newer cluster generation. The agent closes
//! its connections to the current controller, which may be cut off from the new generation and unaware of it.

use futures::future::join_all;
use holdfast_net::{
    client::{Addresses, ClientTls, ConnectOptions, connect},
    retry::{Backoff, jittered},
};
use holdfast_proto::v1::{AddressProbe, ReachReport};
use std::time::Duration;
use tokio::{
    net::lookup_host,
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// How often the list of addresses is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a changed result, so that the report of a brief outage is soon corrected. It doubles while the
/// result stays the same.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(if cfg!(debug_assertions) { 4 } else { 30 });

/// Probes the addresses periodically and publishes each changed result, until no receiver is left. A single address is
/// not probed, because no failover is possible.
pub(super) async fn monitor(addresses: Addresses, tls: ClientTls, results: watch::Sender<ReachReport>) {
    let (mut probed_addresses, mut next_probe_at) = (Vec::new(), Instant::now());
    let mut backoff = Backoff::between((PAUSE_MIN, PAUSE_MAX));
    while !results.is_closed() {
        let mut current_addresses = addresses.in_order();
        current_addresses.sort();
        if current_addresses.len() > 1
            && (current_addresses != probed_addresses || next_probe_at <= Instant::now())
        {
            let probes = join_all(
                current_addresses
                    .iter()
                    .map(|address| probe(&addresses, address, &tls)),
            )
            .await;
            let report = ReachReport { probes };
            if results.send_if_modified(|last| std::mem::replace(last, report.clone()) != report) {
                backoff.reset();
            }
            (probed_addresses, next_probe_at) =
                (current_addresses, Instant::now() + jittered(backoff.advance()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Connects as the agent would after a failover, but to this address only.
async fn probe(addresses: &Addresses, address: &str, tls: &ClientTls) -> AddressProbe {
    let options = ConnectOptions::default();
    let connected = async { connect(&addresses.only(address)?, tls, &options).await };
    let (connected, lookup) = tokio::join!(connected, timeout(options.connect_timeout, lookup_host(address)));
    if let Err(error) = &connected {
        tracing::debug!(address, %error, "cannot connect to a controller address");
    }
    let sockets = lookup.into_iter().flatten().flatten();
    let mut resolved: Vec<String> = sockets.map(|socket| socket.to_string()).collect();
    resolved.sort();
    AddressProbe {
        address: address.to_owned(),
        is_reached: connected.is_ok(),
        resolved,
    }
}
