//! Tests backups taken from a PostgreSQL standby. The backup is consistent, and replay can continue from it through the
//! primary's archive. A standby that is promoted during the backup never produces a snapshot.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        exit_code::CONFLICT,
        transfers,
    },
    wait,
};
use std::{fs::File, io::Write as _, path::Path};

/// An archiving primary, its standby, and a source that is backed up from the standby.
struct Fixture {
    archiving: Archiving,
    standby: Server,
}

impl Fixture {
    fn start() -> Self {
        let mut archiving = Archiving::start(NO_FSYNC);
        let primary = &archiving.server;
        transfers::create_tables(primary, "");
        let mut standby = primary.standby(archiving.base.path(), "standby");
        standby.start();
        let config = &archiving.cluster.agent(AGENT).config;
        let text = std::fs::read_to_string(config).unwrap();
        // Allow the agent to read the standby's files too.
        let text = text.replacen(
            &format!("{:?}", primary.data()),
            &format!("{:?}, {:?}", primary.data(), standby.data()),
            1,
        );
        std::fs::write(config, text).unwrap();
        let mut file = File::options().append(true).open(config).unwrap();
        let connection = standby.connection();
        let user = rustix::fs::stat(standby.data()).unwrap().st_uid;
        let section = format!("\n[postgres.standby]\nconnection = \"{connection}\"\nuser = \"{user}\"\n");
        file.write_all(section.as_bytes()).unwrap();
        archiving.cluster.kill_agent(AGENT);
        archiving.cluster.start_agent(AGENT, None);
        archiving.cluster.wait_connected(AGENT);
        let fixture = Self { archiving, standby };
        fixture.apply_standby_source(SOURCE);
        fixture
    }

    fn apply_standby_source(&self, source: &str) {
        self.archiving.cluster.apply(&format!(
            "kind: Source\nname: {source}\npostgres: {{cluster: standby, fast_checkpoint: true}}\n"
        ));
    }

    fn limit_bandwidth(&self, bandwidth: &str) {
        self.archiving.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{cluster: standby, fast_checkpoint: true}}\n\
             limits: {{bandwidth: {bandwidth}}}\n"
        ));
    }

    fn transfers(&self) -> i64 {
        transfers::count(&self.archiving.server)
    }

    /// Waits until the standby has replayed every commit.
    fn catch_up(&self) {
        let lsn = self.archiving.server.query("SELECT pg_current_wal_flush_lsn()");
        wait::until("the standby to replay", || {
            let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'");
            (self.standby.query(&has_replayed) == "t").then_some(())
        });
    }

    /// Runs a backup. Returns the snapshot ID and the number of transfers that the standby had before the backup.
    fn backup(&self) -> (String, i64) {
        let before = transfers::count(&self.standby);
        let cluster = &self.archiving.cluster;
        let known_ids = cluster.snapshots(SOURCE);
        let _ = cluster.backup(SOURCE).ok();
        let mut new_ids = cluster.snapshots(SOURCE);
        new_ids.retain(|id| !known_ids.contains(id));
        assert_eq!(new_ids.len(), 1);
        (new_ids.remove(0), before)
    }

    fn restore(&self, selector: &str, to: &Path, extra_args: &[&str]) -> Output {
        let fixed = ["restore", selector, "--to", to.to_str().unwrap()];
        self.archiving.cluster.ctl(fixed.iter().chain(extra_args))
    }

    /// Starts a server on a restored directory, checks its contents, and stops it. Returns its number of transfers.
    fn check_restored(&self, to: &Path) -> i64 {
        let mut server = Server::at(to, &self.archiving.path("restored.socket"));
        server.start();
        wait::until("the server to accept writes", || {
            (server.query("SELECT pg_is_in_recovery()") == "f").then_some(())
        });
        let count = transfers::count(&server);
        transfers::check(&server);
        server.stop();
        count
    }

    /// Waits until no replication slot or session of a backup remains on the standby.
    fn wait_for_no_leftovers(&self) {
        wait::until("the backup to release its slot and session", || {
            let leftovers = self.standby.number(
                "SELECT (SELECT count(*) FROM pg_replication_slots) + \
                        (SELECT count(*) FROM pg_stat_activity WHERE application_name = 'holdfast')",
            );
            (leftovers == 0).then_some(())
        });
    }
}

