//! A plan builds streaming standbys, `status` shows their lag, and promotion respects the old primary.

use super::{apply, assert_findings, assert_step, plan};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Server,
        archiving::{AGENT, SOURCE},
    },
    wait,
};
use serde_json::Value;
use std::fs;

const HOST: &str = "db2";
const COUNT: &str = "SELECT count(*) FROM orders";

#[test]
fn a_standby_is_built_monitored_and_promoted() {
    let mut world = Archiving::start("");
    Server::make_dir(&world.path("restores"));
    let server = |name: &str| {
        Server::at(
            &world.path(&format!("restores/{name}")),
            &world.path(&format!("{name}.socket")),
        )
    };
    let (mut standby, forced) = (server("standby").adopt(), server("forced").adopt());
    world.server.execute("CREATE TABLE orders AS SELECT 1 AS id");
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute("INSERT INTO orders VALUES (2)");
    world.archive_all();
    join(&mut world, &[("standby", &standby), ("forced", &forced)]);
    let (cluster, primary) = (&world.cluster, &mut world.server);
    let build =
        |name: &str| format!("{{name: {name}, standby: {{agent: db2, name: {name}, source: db1/main}}}}");
    apply(
        cluster,
        "build",
        &format!("{{parallel: [{}, {}]}}", build("standby"), build("forced")),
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
    standby.execute("SELECT pg_wal_replay_pause()");
    wait::until("replay to pause", || {
        (standby.query("SELECT pg_get_wal_replay_pause_state()") == "paused").then_some(())
    });
    primary.execute("INSERT INTO orders VALUES (3)");
    wait_for_status(cluster, |row| {
        row["state"] == "streaming" && row["lag_bytes"].as_u64() > Some(0) && row["lag_ms"].as_u64() > Some(0)
    });
    standby.execute("SELECT pg_wal_replay_resume()");
    wait_for_status(cluster, |row| row["lag_bytes"] == 0 && row["lag_ms"] == 0);
    let text = cluster.ctl(["status"]).ok().text();
    assert!(text.contains("db2/standby of db1/main: "), "{text}");

    assert_step(
        &plan(cluster, &["run", "promote"]),
        "promote",
        "failed",
        "not promoted",
    );
    apply(
        cluster,
        "mistyped",
        "{name: promote, promote: {agent: db2, name: mistyped}}",
    );
    assert_step(
        &plan(cluster, &["run", "mistyped"]),
        "promote",
        "failed",
        "still streams",
    );
    assert_eq!(standby.query("SELECT pg_is_in_recovery()"), "t");
    assert_step(
        &plan(cluster, &["run", "force"]),
        "promote",
        "succeeded",
        "promoted",
    );
    forced.execute("INSERT INTO orders VALUES (0)");

    let before = primary.query("SELECT date_trunc('second', clock_timestamp())");
    primary.execute("INSERT INTO orders VALUES (4)");
    wait::until("the last row to arrive", || {
        (standby.number(COUNT) == 4).then_some(())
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
    // The controller may move it back by its uncertainty about the host's clock.
    let is_plausible = format!(
        "SELECT '{point}'::timestamptz BETWEEN '{before}'::timestamptz - interval '1 min' AND '{stopped}'"
    );
    assert_eq!(standby.query(&is_plausible), "t", "{point} {before} {stopped}");
    standby.execute("INSERT INTO orders VALUES (5)");

    // The promoted server has the only copy of the last row.
    standby.stop();
    apply(cluster, "again", &build("standby"));
    assert_step(
        &plan(cluster, &["run", "again"]),
        "standby",
        "failed",
        "may contain newer data",
    );
    standby.start();
    assert_eq!(standby.number(COUNT), 5);
}

/// Starts an agent in the source's vault with a section for each standby.
fn join(world: &mut Archiving, standbys: &[(&str, &Server)]) {
    let token = world.cluster.dir().join("db2.token");
    let out = token.to_str().unwrap();
    let _ = world
        .cluster
        .ctl(["token", "create", HOST, "--vault", AGENT, "--out", out])
        .ok();
    world.cluster.rejoin_agent(HOST, &token, &[]);
    let path = world.cluster.agent(HOST).config.clone();
    let mut config: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
    config.insert(
        "restore_targets".into(),
        vec![world.path("restores").to_str().unwrap()].into(),
    );
    let mut text = toml::to_string(&config).unwrap();
    for (name, server) in standbys {
        text += &format!(
            "[standby.{name}]\nsource = {SOURCE:?}\ndata_dir = {:?}\nprimary = {:?}\nconnection = {:?}\noptions = {:?}\n",
            server.data(),
            world.server.connection(),
            server.connection(),
            format!("{} -c archive_mode=off", server.options()),
        );
    }
    let (_, first) = standbys[0];
    text += &format!(
        "[standby.mistyped]\nsource = {SOURCE:?}\ndata_dir = {:?}\nprimary = 'host={}'\nconnection = {:?}\n",
        first.data(),
        world.path("nowhere").display(),
        first.connection(),
    );
    fs::write(path, text).unwrap();
    world.cluster.start_agent(HOST, None);
    world.cluster.wait_connected(HOST);
}

fn wait_for_status(cluster: &Cluster, is_expected: impl Fn(&Value) -> bool) {
    wait::until("the standby's status", || {
        let status = cluster.ctl(["status", "-o", "json"]).ok().json();
        let mut rows = status["standbys"].as_array()?.iter();
        rows.any(|row| row["name"] == "standby" && is_expected(row))
            .then_some(())
    });
}
