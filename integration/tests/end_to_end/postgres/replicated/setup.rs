//! `protect postgres` on the nodes of a cluster that has no failover manager.

use super::hosts::{Hosts, SLOT_IS_CURRENT, SLOTS, UNFINISHED};
use holdfast_integration::{
    harness::{
        Server,
        exit_code::{CONFLICT, FINDINGS},
        managed::programs,
    },
    wait,
};
use std::{env, fs, io::Write as _, path::Path};

pub(super) const SOURCE: &str = "db1/postgres";
pub(super) const NOTES: &str = "SELECT string_agg(note, ' ' ORDER BY id) FROM notes";
/// Selects another version than 15. Its programs must also be in `PATH`.
pub(super) const VERSION_VARIABLE: &str = "HOLDFAST_POSTGRES_VERSION";
const ROLES: &str = "SELECT count(*) FROM pg_roles WHERE rolname LIKE 'holdfast%'";

pub(super) fn append(server: &Server, file: &str, text: &str) {
    let mut file = fs::File::options()
        .append(true)
        .open(server.data().join(file))
        .unwrap();
    writeln!(file, "{text}").unwrap();
}

/// Starts a primary that admits no role but `postgres`.
pub(super) fn primary(base: &Path) -> Server {
    let major = env::var(VERSION_VARIABLE).map_or(15, |major| major.parse().unwrap());
    let mut server = Server::init_with(base, "db1", &programs(major), &["--wal-segsize=1"]);
    let rules = "local all postgres trust\nlocal replication postgres trust\n";
    fs::write(server.data().join("pg_hba.conf"), rules).unwrap();
    server.start();
    server.execute("CREATE TABLE notes (id serial, note text)");
    server
}

pub(super) fn standby(primary: &Server, name: &str) -> Server {
    let mut server = primary.standby(primary.data().parent().unwrap(), name);
    server.set_option(&format!("cluster_name={name}"));
    server.start();
    await_true(
        &server,
        "SELECT count(*) = 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'",
    );
    server
}

pub(super) fn await_true(server: &Server, query: &str) {
    wait::until(query, || (server.query(query) == "t").then_some(()));
}

pub(super) fn note(server: &Server, text: &str) {
    server.execute(&format!("INSERT INTO notes (note) VALUES ('{text}')"));
}

/// Starts a stopped server as a standby.
pub(super) fn follow(server: &mut Server, primary: &Server) {
    let setting = format!(
        "primary_conninfo = 'host={} user=postgres'",
        primary.socket_dir().display()
    );
    append(server, "postgresql.auto.conf", &setting);
    fs::write(server.data().join("standby.signal"), "").unwrap();
    Server::chown_all(server.data());
    server.start();
}

/// Makes a standby accept writes without a promotion.
fn detach(server: &mut Server) {
    server.stop();
    fs::remove_file(server.data().join("standby.signal")).unwrap();
    server.start();
}

pub(super) fn switch(from: &mut Server, to: &Server) {
    from.stop();
    to.execute("SELECT pg_promote()");
    follow(from, to);
}

/// Protects a pair whose hosts share a vault. Both commands run at the same time as far as possible.
fn protect_pair(first: &Server, second: &Server) -> Hosts {
    let hosts = Hosts::start(&["db1", "db2 --vault db1"]);
    std::thread::scope(|scope| {
        scope.spawn(|| hosts.protect("db1", first.data(), "").ok());
        wait::until("the first change", || {
            hosts.dir("db1").join("agent.d").exists().then_some(())
        });
        let _ = hosts.protect("db2", second.data(), "").ok();
    });
    assert_eq!(hosts.sources(), [SOURCE]);
    hosts
}

