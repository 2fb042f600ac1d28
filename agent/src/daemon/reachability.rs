//! Probes every controller address, so that the cluster knows which failovers this agent would survive.
//!
//! A probe also detects a newer generation at an address that is not in use. That closes the connections to the current
//! controller, which may be cut off from the new generation and unaware of the forced failover.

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

/// Publishes each new result until no receiver is left. With a single address, there is nothing to test.
pub(super) async fn monitor(addresses: Addresses, tls: ClientTls, results: watch::Sender<ReachReport>) {
    let (mut tested, mut due) = (Vec::new(), Instant::now());
    let mut backoff = Backoff::between((PAUSE_MIN, PAUSE_MAX));
    while !results.is_closed() {
        let mut known = addresses.in_order();
        known.sort();
        if known.len() > 1 && (known != tested || due <= Instant::now()) {
            let probes = join_all(known.iter().map(|address| probe(&addresses, address, &tls))).await;
            let report = ReachReport { probes };
            if results.send_if_modified(|last| std::mem::replace(last, report.clone()) != report) {
                backoff.reset();
            }
            (tested, due) = (known, Instant::now() + jittered(backoff.advance()));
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
