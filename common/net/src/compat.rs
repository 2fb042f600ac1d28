//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `client`.
pub(crate) mod in_client {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::address::{DEFAULT_PORT, with_port};
    use crate::client::{Addresses, ClientTls, ConnectOptions, connect};
    use std::time::Duration;

    const PROBE_INTERVAL: Duration = Duration::from_secs(60);

    /// Connects periodically to the addresses that are not in use, to detect a forced failover. Never returns.
    #[deprecated(since = "0.2.0", note = "the agent probes the addresses itself")]
    pub async fn watch_generation(addresses: Addresses, tls: ClientTls) {
        loop {
            tokio::time::sleep(crate::retry::jittered(PROBE_INTERVAL)).await;
            for address in addresses.in_order().iter().skip(1) {
                if let Ok(other) = addresses.only(address) {
                    let _ = connect(&other, &tls, &ConnectOptions::default()).await;
                }
            }
        }
    }
}
