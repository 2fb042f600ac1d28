//! Leases of sessions, renewed over a connection of their own: behind a pack on a slow line a sign of life would come too late.

use crate::{remote::data_client, state::State};
use holdfast_core::ErrorKind;
use holdfast_net::{
    Fault,
    client::{ClientTls, ConnectOptions, Connection, connect},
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

/// Longest wait for one answer, and between attempts when none comes.
const ATTEMPT: Duration = Duration::from_secs(5);

/// Since when the requests that keep a session open have failed.
#[derive(Clone, Default)]
pub(crate) struct Outage(Arc<Mutex<Option<Instant>>>);

impl Outage {
    /// Records the result of a request.
    pub fn record(&self, has_failed: bool) {
        let mut since = self.0.lock();
        *since = has_failed.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Zero if the last request succeeded.
    pub fn duration(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Renews a lease until aborted; sets `over` when it is lost.
pub(crate) fn renew(
    state: Arc<State>,
    tls: ClientTls,
    session: SessionRef,
    ttl: Duration,
    over: Arc<AtomicBool>,
    outage: Outage,
) -> tokio::task::JoinHandle<()> {
    let every = (ttl / 3).max(Duration::from_millis(100));
    tokio::spawn(async move {
        let mut connection = None;
        let mut pause = every;
        loop {
            tokio::time::sleep(pause).await;
            pause = every;
            let renewed = renew_once(&state, &tls, &session, &mut connection).await;
            outage.record(renewed.is_err());
            let Err(fault) = renewed else {
                continue;
            };
            tracing::warn!(%fault, "the lease was not renewed");
            if matches!(fault.kind, ErrorKind::Fenced | ErrorKind::Denied) {
                over.store(true, Ordering::Relaxed);
                return;
            }
            // A connection that a firewall forgot carries nothing any more, and nobody says so.
            connection = None;
            pause = every.min(ATTEMPT);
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
                call_timeout: Some(ATTEMPT),
                ..ConnectOptions::default()
            };
            connection.insert(connect(&state.addresses, tls, &options).await?)
        }
    };
    let request = RenewLeaseRequest {
        session: Some(session.clone()),
    };
    data_client(open.clone()).renew_lease(request).await?;
    Ok(())
}
