//! Shares a recent login between the handles of this process. A login takes about 15 round trips, and the steps of an
//! admission test each open the location.

use super::{
    access::Access,
    session::{Outcome, Session},
};
use parking_lot::Mutex;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// Maximum age of a login that is shared.
const AGE_MAX: Duration = Duration::from_secs(10);
/// How long a session stays open after its handle is dropped.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum number of logins that are remembered.
const LOGINS_MAX: usize = 64;

static RECENT: Mutex<Vec<Login>> = Mutex::new(Vec::new());

struct Login {
    /// See [`Access::login_digest`].
    digest: Vec<u8>,
    at: Instant,
    session: Weak<Session>,
}

/// Returns a session that was recently opened with the same account and keys, or else a new one.
pub(super) async fn session(access: &Arc<Access>) -> Outcome<Arc<Session>> {
    let digest = access.login_digest();
    if let Some(session) = find(&digest) {
        return Ok(session);
    }
    let session = Session::connect(access).await?;
    let mut recent = RECENT.lock();
    if recent.len() < LOGINS_MAX {
        recent.push(Login {
            digest,
            at: Instant::now(),
            session: Arc::downgrade(&session),
        });
    }
    Ok(session)
}

fn find(digest: &[u8]) -> Option<Arc<Session>> {
    let mut recent = RECENT.lock();
    recent.retain(|login| login.at.elapsed() < AGE_MAX);
    let matching = recent.iter().filter(|login| login.digest == digest);
    matching
        .filter_map(|login| login.session.upgrade())
        .find(|session| session.is_open())
}

/// Ends the sharing of all logins so far. Handles keep the sessions that they already use.
pub(super) fn forget() {
    RECENT.lock().clear();
}

/// Keeps a session open for a moment, so that the next handle can use it.
pub(super) fn linger(session: Arc<Session>) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(async move {
            tokio::time::sleep(LINGER).await;
            drop(session);
        });
    }
}
