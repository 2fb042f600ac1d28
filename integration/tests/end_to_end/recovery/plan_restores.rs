//! Tests that the restore step of a recovery plan restores each source kind, and that its recovery point precedes every
//! lost write.

use holdfast_integration::harness::{Archiving, Cluster, Server, archiving, exit_code::FINDINGS, git, redis};
use serde_json::{Value, json};
use std::fs;

/// Applies and runs a plan that consists of these restores, and returns the report.
fn run(cluster: &Cluster, restores: &[Value], options: &[&str]) -> Value {
    apply(cluster, restores);
    let report = cluster.ctl([&["plan", "run", "test", "-o", "json"], options].concat());
    report.ok().json()
}

fn apply(cluster: &Cluster, restores: &[Value]) {
    let steps: Vec<Value> = (restores.iter().enumerate())
        .map(|(index, restore)| json!({"name": format!("restore-{index}"), "restore": restore}))
        .collect();
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: test\nsteps: {}\n",
        json!(steps)
    ));
}

#[test]
fn postgres_replays_to_the_target_and_reports_its_last_commit() {
    let mut fixture = Archiving::start("");
    let (targets, socket) = (fixture.path("restores"), fixture.path("restored.socket"));
    Server::make_dir(&targets);
    fixture.reconfigure(|text| {
        let mut config: toml::Table = text.parse().unwrap();
        config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
        config.to_string()
    });
    let (cluster, server) = (&fixture.cluster, &fixture.server);
    // Settings for the restored servers. The running server has them on its command line.
    for setting in [
        "listen_addresses = ''".to_owned(),
        "port = 5432".to_owned(),
        format!("unix_socket_directories = '{}'", socket.display()),
    ] {
        server.execute(&format!("ALTER SYSTEM SET {setting}"));
    }
    // Commits a row, and returns a time between this commit and the next.
    let commit = |row: u32| {
        server.execute(&format!("INSERT INTO rows VALUES ({row})"));
        let time = server.query(
            "SELECT to_char(date_trunc('milliseconds', clock_timestamp() AT TIME ZONE 'UTC') + '1 ms', \
             'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')",
        );
        server.execute(&format!("SELECT pg_sleep_until('{time}'::timestamptz + '1 ms')"));
        time
    };
    server.execute("CREATE TABLE rows (i int)");
    commit(1);
    let _ = cluster.backup(archiving::SOURCE).ok();
    let after_second = commit(2);
    let after_third = commit(3);
    fixture.archive_all();
    // This commit's segment is incomplete, so it is not archived.
    commit(4);

    // Restores and starts a server, asserts that its last row is `rows`, and returns the reported recovery point.
    let restore = |replay: &str, options: &[&str], rows: i64| {
        let to = targets.join(format!("pg{rows}"));
        let restored = Server::at(&to, &socket).adopt();
        let step = json!({
            "source": archiving::SOURCE, "agent": archiving::AGENT, "to": to, "start": true, "replay": replay,
        });
        let report = run(cluster, &[step], options);
        assert_eq!(restored.number("SELECT max(i) FROM rows"), rows, "{report}");
        assert!(
            report["findings"].to_string().contains("archive_mode = on"),
            "{report}"
        );
        report["recovery_point"].as_str().unwrap().to_owned()
    };
    let backup = restore("snapshot", &[], 1);
    let target = restore("latest", &["--at", &after_second], 2);
    let latest = restore("latest", &[], 3);
    let order = format!(
        "SELECT '{backup}'::timestamptz < '{target}' AND '{target}'::timestamptz <= '{after_second}' \
         AND '{target}'::timestamptz < '{latest}' AND '{latest}'::timestamptz <= '{after_third}'"
    );
    assert_eq!(server.query(&order), "t", "{order}");

    // The check reports a gap in the archive, and the command that it suggests works.
    fixture.archive_all();
    commit(5);
    fixture.archive_all();
    let missing = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    commit(6);
    fixture.lose_segment();
    commit(7);
    fixture.archive_all();
    let step = json!({"source": archiving::SOURCE, "agent": archiving::AGENT, "to": targets.join("gap")});
    apply(cluster, &[step]);
    let checked = cluster
        .ctl(["plan", "check", "test"])
        .expect_code(FINDINGS)
        .text();
    assert!(checked.contains(&missing), "{checked}");
    let (_, suggestion) = checked.split_once("plan run test --at ").unwrap();
    restore("latest", &["--at", suggestion.split('`').next().unwrap()], 4);
}

