//! Detects a smart shutdown, which waits for all sessions without notifying them.

use super::{ReplicationConnection, sql_state, unavailable};
use crate::config::ServerSettings;
use holdfast_core::Fault;
use std::time::Duration;
use tokio_postgres::error::SqlState;

/// The interval between test logins.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until a server on which the caller has a session is shutting down.
pub(in crate::source) async fn wait_for_shutdown(settings: &ServerSettings, database: Option<&str>) -> Fault {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match ReplicationConnection::open(settings, "holdfast", "false", database).await {
            Ok(mut connection) => connection.close().await,
            Err(error) if sql_state(&error) == Some(&SqlState::CANNOT_CONNECT_NOW) => {
                return unavailable("the server is shutting down");
            }
            Err(_) => {}
        }
    }
}
