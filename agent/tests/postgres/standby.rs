//! Tests backups of standby servers.

use crate::{
    backup::{Backups, runtime},
    cleanup::{BeforeEachPass, is_untouched, wait_until},
    server::Server,
};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_driver_postgres::source::{FileCapture, Part, identify_server, take};
use holdfast_engine::{engine::Outcome, selection::Selection};
use std::{fs, path::Path, sync::atomic::Ordering, time::Duration};

fn primary_and_standby(lines: &str) -> (Server, Server) {
    // WAL that the standby has not yet received must survive a checkpoint.
    let primary = Server::with(&format!("wal_keep_size = 1GB\n{lines}"));
    primary.execute("CREATE TABLE t AS SELECT n, md5(n::text) AS text FROM generate_series(1, 20000) AS n");
    let standby = Server::standby_of(&primary);
    (primary, standby)
}

fn catch_up(primary: &Server, standby: &Server) {
    let lsn = primary.query("SELECT pg_current_wal_flush_lsn()");
    wait_until("the standby replays", || {
        standby.query(&format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'")) == "t"
    });
}

fn failure(result: Result<holdfast_driver_postgres::source::StoredBackup>) -> Fault {
    match result {
        Ok(_) => panic!("the backup succeeded"),
        Err(error) => error,
    }
}

fn promote(standby: &Server) {
    assert_eq!(standby.query("SELECT pg_promote()"), "t");
}

/// Creates a server from the backup. With `in_recovery`, the server starts in archive recovery.
fn restore_to_new_server(backups: &Backups, outcome: &Outcome, in_recovery: bool) -> Server {
    Server::from_data(|data: &Path| {
        backups.restore(outcome, data);
        let settings = if in_recovery {
            fs::write(data.join("recovery.signal"), "").unwrap();
            "restore_command = 'false'\n"
        } else {
            ""
        };
        fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
    })
}

#[test]
fn a_standby_backup_under_write_load_restores_completely() {
    let (primary, standby) = primary_and_standby("");
    // Without a new checkpoint, the backup would start at the checkpoint of the standby's own base backup, whose
    // end-of-backup record is in the WAL.
    primary.execute("CREATE INDEX i ON t (text); CHECKPOINT");
    catch_up(&primary, &standby);
    let backups = Backups::of(&standby);
    let passes = BeforeEachPass(&backups, || {
        primary.execute("UPDATE t SET text = md5(text) WHERE n % 3 = 0; INSERT INTO t SELECT n, 'new' FROM generate_series(1, 5000) AS n; CHECKPOINT");
        catch_up(&primary, &standby);
        standby.execute("CHECKPOINT");
        primary.execute("UPDATE t SET text = md5(text) WHERE n % 7 = 0");
        catch_up(&primary, &standby);
    });
    let backup = runtime().block_on(take(&backups.request(), &passes)).unwrap();
    let outcome = backup.outcome;
    drop(backup.held);
    assert!(outcome.problems.is_empty(), "{:?}", outcome.problems);
    wait_until("the slot and session are released", || is_untouched(&standby));
    // Manifest version 2 keeps older programs, which do not support standby backups, from restoring this backup.
    assert_eq!(backups.manifest(&outcome)["holdfast_postgres_backup"], 2);
    let label = &backups.tree(&outcome, "/postgresql/backup")[Path::new("backup_label")].2;
    assert!(String::from_utf8_lossy(label).contains("BACKUP FROM: standby"));

    for in_recovery in [false, true] {
        let mut server = restore_to_new_server(&backups, &outcome, in_recovery);
        server.start();
        wait_until("the server accepts writes", || {
            server.query("SELECT pg_is_in_recovery()") == "f"
        });
        let rows = server.query("SELECT count(*) FROM t WHERE n <= 20000");
        assert!(rows.parse::<u32>().unwrap() >= 25_000, "{rows}");
        server.execute("CREATE EXTENSION amcheck; SELECT bt_index_check('i')");
        server.stop_with("fast");
    }
}

#[test]
fn promotion_fails_the_backup_and_the_next_uses_the_new_timeline() {
    let (_primary, standby) = primary_and_standby("");
    let mut backups = Backups::of(&standby);
    let passes = BeforeEachPass(&backups, || {
        if standby.query("SELECT pg_is_in_recovery()") == "t" {
            promote(&standby);
        }
    });
    let error = failure(runtime().block_on(take(&backups.request(), &passes)));
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    assert!(
        error.to_string().contains("promoted during the backup"),
        "{error}"
    );
    wait_until("the slot and session are released", || is_untouched(&standby));
    assert!(!backups.host.state.path().join("staging/0123_1").exists());

    let (outcome, _) = backups.back_up();
    let manifest = backups.manifest(&outcome);
    assert_eq!(
        (&manifest["timeline"], &manifest["holdfast_postgres_backup"]),
        (&2.into(), &1.into())
    );
}

#[test]
fn a_standby_that_receives_no_wal_is_detected() {
    let (mut primary, standby) = primary_and_standby("");
    // A role with only the privileges that a backup needs.
    primary.execute(
        "CREATE ROLE holdfast LOGIN REPLICATION;
         GRANT pg_read_all_settings TO holdfast;
         GRANT EXECUTE ON FUNCTION pg_backup_start(text, boolean), pg_backup_stop(boolean) TO holdfast;
         INSERT INTO t VALUES (0, 'more')",
    );
    catch_up(&primary, &standby);
    let mut backups = Backups::of(&standby);
    backups.connection = format!(
        "host={} user=holdfast dbname=postgres",
        standby.socket_dir().display()
    );
    // `alone_at` is the WAL segment at which a standby that receives no WAL has stopped.
    let alone_at = || {
        runtime()
            .block_on(identify_server(&backups.request()))
            .unwrap()
            .alone_at
    };
    assert_eq!(alone_at(), None);
    let segment = primary.query("SELECT pg_walfile_name(pg_current_wal_flush_lsn())");
    primary.stop_with("immediate");
    wait_until("the standby has lost its primary", || {
        standby.query("SELECT count(*) FROM pg_stat_wal_receiver") == "0"
    });
    assert_eq!(alone_at().map(|at| at.to_string()), Some(segment));
    // The standby lost its primary only just now, so its data is still current.
    let (outcome, _) = backups.back_up();
    assert!(outcome.problems.is_empty(), "{:?}", outcome.problems);
}

/// A pass that promotes the standby and then runs until it is cancelled.
struct EndlessPass<'b>(&'b Backups, &'b Server);

impl FileCapture for EndlessPass<'_> {
    async fn pass(&self, _: Selection, _: Part) -> Result<Outcome> {
        promote(self.1);
        while !self.0.cancel.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Err(fault::interrupted("told to"))
    }
}

#[test]
fn nothing_more_is_read_once_a_standby_is_promoted() {
    let (_primary, standby) = primary_and_standby("");
    let backups = Backups::of(&standby);
    let error = failure(runtime().block_on(take(&backups.request(), &EndlessPass(&backups, &standby))));
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    wait_until("the slot and session are released", || is_untouched(&standby));
}

#[test]
fn a_standby_backup_is_refused_without_full_page_writes() {
    let (primary, standby) = primary_and_standby("full_page_writes = off");
    primary.execute("INSERT INTO t VALUES (0, 'more'); CHECKPOINT");
    catch_up(&primary, &standby);
    let error = failure(Backups::of(&standby).try_back_up());
    assert!(error.to_string().contains("full_page_writes"), "{error}");
    wait_until("the slot and session are released", || is_untouched(&standby));
}
