//! Detects a smart shutdown, which waits for all sessions without notifying them.

use super::{ReplicationConnection, unavailable};
use crate::config::ServerSettings;
use holdfast_core::Fault;
use std::time::Duration;

/// Begins the error for the SQLSTATE `cannot_connect_now`, whose own text depends on the server's language.
pub(super) const NOT_ACCEPTING: &str = "the server is not accepting connections";
/// The interval between test logins.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until a server on which the caller has a session is shutting down.
pub(in crate::source) async fn wait_for_shutdown(settings: &ServerSettings, database: Option<&str>) -> Fault {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match ReplicationConnection::open(settings, "holdfast", "false", database).await {
            Ok(mut connection) => connection.close().await,
            Err(error) if error.to_string().contains(NOT_ACCEPTING) => {
                return unavailable("the server is shutting down");
            }
            Err(_) => {}
        }
    }
}