#[test]
fn a_host_with_its_own_backups_is_approved_receives_new_keys_and_leaves() {
    let base = Server::base();
    let mut db1 = primary(base.path());
    let mut db2 = standby(&db1, "db2");
    let hosts = Hosts::start(&["db1", "db2"]);
    fs::create_dir(hosts.dir("etc")).unwrap();
    fs::write(hosts.dir("etc").join("file"), "content").unwrap();
    let _ = hosts.agent("db2", "protect files etc --yes").ok();
    let _ = hosts.protect("db1", db1.data(), "").ok();
    let row = hosts.await_node("db2", "member", false);
    assert!(row["problem"].as_str().unwrap().contains("no agent"), "{row}");

    let request = hosts.protect("db2", db2.data(), "").expect_code(UNFINISHED);
    let test_restore = format!("verify {SOURCE} --test-restore --agent db2 --wait");
    assert!(hosts.ctl(&test_restore).stderr.contains("does not have the keys"));
    hosts.follow_advice(&request.stderr);
    hosts.await_node("db2", "ready", true);
    assert!(
        hosts
            .ctl(&format!("check {SOURCE}"))
            .ok()
            .text()
            .contains("db2: standby on timeline 1, ready")
    );
    assert!(hosts.ctl("key rotate db1").ok().text().contains("db2"));
    note(&db1, "before");
    hosts.agents["db2"].suspend();
    switch(&mut db1, &db2);
    note(&db2, "after");
    // Until its agent creates the slot, only the setting that `protect` has made retains this WAL.
    for _ in 0..3 {
        db2.execute("SELECT pg_switch_wal()");
        db2.execute("CHECKPOINT");
    }
    hosts.agents["db2"].resume();
    hosts.await_protected(SOURCE, "db2");
    assert_eq!(hosts.cluster.snapshots(SOURCE).len(), 1);
    assert_eq!(hosts.query_copy(SOURCE, NOTES), "before after");
    assert_eq!(hosts.back_up(SOURCE), "db2");
    assert_eq!(
        hosts.query_copy(&format!("{SOURCE}@latest --immediate"), NOTES),
        "before after"
    );
    let _ = hosts.ctl(&test_restore).ok();
    await_true(&db1, SLOT_IS_CURRENT);
    // The member's own sources stay in its own vault.
    assert_eq!(hosts.back_up("db2/files"), "db2");
    let refusal = hosts.ctl("verify db2/files --test-restore --agent db1 --wait");
    assert!(refusal.stderr.contains("does not have the keys"));

    // Repeating the set-up changes no password, and the role is kept until the last host leaves.
    let _ = hosts.protect("db1", db1.data(), "").ok();
    let _ = hosts.protect("db2", db2.data(), "").ok();
    let _ = hosts.protect("db1", db1.data(), "--undo").expect_code(CONFLICT);
    let _ = hosts.protect("db2", db2.data(), "--undo").ok();
    assert_eq!((db2.number(ROLES), db2.number(SLOTS)), (1, 0));
    assert!(hosts.ctl(&test_restore).stderr.contains("does not have the keys"));
    switch(&mut db2, &db1);
    hosts.await_protected(SOURCE, "db1");
    let _ = hosts.protect("db1", db1.data(), "--undo").ok();
    assert_eq!((db1.number(ROLES), db1.number(SLOTS)), (0, 0));
    await_true(&db1, "SELECT current_setting('wal_keep_size') = '0'");
}

#[test]
fn removing_a_member_ends_its_access_to_the_database() {
    let base = Server::base();
    let db1 = primary(base.path());
    let (db2, db3) = (standby(&db1, "db2"), standby(&db1, "db3"));
    let hosts = Hosts::start(&["db1", "db2", "db3"]);
    let _ = hosts.protect("db1", db1.data(), "").ok();
    for (name, server) in [("db2", &db2), ("db3", &db3)] {
        hosts.follow_advice(&hosts.protect(name, server.data(), "").stderr);
        hosts.await_node(name, "ready", true);
    }
    let password_of =
        |name: &str| fs::read_to_string(hosts.dir(name).join("agent.d/source-postgres.password")).unwrap();
    let role = db1.query("SELECT rolname FROM pg_roles WHERE rolname LIKE 'holdfast%'");
    let logs_in = |password: &str| {
        let mut psql = db1.client("psql");
        psql.env("PGPASSWORD", password)
            .args(["-Xw", "-U", &role, "-c", "SELECT"]);
        psql.output().unwrap().status.success()
    };
    let old = password_of("db3");
    assert!(logs_in(&old));

    let _ = hosts.ctl(&format!("agent remove-member {SOURCE} db3")).ok();
    wait::until("the new password", || (password_of("db2") != old).then_some(()));
    assert!(logs_in(&password_of("db2")) && !logs_in(&password_of("db3")));
    hosts.await_protected(SOURCE, "db1");
    hosts.await_node("db2", "ready", true);
    assert_eq!(hosts.back_up(SOURCE), "db1");
}

