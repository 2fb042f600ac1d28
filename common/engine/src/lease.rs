//! Renews the leases of sessions. Renewals use a dedicated connection, because one that is queued behind a pack on a
//! slow link would arrive too late.

use crate::{remote::data_client, state::State};
use holdfast_core::{ErrorKind, Fault};
use holdfast_net::{
    client::{ClientTls, ConnectOptions, Connection, connect},
    status::from_status,
};
use holdfast_proto::v1::{RenewLeaseRequest, SessionRef};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// Timeout for one renewal, and the maximum pause after a failed one.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks how long a job's requests to the controllers have been failing.
#[derive(Clone, Default)]
pub struct Outage(Arc<Mutex<Option<Instant>>>);

impl Outage {
    /// Records the result of a request.
    pub fn record(&self, has_failed: bool) {
        let mut since = self.0.lock();
        *since = has_failed.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns how long requests have been failing; zero if the last one succeeded.
    pub fn duration(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Spawns a task that renews a lease until it is aborted. The task sets `lost` if the lease is lost.
pub fn renew(
    state: Arc<State>,
    tls: ClientTls,
    session: SessionRef,
    ttl: Duration,
    lost: Arc<AtomicBool>,
    outage: Outage,
) -> tokio::task::JoinHandle<()> {
    // Renew three times per lease period, so that a failed attempt can be repeated in time.
    let interval = (ttl / 3).max(Duration::from_millis(100));
    tokio::spawn(async move {
        let mut connection = None;
        let mut pause = interval;
        loop {
            tokio::time::sleep(pause).await;
            pause = interval;
            let renewed = renew_once(&state, &tls, &session, &mut connection).await;
            outage.record(renewed.is_err());
            let Err(fault) = renewed else {
                continue;
            };
            tracing::warn!(%fault, "the lease was not renewed");
            if matches!(fault.kind, ErrorKind::Fenced | ErrorKind::Denied) {
                lost.store(true, Ordering::Relaxed);
                return;
            }
            // Reconnect, because a firewall may have silently dropped the connection.
            connection = None;
            pause = interval.min(ATTEMPT_TIMEOUT);
        }
    })
}

async fn renew_once(
    state: &State,
    tls: &ClientTls,
    session: &SessionRef,
    connection: &mut Option<Connection>,
) -> Result<(), Fault> {
    let open = match connection {
        Some(open) => open,
        None => {
            let options = ConnectOptions {
                call_timeout: Some(ATTEMPT_TIMEOUT),
                ..ConnectOptions::default()
            };
            connection.insert(connect(&state.addresses, tls, &options).await?)
        }
    };
    let request = RenewLeaseRequest {
        session: Some(session.clone()),
    };
    data_client(open.clone())
        .renew_lease(request)
        .await
        .map_err(from_status)?;
    Ok(())
}
