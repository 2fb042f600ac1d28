//! Tests the standby steps of recovery plans: a plan builds streaming standbys, `status` shows their lag, and promotion
//! takes the state of the old primary into account.

use super::{apply, assert_findings, assert_step, plan};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Server, TcpProxy,
        archiving::{AGENT, SOURCE},
    },
    wait,
};
use serde_json::Value;
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, chown},
    time::Duration,
};

const STANDBY_AGENT: &str = "db2";
const COUNT_ORDERS: &str = "SELECT count(*) FROM orders";
/// Bytes per second through the proxy of the standby's agent.
const RATE: u64 = 1 << 30;

#[test]
fn a_standby_is_built_monitored_and_promoted() {
    let mut fixture = Archiving::start("fsync = off");
    Server::make_dir(&fixture.path("restores"));
    let server = |name: &str| {
        Server::at(
            &fixture.path(&format!("restores/{name}")),
            &fixture.path(&format!("{name}.socket")),
        )
    };
    let (mut standby, forced) = (server("standby").adopt(), server("forced").adopt());
    fixture.server.execute("CREATE TABLE orders AS SELECT 1 AS id");
    let _ = fixture.cluster.backup(SOURCE).ok();
    fixture.server.execute("INSERT INTO orders VALUES (2)");
    fixture.archive_all();
    join_standby_agent(&mut fixture, &[("standby", &standby), ("forced", &forced)]);
    let (cluster, primary) = (&fixture.cluster, &fixture.server);
    standbys_are_built(cluster, &standby);
    paused_replay_is_reported(cluster, primary, &standby);
    promotion_is_refused_while_the_primary_runs(cluster, &standby);
    promote_stale(&fixture, &forced);
    wait::until("the warning about two primaries", || {
        let status = cluster.ctl(["status", "-o", "json"]).text();
        status
            .contains("its old primary still accepts writes")
            .then_some(())
    });
    fork_archive(&fixture, &forced, &standby);

    promotion_succeeds_without_the_primary(cluster, &mut fixture.server, &standby);
    promoted_server_is_not_overwritten(cluster, &mut standby);
}

fn standbys_are_built(cluster: &Cluster, standby: &Server) {
    apply(
        cluster,
        "build",
        &format!(
            "{{parallel: [{}, {}]}}",
            build_step("standby"),
            build_step("forced")
        ),
    );
    apply(
        cluster,
        "promote",
        "{name: promote, promote: {agent: db2, name: standby}}",
    );
    apply(
        cluster,
        "force",
        "{name: promote, promote: {agent: db2, name: forced, force: true}}",
    );
    assert_findings(&plan(cluster, &["check", "promote"]), &["holds no cluster"]);
    let _ = cluster.ctl(["plan", "check", "build"]).ok();
    assert!(!standby.data().exists());

    assert_step(
        &plan(cluster, &["run", "build"]),
        "standby",
        "succeeded",
        "streams",
    );
}

/// Paused replay shows as lag, as a warning and as a finding of the plan check.
fn paused_replay_is_reported(cluster: &Cluster, primary: &Server, standby: &Server) {
    standby.execute("SELECT pg_wal_replay_pause()");
    wait::until("replay to pause", || {
        (standby.query("SELECT pg_get_wal_replay_pause_state()") == "paused").then_some(())
    });
    primary.execute("INSERT INTO orders VALUES (3)");
    wait_for_status(cluster, |row| {
        row["state"] == "paused" && row["lag_bytes"].as_u64() > Some(0) && row["lag_ms"].as_u64() > Some(0)
    });
    let warnings = cluster.ctl(["status", "-o", "json"]).ok().json()["warnings"].to_string();
    assert!(warnings.contains("replay is paused"), "{warnings}");
    assert_findings(&plan(cluster, &["check", "promote"]), &["replay is paused"]);
    standby.execute("SELECT pg_wal_replay_resume()");
    wait_for_status(cluster, |row| row["lag_bytes"] == 0 && row["lag_ms"] == 0);
    let text = cluster.ctl(["status", "-o", "wide"]).ok().text();
    assert!(text.contains("db2/standby of db1/main: "), "{text}");
}

