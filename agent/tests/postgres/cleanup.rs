//! Tests that a cancelled or failed backup leaves nothing behind on the server or the host.

use crate::{
    backup::{Backups, runtime, stop},
    server::Server,
};
use holdfast_core::{ErrorKind, Fault, Result};
use holdfast_driver_postgres::source::{FileCapture, Part, take};
use holdfast_engine::{engine::Outcome, selection::Selection};
use std::time::{Duration, Instant};

/// Maximum wait for a condition that should hold immediately.
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{description}");
    }
}

/// Whether the server has no replication slot and no Holdfast session left.
pub fn is_untouched(server: &Server) -> bool {
    server.query(
        "SELECT (SELECT count(*) FROM pg_replication_slots) + \
                (SELECT count(*) FROM pg_stat_activity WHERE application_name = 'holdfast')",
    ) == "0"
}

/// Wraps `Backups` and calls the closure before each pass.
pub struct BeforeEachPass<'b, F>(pub &'b Backups, pub F);

impl<F: Fn() + Sync> FileCapture for BeforeEachPass<'_, F> {
    async fn pass(&self, selection: Selection, part: Part) -> Result<Outcome> {
        (self.1)();
        self.0.pass(selection, part).await
    }
}

#[test]
fn a_cancelled_backup_leaves_no_slot() {
    let server = Server::new();
    let backups = Backups::of(&server);
    let passes = BeforeEachPass(&backups, || {
        assert_eq!(
            server.query(
                "SELECT count(*) FROM pg_replication_slots WHERE temporary AND restart_lsn IS NOT NULL"
            ),
            "1"
        );
        stop(&backups.cancel);
    });
    let Err(error) = runtime().block_on(take(&backups.request(), &passes)) else {
        panic!("the cancelled backup succeeded")
    };
    assert_eq!(error.kind, ErrorKind::Interrupted, "{error}");
    wait_until("the slot and session are released", || is_untouched(&server));
    wait_until("the server logs the aborted backup", || {
        server.log().contains("aborting backup")
    });
}

#[test]
fn a_backup_that_waits_for_a_checkpoint_stops_at_once() {
    let server = Server::without_checksums("checkpoint_timeout = 1d\nmax_wal_size = 1GB");
    server.execute("CREATE TABLE t AS SELECT generate_series(1, 300000) AS n");
    let backups = Backups::of(&server);
    let mut request = backups.request();
    request.fast_checkpoint = false;
    let runtime = runtime();
    let result = std::thread::scope(|scope| {
        let running = scope.spawn(|| runtime.block_on(take(&request, &backups)).map(drop));
        wait_until("the backup waits for the checkpoint", || {
            let waits = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'holdfast' AND wait_event LIKE 'Checkpoint%'";
            server.query(waits) == "1"
        });
        stop(&backups.cancel);
        running.join().unwrap()
    });
    assert!(
        matches!(
            result,
            Err(Fault {
                kind: ErrorKind::Interrupted,
                ..
            })
        ),
        "{result:?}"
    );
    wait_until("the slot and session are released", || is_untouched(&server));
}

#[test]
fn a_terminated_session_fails_the_backup() {
    let server = Server::new();
    let backups = Backups::of(&server);
    let passes = BeforeEachPass(&backups, || {
        server.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'holdfast'",
        );
    });
    let Err(error) = runtime().block_on(take(&backups.request(), &passes)) else {
        panic!("the backup succeeded although its session was terminated")
    };
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    wait_until("the slot and session are released", || is_untouched(&server));
}
