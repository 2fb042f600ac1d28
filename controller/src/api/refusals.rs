//! Audits the refused calls of users. Audit records are never pruned, so their rate is bounded. No call waits for its
//! record.

use super::{authorise::CatalogAuthorizer, rules};
use crate::{
    catalog::{Actor, Command, audit::AuditChange},
    error::Error,
    raft::Catalog,
    replacement::Gate,
    scope::actor_of,
};
use holdfast_core::{Code, ErrorKind, Fault, UnixMillis, unix_millis};
use holdfast_net::{Identity, Role, pki::verify::Authorizer};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// The period in which a user's refused calls of one method share a record.
const PERIOD_MS: u64 = 3600 * 1000;
/// Maximum number of methods that are named per user and period.
const NAMED_MAX: usize = 16;
/// The object of the one record for all methods beyond [`NAMED_MAX`].
const OTHER_METHODS: &str = "other methods";
/// Maximum number of records per period, for all users together.
const RECORDS_MAX: usize = 1024;
/// Maximum number of records that wait for the catalog.
const PENDING_MAX: usize = 1024;
/// Interval between checks for free space while a record waits for it.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
struct RefusedCall {
    actor: Actor,
    method: &'static str,
}

/// The records since `started_at`.
#[derive(Default)]
struct Period {
    started_at: UnixMillis,
    recorded: Vec<RefusedCall>,
}

impl Period {
    /// Returns the record to write, unless an earlier one covers the call or the limit has been reached.
    fn admit(&mut self, mut call: RefusedCall, now: UnixMillis) -> Option<RefusedCall> {
        if now.abs_diff(self.started_at) >= PERIOD_MS {
            self.started_at = now;
            self.recorded.clear();
        }
        let own = self.recorded.iter().filter(|known| known.actor == call.actor);
        let count = own.count();
        if count > NAMED_MAX || self.recorded.len() >= RECORDS_MAX || self.recorded.contains(&call) {
            return None;
        }
        if count == NAMED_MAX {
            call.method = OTHER_METHODS;
        }
        self.recorded.push(call.clone());
        Some(call)
    }
}

/// A [`CatalogAuthorizer`] that also queues the audit records of refused calls.
pub(crate) struct AuditingAuthorizer {
    checks: CatalogAuthorizer,
    gate: Arc<Gate>,
    period: Mutex<Period>,
    sender: mpsc::Sender<RefusedCall>,
    /// Locked by the writer of the current tenure.
    pending: tokio::sync::Mutex<mpsc::Receiver<RefusedCall>>,
}

impl AuditingAuthorizer {
    pub fn new(catalog: &Catalog, gate: Arc<Gate>) -> Self {
        let (sender, pending) = mpsc::channel(PENDING_MAX);
        Self {
            checks: CatalogAuthorizer(catalog.view()),
            gate,
            period: Mutex::default(),
            sender,
            pending: tokio::sync::Mutex::new(pending),
        }
    }

    /// Writes the queued records until the tenure's runtime stops.
    pub async fn write_records(self: Arc<Self>, catalog: Catalog) {
        let mut pending = self.pending.lock().await;
        while let Some(RefusedCall { actor, method }) = pending.recv().await {
            while catalog.is_short_of_space() {
                tokio::time::sleep(SPACE_POLL_INTERVAL).await;
            }
            let command = Command::Audit(AuditChange::RefusedCall {
                method: method.into(),
            });
            match catalog.propose(actor.clone(), None, command).await {
                Ok(_) => {}
                // The catalog records this command by refusing it.
                Err(Error::Refused(refusal)) if refusal.kind == ErrorKind::Denied => {}
                Err(error) => tracing::warn!(%actor, method, %error, "cannot audit a refused call"),
            }
        }
    }
}

impl Authorizer for AuditingAuthorizer {
    fn check(&self, identity: &Identity) -> Result<(), String> {
        // The catalog of an unfinished replacement is incomplete, so `check_call` asks the client to wait instead.
        if self.gate.admit(identity).is_err() {
            return Ok(());
        }
        self.checks.check(identity)
    }

    fn check_call(&self, identity: &Identity, path: &str) -> Result<(), Fault> {
        self.gate.admit(identity)?;
        // The gate may have opened since `check`.
        if self.gate.was_closed() {
            let revoked = |reason| Fault::new(ErrorKind::Denied, format!("{}: {reason}", identity.actor()));
            self.checks.check(identity).map_err(revoked)?;
        }
        self.checks.check_call(identity, path)
    }

    fn observe_failure(&self, identity: &Identity, path: &str, fault: &Fault) {
        let is_refusal = fault.kind == ErrorKind::Denied || fault.code == Some(Code::OutOfScope);
        if identity.role != Role::User || !is_refusal {
            return;
        }
        // Only known names are recorded, so that a caller cannot choose the text of a record.
        let Some(method) = rules::method(path) else { return };
        let (actor, now) = (actor_of(identity), unix_millis(holdfast_core::now()));
        let admitted = self.period.lock().admit(RefusedCall { actor, method }, now);
        if let Some(call) = admitted
            && let Err(error) = self.sender.try_send(call)
        {
            tracing::warn!(actor = %identity.actor(), method, %error, "cannot audit a refused call");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(user: usize, method: &'static str) -> RefusedCall {
        let actor = Actor::User {
            name: format!("user{user}").parse().unwrap(),
            incarnation: 1,
        };
        RefusedCall { actor, method }
    }

    #[test]
    fn a_user_has_a_bounded_number_of_records_per_period() {
        let mut period = Period::default();
        for number in 0..NAMED_MAX {
            let named = call(1, format!("Method{number}").leak());
            assert_eq!(period.admit(named.clone(), 0), Some(named.clone()));
            assert_eq!(period.admit(named, 0), None);
        }
        assert_eq!(period.admit(call(1, "A"), 0), Some(call(1, OTHER_METHODS)));
        assert_eq!(period.admit(call(2, "B"), 0), Some(call(2, "B")));
        assert_eq!(period.admit(call(1, "B"), PERIOD_MS - 1), None);
        assert_eq!(period.admit(call(1, "B"), PERIOD_MS), Some(call(1, "B")));
    }

    #[test]
    fn all_users_share_a_limit() {
        let mut period = Period::default();
        let admitted = (0..=RECORDS_MAX).filter_map(|user| period.admit(call(user, "A"), 0));
        assert_eq!(admitted.count(), RECORDS_MAX);
    }
}