fn promotion_is_refused_while_the_primary_runs(cluster: &Cluster, standby: &Server) {
    assert_step(
        &plan(cluster, &["run", "promote"]),
        "promote",
        "failed",
        "not promoted",
    );
    apply(
        cluster,
        "mistyped",
        "{parallel: [{name: a, promote: {agent: db2, name: mistyped}}, {name: b, promote: {agent: db2, name: cascaded}}]}",
    );
    let run = plan(cluster, &["run", "mistyped"]);
    assert_step(&run, "a", "failed", "still streams");
    assert_step(&run, "b", "failed", "a standby of a running server");
    assert_eq!(standby.query("SELECT pg_is_in_recovery()"), "t");
}

/// Once the primary has stopped, the promotion succeeds.
fn promotion_succeeds_without_the_primary(cluster: &Cluster, primary: &mut Server, standby: &Server) {
    let before = primary.query("SELECT date_trunc('second', clock_timestamp())");
    primary.execute("INSERT INTO orders VALUES (4)");
    wait::until("the last row to arrive", || {
        (standby.number(COUNT_ORDERS) == 4).then_some(())
    });
    primary.stop();
    let stopped = standby.query("SELECT clock_timestamp()");
    wait_for_status(cluster, |row| {
        row["state"] == "disconnected" && row["lag_bytes"].is_null()
    });
    let warnings = cluster.ctl(["status", "-o", "json"]).ok().json()["warnings"].to_string();
    assert!(
        warnings.contains("standby db2/standby: it is not streaming"),
        "{warnings}"
    );

    let run = plan(cluster, &["resume", "promote", "--retry", "promote"]);
    let point = assert_step(&run, "promote", "succeeded", "promoted")["recovery_point"]
        .as_str()
        .unwrap();
    // The controller may move the recovery point back by its uncertainty about the host's clock.
    let is_plausible = format!(
        "SELECT '{point}'::timestamptz BETWEEN '{before}'::timestamptz - interval '1 min' AND '{stopped}'"
    );
    assert_eq!(standby.query(&is_plausible), "t", "{point} {before} {stopped}");
    standby.execute("INSERT INTO orders VALUES (5)");
}

/// The promoted server has the only copy of the last row.
fn promoted_server_is_not_overwritten(cluster: &Cluster, standby: &mut Server) {
    standby.stop();
    apply(cluster, "again", &build_step("standby"));
    assert_step(
        &plan(cluster, &["run", "again"]),
        "standby",
        "failed",
        "may contain newer data",
    );
    standby.start();
    assert_eq!(standby.number(COUNT_ORDERS), 5);
}

fn build_step(name: &str) -> String {
    format!("{{name: {name}, standby: {{agent: db2, name: {name}, source: db1/main}}}}")
}