#[test]
fn the_standbys_can_be_protected_before_their_primary() {
    let base = Server::base();
    let mut db1 = primary(base.path());
    let (db2, db3) = (standby(&db1, "db2"), standby(&db1, "db3"));
    let hosts = Hosts::start(&["db1", "db2", "db3"]);
    let _ = hosts.protect("db2", db2.data(), "").expect_code(UNFINISHED);
    // A clone with a standby of its own has the same timeline.
    let mut clone = standby(&db1, "clone");
    detach(&mut clone);
    let clone_standby = standby(&clone, "clone2");
    for server in &[clone, clone_standby] {
        assert!(
            hosts
                .protect("db3", server.data(), "--dry-run")
                .ok()
                .text()
                .contains("as db3/postgres:")
        );
    }
    let _ = hosts.protect("db3", db3.data(), "").expect_code(UNFINISHED);
    hosts.follow_advice(
        &hosts
            .protect("db1", db1.data(), "")
            .expect_code(UNFINISHED)
            .stderr,
    );
    let _ = hosts.protect("db1", db1.data(), "").ok();
    assert_eq!(hosts.sources(), ["db2/postgres"]);
    hosts.await_node("db2", "ready", true);
    note(&db1, "before");
    switch(&mut db1, &db3);
    note(&db3, "after");
    hosts.await_protected("db2/postgres", "db3");
    assert_eq!(hosts.query_copy("db2/postgres", NOTES), "before after");
}

#[test]
fn neither_a_clone_nor_a_promoted_test_copy_captures_the_source() {
    let base = Server::base();
    let mut db1 = primary(base.path());
    let db2 = standby(&db1, "db2");
    let mut hosts = protect_pair(&db1, &db2);
    let clone = standby(&db1, "clone");
    clone.execute("SELECT pg_promote()");
    hosts.join("clone --vault db1");
    let plan = hosts.protect("clone", clone.data(), "--dry-run").ok().text();
    assert!(plan.contains("as clone/postgres:"));

    db2.execute("SELECT pg_promote()");
    note(&db2, "test");
    note(&db1, "real");
    hosts.await_status("the second primary", |status| {
        status["recoverable"][0]["reason"] == "two-primaries"
    });
    // It remains known without its agent.
    hosts.agents.remove("db2");
    hosts.await_node("db2", "role", "offline");
    let status = hosts.ctl("status --check").expect_code(FINDINGS).text();
    hosts.cluster.apply(&format!(
        "kind: RecoveryPlan\nname: db\nsteps: [{{name: db, restore: {{source: {SOURCE}, agent: db1, to: /srv/restored}}}}]\n"
    ));
    let check = hosts.ctl("plan check db").expect_code(FINDINGS).text();
    assert!(check.contains("second primary"), "{check}");
    let refusal = hosts
        .try_query_copy(SOURCE, NOTES)
        .unwrap_err()
        .expect_code(CONFLICT);
    assert!(
        refusal.stderr.contains("db2, which is a second primary"),
        "{refusal:?}"
    );
    assert_eq!(
        hosts.query_copy(&format!("{SOURCE} --accept-loss"), NOTES),
        "real"
    );
    hosts.follow_advice(&status[status.find("holdfastctl agent set-test").expect(&status)..]);
    hosts.start_agent("db2");
    hosts.await_node("db2", "role", "copy");
    wait::until("the declared test to cause no finding", || {
        (hosts.ctl("status --check").code == 0).then_some(())
    });
    assert_eq!(hosts.back_up(SOURCE), "db1");
    let _ = hosts
        .ctl(&format!("backup run {SOURCE} --agent db2"))
        .expect_code(CONFLICT);
    // The copy remains one while the primary is down, even after its agent has restarted.
    db1.stop();
    hosts.await_node("db1", "role", "down");
    hosts.agents.remove("db2");
    hosts.start_agent("db2");
    let is_refusal = |line: &str| line.contains("set-primary");
    let refusal = hosts.agents["db2"]
        .wait_for_line(0, wait::TIMEOUT, is_refusal)
        .unwrap();
    hosts.await_node("db2", "role", "copy");
    assert_eq!(hosts.query_copy(SOURCE, NOTES), "real");

    hosts.follow_advice(&refusal);
    hosts.await_status("db2 to stream", |status| {
        status["streams"][0]["state"] == "streaming"
    });
    assert_eq!(hosts.back_up(SOURCE), "db2");
    assert_eq!(hosts.query_copy(SOURCE, NOTES), "test");

    // The former primary returns without a rewind, and is the only member that is connected.
    follow(&mut db1, &db2);
    assert_eq!(hosts.await_node("db1", "role", "standby")["ready"], false);
    hosts.agents.remove("db2");
    hosts.await_node("db2", "role", "offline");
    let backup = hosts
        .ctl(&format!("backup run {SOURCE} --wait"))
        .expect_code(CONFLICT);
    assert!(
        backup.stderr.contains("continued on a later one"),
        "{}",
        backup.stderr
    );
}