#[test]
fn git_commands_dumps_and_redis_keys_are_restored() {
    let mut cluster = Cluster::start();
    let (base, dir) = (Server::base(), cluster.dir().to_owned());
    let mut postgres = Server::init(base.path(), "main");
    postgres.start();
    postgres.execute("CREATE TABLE rows AS SELECT 7 AS i");
    let cache = redis::Server::start(&dir.join("redis"), "");
    cache.run("SET cart full");
    // Distinct keys, because an RDB file compresses long values.
    let pairs: Vec<String> = (0..5000).map(|key| format!("filler:{key} value")).collect();
    cache.run(&format!("MSET {}", pairs.join(" ")));
    git::commit(&dir.join("git/app"), "README", "text");
    fs::create_dir(dir.join("restores")).unwrap();
    cluster.add_git_agent(&format!(
        "[command.app]\nbackup = 'echo exported'\nrestore = 'cat >{}/imported'\n\
         [postgres_dump.main]\nconnection = '{}'\nallow_restore = true\n\
         [redis.cache]\nurl = '{}'\nallow_restore = true\n",
        dir.display(),
        postgres.connection(),
        cache.url
    ));
    cluster.kill_agent(git::AGENT);
    let path = &cluster.agent(git::AGENT).config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert(
        "restore_targets".into(),
        vec![dir.join("restores").to_str().unwrap()].into(),
    );
    fs::write(path, config.to_string()).unwrap();
    cluster.start_agent(git::AGENT, None);

    let mut steps = Vec::new();
    for (name, settings, mut step) in [
        (
            "code",
            format!("git: {{roots: [{:?}]}}", dir.join("git")),
            json!({"to": dir.join("restores/git")}),
        ),
        ("app", "command: {}".into(), json!({"into": "app"})),
        (
            "main",
            "postgres_dump: {databases: [postgres]}".into(),
            json!({"into": "main", "database": "postgres", "rename": "copy"}),
        ),
        (
            "cache",
            "redis: {}".into(),
            json!({"into": "cache", "keys": "*", "replace": true}),
        ),
    ] {
        let source = format!("{}/{name}", git::AGENT);
        cluster.apply(&format!(
            "kind: Source\nname: {source}\npolicy: none\n{settings}\n"
        ));
        let _ = cluster.backup(&source).ok();
        (step["source"], step["agent"]) = (json!(source), json!(git::AGENT));
        steps.push(step);
    }
    // The Redis server loses its data and is backed up again, so the plan must choose the older snapshot.
    cache.run("FLUSHALL");
    let _ = cluster.backup(&format!("{}/cache", git::AGENT)).ok();
    cache.run("SET cart empty");
    let findings = run(&cluster, &steps, &[])["findings"].to_string();
    assert!(findings.contains("an older snapshot is restored"), "{findings}");
    assert_eq!(
        git::checked_refs(&dir.join("restores/git/app/.git")),
        git::checked_refs(&dir.join("git/app/.git"))
    );
    assert_eq!(fs::read_to_string(dir.join("imported")).unwrap(), "exported\n");
    assert_eq!(postgres.query_in("copy", "SELECT i FROM rows"), "7");
    assert_eq!(cache.query::<String>("GET cart"), "full");

    // The check reports two problems. The dump needs a role that the target server lacks, and the empty Redis snapshot,
    // which `accept_loss` selects, has no keys to restore.
    postgres.execute("CREATE ROLE app");
    let _ = cluster.backup(&format!("{}/main", git::AGENT)).ok();
    postgres.execute("DROP ROLE app");
    (steps[2]["rename"], steps[3]["accept_loss"]) = (json!("other"), json!(true));
    apply(&cluster, &steps[2..]);
    let checked = cluster
        .ctl(["plan", "check", "test"])
        .expect_code(FINDINGS)
        .text();
    for expected in [
        "no key matches",
        "roles of the source (app)",
        "`no_owner: true`",
        "the smaller snapshot is restored",
    ] {
        assert!(checked.contains(expected), "{checked}");
    }
}