#[test]
fn standby_backup_is_consistent_and_replays_the_primarys_archive() {
    let mut fixture = Fixture::start();
    let workload = fixture.archiving.workload(4, 300);
    let mut backups = Vec::new();
    for _ in 0..2 {
        let goal = fixture.transfers() + 100;
        wait::until("more transfers to commit", || {
            (fixture.transfers() >= goal).then_some(())
        });
        backups.push(fixture.backup());
        fixture.wait_for_no_leftovers();
    }
    assert!(workload.exited().is_none(), "{}", workload.tail(20));

    // Each backup restores on its own, before its last segment is archived.
    for (id, committed) in &backups {
        let to = fixture.archiving.path(&format!("end-{id}"));
        let _ = fixture.restore(&format!("{SOURCE}@{id}"), &to, &[]).ok();
        let found = fixture.check_restored(&to);
        assert!(found >= *committed, "{found} transfers of {committed}");
    }
    transfers::stop(&fixture.archiving.server, &workload);
    fixture.catch_up();
    let total_transfers = fixture.transfers();
    fixture.archiving.archive_all();

    // Replay uses the archived segment, not the backup's copy, which is valid only up to the backup's end.
    for (id, _) in &backups {
        let to = fixture.archiving.path(&format!("all-{id}"));
        let _ = fixture
            .restore(&format!("{SOURCE}@{id}"), &to, &["--latest"])
            .ok();
        assert_eq!(fixture.check_restored(&to), total_transfers);
    }
    let (id, committed) = &backups[1];
    let to = fixture.archiving.path("immediate");
    let _ = fixture
        .restore(&format!("{SOURCE}@{id}"), &to, &["--immediate"])
        .ok();
    let found = fixture.check_restored(&to);
    assert!((*committed..=total_transfers).contains(&found), "{found}");
    let _ = fixture.archiving.cluster.ctl(["verify", "--read-data"]).ok();

    // With a second source declared for the same PostgreSQL cluster, a request to back up the first source is refused
    // (exit code 11) while its backup is running.
    fixture.apply_standby_source("db1/again");
    fixture.limit_bandwidth("64KiB/s");
    let agent = fixture.archiving.cluster.agent_process(AGENT);
    let mark = agent.mark();
    let job = fixture.archiving.cluster.start_backup(SOURCE);
    agent.wait_for_phase(mark, "backup-start");
    agent.suspend();
    let _ = fixture
        .archiving
        .cluster
        .ctl(["backup", "run", SOURCE])
        .expect_code(CONFLICT);
    let _ = fixture.archiving.cluster.ctl(["job", "cancel", &job]).ok();
    agent.resume();
    fixture.standby.stop();
    fixture.archiving.server.stop();
}

#[test]
fn standby_promoted_during_a_backup_makes_no_snapshot() {
    let mut fixture = Fixture::start();
    let (first, _) = fixture.backup();
    let cluster = &fixture.archiving.cluster;
    fixture.archiving.server.execute(
        "CREATE TABLE filler AS SELECT i, md5(random()::text) AS text FROM generate_series(1, 200000) i",
    );
    fixture.catch_up();
    // The new data fits in one pack, whose upload is the last step before the backup stops. The limit prolongs it.
    fixture.limit_bandwidth("512KiB/s");
    let agent = cluster.agent_process(AGENT);
    let mark = agent.mark();
    let refused = std::thread::scope(|scope| {
        let backup = scope.spawn(|| cluster.backup(SOURCE));
        agent.wait_for_phase(mark, "upload");
        agent.suspend();
        assert_eq!(fixture.standby.query("SELECT pg_promote()"), "t");
        agent.resume();
        backup.join().unwrap()
    });
    fixture.apply_standby_source(SOURCE);
    let refused = refused.expect_code(CONFLICT);
    assert!(
        refused.stderr.contains("promoted during the backup")
            && refused.stderr.contains("run the backup again"),
        "{}",
        refused.stderr
    );
    assert_eq!(cluster.snapshots(SOURCE), [first]);
    fixture.wait_for_no_leftovers();

    let (id, _) = fixture.backup();
    let to = fixture.archiving.path("promoted");
    let _ = fixture.restore(&format!("{SOURCE}@{id}"), &to, &[]).ok();
    let _ = fixture.check_restored(&to);
    let label = cluster
        .ctl([
            "cat",
            &format!("{SOURCE}@{id}"),
            "/postgresql/backup/backup_label",
        ])
        .ok()
        .text();
    assert!(label.contains("START TIMELINE: 2"), "{label}");
    fixture.standby.stop();
    fixture.archiving.server.stop();
}