#[test]
fn a_former_primary_replaces_its_stopped_successor_only_with_a_standby() {
    let base = Server::base();
    let mut db1 = primary(base.path());
    let mut db2 = standby(&db1, "db2");
    let hosts = protect_pair(&db1, &db2);
    hosts.await_node("db2", "ready", true);
    db1.stop();
    db2.execute("SELECT pg_promote()");
    note(&db2, "failover");
    hosts.await_protected(SOURCE, "db2");
    db2.stop();
    db1.start();
    hosts.await_node("db1", "role", "copy");
    let _ = hosts.ctl("status --check").expect_code(FINDINGS);
    let _ = hosts
        .try_query_copy(SOURCE, NOTES)
        .unwrap_err()
        .expect_code(CONFLICT);
    assert_eq!(
        hosts.query_copy(&format!("{SOURCE} --accept-loss"), NOTES),
        "failover"
    );

    note(&db1, "failback");
    fs::remove_dir_all(db2.data()).unwrap();
    let _rebuilt = standby(&db1, "db2");
    hosts.await_protected(SOURCE, "db1");
    assert_eq!(hosts.query_copy(SOURCE, NOTES), "failback");
}

#[test]
fn a_promotion_is_reported_until_its_wal_is_stored() {
    let base = Server::base();
    let mut db1 = primary(base.path());
    let db2 = standby(&db1, "db2");
    let mut hosts = protect_pair(&db1, &db2);
    hosts.await_node("db2", "ready", true);
    // Without a free slot, the state after the promotion lasts until the test ends it.
    hosts.agents.remove("db2");
    await_true(&db2, &format!("SELECT ({SLOTS}) = 0"));
    db2.execute(
        "SELECT pg_create_physical_replication_slot('filler_' || n) FROM generate_series(1, \
         current_setting('max_replication_slots')::int - (SELECT count(*)::int FROM pg_replication_slots)) n",
    );
    hosts.start_agent("db2");
    hosts.await_status("the missing slot", |status| {
        status["source_members"]
            .to_string()
            .contains("cannot keep the agent's slot")
    });
    hosts.agents.remove("db1");
    db1.stop();
    db2.execute("SELECT pg_promote()");
    note(&db2, "after");

    hosts.await_status("the promotion", |status| {
        status["recoverable"][0]["reason"] == "promoted"
    });
    let _ = hosts.ctl("status --check").expect_code(FINDINGS);
    let target = base.path().join("early");
    let early = hosts.ctl(&format!("restore {SOURCE} --to {} --dry-run", target.display()));
    assert!(
        early.stderr.contains("db2 was promoted to timeline 2"),
        "{early:?}"
    );

    db2.execute(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name LIKE 'filler%'",
    );
    hosts.await_status("the new timeline", |status| {
        status["streams"][0]["state"] == "streaming" && status["recoverable"][0]["reason"] == "end-of-archive"
    });
    assert_eq!(hosts.back_up(SOURCE), "db2");
    assert_eq!(hosts.query_copy(SOURCE, NOTES), "after");
}