#[test]
fn a_promotion_that_waits_for_the_archive_notices_cancellation_and_a_returning_primary() {
    /// Longer than other jobs retry a connection or request, and shorter than a promotion waits for the archive.
    const FAULT_DURATION: Duration = Duration::from_secs(33);
    let mut fixture = Archiving::start("fsync = off");
    Server::make_dir(&fixture.path("restores"));
    let standby = Server::at(&fixture.path("restores/standby"), &fixture.path("standby.socket")).adopt();
    let _ = fixture.cluster.backup(SOURCE).ok();
    let proxy = join_standby_agent(&mut fixture, &[("standby", &standby)]);
    let (cluster, primary) = (&fixture.cluster, &mut fixture.server);
    // A plan with an unfinished run is not checked in the background, so only the promotion uses the proxy.
    apply(
        cluster,
        "over",
        "{name: build, standby: {agent: db2, name: standby, source: db1/main}}
         {name: promote, promote: {agent: db2, name: standby}}",
    );
    assert_step(
        &plan(cluster, &["run", "over"]),
        "promote",
        "failed",
        "still accepts writes",
    );
    primary.stop();
    let retry = || {
        let _ = cluster
            .ctl(["plan", "resume", "over", "--retry", "promote", "--detach"])
            .ok();
    };

    proxy.refuse_and_await_retry(retry);
    let agent = cluster.agent_process(STANDBY_AGENT);
    let mark = agent.mark();
    let _ = cluster.ctl(["plan", "stop", "over", "--now"]).ok();
    agent
        .wait_for_line(mark, wait::TIMEOUT, |line| line.contains("the job was cancelled"))
        .expect("the job to be cancelled");
    assert_eq!(standby.query("SELECT pg_is_in_recovery()"), "t");

    proxy.refuse_and_await_retry(retry);
    proxy.fail_requests();
    wait::pause_for(FAULT_DURATION);
    primary.start();
    proxy.accept_again();
    let run = wait::until("the run to finish", || {
        let run = plan(cluster, &["show", "over"]);
        (run["state"] == "stopped" || run["state"] == "succeeded").then_some(run)
    });
    assert_step(&run, "promote", "failed", "still accepts writes");
    assert_eq!(standby.query("SELECT pg_is_in_recovery()"), "t");
}

/// Checks that a standby that lacks archived commits, or whose commits would hang, is promoted only by force, and only
/// once.
fn promote_stale(fixture: &Archiving, stale: &Server) {
    let cluster = &fixture.cluster;
    stale.execute("ALTER SYSTEM SET primary_conninfo = ''");
    stale.execute("ALTER SYSTEM SET synchronous_standby_names = 'absent'");
    stale.execute("SELECT pg_reload_conf()");
    wait::until("streaming to stop", || {
        (fixture
            .server
            .number("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'")
            == 1)
            .then_some(())
    });
    fixture.server.execute("UPDATE orders SET id = id");
    fixture.archive_all();
    let obstacles = [
        "commits that the standby lacks",
        "synchronous_standby_names is set",
    ];
    apply(
        cluster,
        "stale",
        "{name: promote, promote: {agent: db2, name: orphaned}}",
    );
    assert_findings(&plan(cluster, &["check", "stale"]), &obstacles);
    assert_step(
        &plan(cluster, &["run", "stale"]),
        "promote",
        "failed",
        obstacles[0],
    );
    assert_eq!(stale.query("SELECT pg_is_in_recovery()"), "t");

    let run = plan(cluster, &["run", "force"]);
    assert_step(&run, "promote", "succeeded", "promoted");
    assert_findings(&run, &obstacles);
    stale.execute("SET synchronous_commit = local; INSERT INTO orders VALUES (0)");
    assert_findings(&plan(cluster, &["check", "force"]), &["already a primary"]);
    assert_step(
        &plan(cluster, &["run", "force"]),
        "promote",
        "failed",
        "already a primary",
    );
}

/// Adds the timeline of `promoted` to the archive while the primary keeps writing its own. Checks that a restore must
/// then select a timeline, and that the check of a promotion reports the fork.
fn fork_archive(fixture: &Archiving, promoted: &Server, standby: &Server) {
    const HISTORY: &str = "00000002.history";
    let cluster = &fixture.cluster;
    let copy = |name: &str, to: &Server| {
        let [from, to] = [promoted, to].map(|server| server.data().join("pg_wal").join(name));
        let owner = fs::metadata(&from).unwrap();
        fs::copy(from, &to).unwrap();
        chown(to, Some(owner.uid()), Some(owner.gid())).unwrap();
    };
    promoted.execute("ALTER SYSTEM SET wal_keep_size = '1GB'");
    promoted.execute("SELECT pg_reload_conf()");
    let segment = promoted.query("SELECT pg_walfile_name(pg_switch_wal())");
    let status = fixture.server.data().join("pg_wal/archive_status");
    for name in [HISTORY, &segment] {
        copy(name, &fixture.server);
        fixture.server.execute(&format!(
            "COPY (SELECT WHERE false) TO '{}/{name}.ready'",
            status.display()
        ));
    }
    fixture.archive_all();
    fixture.wait_archived(&segment);
    fixture.server.execute("UPDATE orders SET id = id");
    fixture.archive_all();

    let restore = |name: &str, options: &str| {
        let to = fixture.path("restores/forked");
        let step = format!("{{name: db, restore: {{source: db1/main, agent: db2, to: {to:?}{options}}}}}");
        apply(cluster, name, &step);
    };
    restore("ambiguous", "");
    assert_findings(
        &plan(cluster, &["check", "ambiguous"]),
        &["two timelines", "`timeline`"],
    );
    restore("selected", ", timeline: 1");
    assert_step(
        &plan(cluster, &["run", "selected"]),
        "db",
        "succeeded",
        "restored",
    );
    assert!(!fixture.path("restores/forked/pg_wal").join(&segment).exists());

    assert_findings(
        &plan(cluster, &["check", "promote"]),
        &["has archived timeline 2"],
    );
    // A standby built after the fork would have this history file. With it, a promotion chooses the next timeline
    // number.
    copy(HISTORY, standby);
}

/// Starts an agent in the source's vault with a section for each standby. Returns the proxy through which it connects.
fn join_standby_agent(fixture: &mut Archiving, standbys: &[(&str, &Server)]) -> TcpProxy {
    let token = fixture.cluster.dir().join("db2.token");
    let out = token.to_str().unwrap();
    let _ = fixture
        .cluster
        .ctl(["token", "create", STANDBY_AGENT, "--vault", AGENT, "--out", out])
        .ok();
    fixture.cluster.rejoin_agent(STANDBY_AGENT, &token, &[]);
    let path = fixture.cluster.agent(STANDBY_AGENT).config.clone();
    let mut config: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
    config.insert(
        "restore_targets".into(),
        vec![fixture.path("restores").to_str().unwrap()].into(),
    );
    let mut text = toml::to_string(&config).unwrap();
    for (name, server) in standbys {
        text += &format!(
            "[standby.{name}]\nsource = {SOURCE:?}\ndata_dir = {:?}\nprimary = {:?}\nconnection = {:?}\noptions = {:?}\n",
            server.data(),
            fixture.server.connection(),
            server.connection(),
            format!("{} -c archive_mode=off", server.options()),
        );
    }
    let (first, second) = (standbys[0].1, standbys[standbys.len() - 1].1);
    // Further sections for the first and last server, whose `primary` is unreachable or is itself a standby.
    let nowhere = format!("host={}", fixture.path("nowhere").display());
    for (name, server, primary) in [
        ("mistyped", first, &nowhere),
        ("orphaned", second, &nowhere),
        ("cascaded", second, &first.connection()),
    ] {
        text += &format!(
            "[standby.{name}]\nsource = {SOURCE:?}\ndata_dir = {:?}\nprimary = {primary:?}\nconnection = {:?}\n",
            server.data(),
            server.connection(),
        );
    }
    fs::write(path, text).unwrap();
    let proxy = TcpProxy::to(fixture.cluster.address(), RATE);
    fixture
        .cluster
        .set_controller_address(STANDBY_AGENT, proxy.address());
    fixture.cluster.start_agent(STANDBY_AGENT, None);
    fixture.cluster.wait_connected(STANDBY_AGENT);
    proxy
}

fn wait_for_status(cluster: &Cluster, is_expected: impl Fn(&Value) -> bool) {
    wait::until("the standby's status", || {
        let status = cluster.ctl(["status", "-o", "json"]).ok().json();
        let mut rows = status["standbys"].as_array()?.iter();
        rows.any(|row| row["name"] == "standby" && is_expected(row))
            .then_some(())
    });
}