#[test]
fn recover_refuses_the_latest_state_while_a_second_primary_is_recorded() {
    let base = Server::base();
    let db1 = primary(base.path());
    let db2 = standby(&db1, "db2");
    let hosts = protect_pair(&db1, &db2);
    hosts.await_node("db2", "ready", true);
    db2.execute("SELECT pg_promote()");
    note(&db2, "test");
    note(&db1, "real");
    let recover = |store: &Path, options: &str| {
        hosts.ctl(&format!(
            "recover {SOURCE} --from {} --kit kit.txt --to {} --dry-run {options}",
            store.display(),
            base.path().join("recovered").display()
        ))
    };
    let store = hosts.cluster.store_dir();
    let refusal = wait::until("the store to record the second primary", || {
        Some(recover(&store, "")).filter(|output| output.code == CONFLICT)
    });
    assert!(
        refusal.stderr.contains("db2, which is a second primary"),
        "{refusal:?}"
    );
    let _ = recover(&store, "--accept-loss").ok();
    let _ = recover(&store, "--timeline 1").ok();

    let export = base.path().join("export");
    let line = format!("export {SOURCE} --wal-until latest --to {}", export.display());
    let _ = hosts.ctl(&line).ok();
    let refusal = recover(&export, "--latest").expect_code(CONFLICT);
    assert!(
        refusal.stderr.contains("db2, which is a second primary"),
        "{refusal:?}"
    );

    let _ = hosts.ctl(&format!("agent set-test {SOURCE} db2")).ok();
    wait::until("the store to record the test", || {
        (recover(&store, "").code == 0).then_some(())
    });
}

#[test]
fn a_standby_takes_the_backups_only_while_it_is_current() {
    let base = Server::base();
    let db1 = primary(base.path());
    let mut db2 = standby(&db1, "db2");
    db1.set("synchronous_standby_names", "*");
    let hosts = protect_pair(&db1, &db2);
    hosts.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npolicy: standard\n\
         postgres: {{fast_checkpoint: true, members: [db2], streaming: async, read_from: prefer-replica}}\n"
    ));
    hosts.await_protected(SOURCE, "db1");
    // The new settings restart the primary's stream. The primary takes a backup that starts in that interval.
    let has_standby_backup = (0..3).any(|_| {
        hosts.await_node("db2", "current", true);
        hosts.back_up(SOURCE) == "db2"
    });
    assert!(has_standby_backup);
    db2.execute("SELECT pg_wal_replay_pause()");
    await_true(&db2, "SELECT pg_get_wal_replay_pause_state() = 'paused'");
    note(&db1, "later");
    // No standby is current while the primary's stream restarts, so wait until the lag itself is the reason.
    wait::until("the standby to fall behind", || {
        hosts.await_node("db2", "current", false);
        let output = hosts.ctl(&format!("backup run {SOURCE} --agent db2 --wait"));
        output
            .stderr
            .contains("has not replayed the primary's recent WAL")
            .then_some(())
    });
    assert_eq!(hosts.back_up(SOURCE), "db1");
    let _ = hosts
        .ctl(&format!("backup run {SOURCE} --agent db2"))
        .expect_code(CONFLICT);

    // A member that could not stream after a promotion is reported beforehand.
    fs::write(db2.data().join("pg_hba.conf"), "local all all trust\n").unwrap();
    db2.execute("SELECT pg_reload_conf()");
    hosts.await_node("db2", "ready", false);
    let report = hosts.ctl(&format!("check {SOURCE}")).expect_code(FINDINGS).text();
    assert!(
        report.contains("FOUND replication connection: on db2"),
        "{report}"
    );
    let _ = hosts.ctl(&format!("check {SOURCE} --agent db1")).ok();
    append(&db2, "pg_hba.conf", "local replication all trust");
    detach(&mut db2);
    hosts.await_node("db2", "role", "copy");
    let advice = hosts.ctl("delete agent db1").ok().stderr;
    assert!(advice.contains("db2") && !advice.contains("--undo"), "{advice}");
}
