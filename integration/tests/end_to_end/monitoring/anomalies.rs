//! Emptied or encrypted data of every snapshot kind raises an alert, and retention keeps the last good snapshot.

use crate::sources::{commands::random_bytes, kubernetes};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Server,
        exit_code::FINDINGS,
        git::{commit, git},
        kubernetes::ControlPlane,
        redis, source_document,
    },
    wait,
};
use std::{fmt::Write as _, fs, path::Path};

// The environment variable that names the clock file, and the file's name in the cluster's directory.
const CLOCK: (&str, &str) = ("HOLDFAST_TEST_CLOCK", "clock");
const POLICIES: &str = "kind: Policy\nname: short\nkeep: {last: 1, at_least: 1, manual: true}\n---\n\
                        kind: Policy\nname: cache\nignore_anomalies: true\n";
const SOURCES: [&str; 6] = ["h/files", "h/command", "h/redis", "h/git", "h/dump", "db1/main"];

/// The states through which the data of a source passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Ordinary data, which differs for each number.
    Filled(u64),
    Encrypted,
    Emptied,
}

impl State {
    /// The content of one file, key or object.
    fn content(self, index: u64, len: usize) -> Vec<u8> {
        match self {
            Self::Filled(version) => {
                let mut text = String::new();
                while text.len() < len {
                    writeln!(
                        text,
                        "order {version}-{index}-{} was shipped today",
                        text.len() / 400
                    )
                    .unwrap();
                }
                text.into()
            }
            Self::Encrypted => random_bytes(index, len),
            Self::Emptied => Vec::new(),
        }
    }
}

fn start() -> Cluster {
    Cluster::start_with(Options {
        env: vec![(CLOCK.0.into(), CLOCK.1.into())],
        ..Options::default()
    })
}

/// Runs a backup and returns the snapshot's ID. If `anomaly` is given, the backup must report an anomaly with that
/// text; otherwise it must report none.
#[track_caller]
fn back_up(cluster: &Cluster, source: &str, anomaly: Option<&str>) -> String {
    let output = cluster.backup(source);
    // Only a command source whose output shrank reports findings.
    let is_shrunken_command = output.stderr.contains("output shrank");
    assert_eq!(
        output.code,
        if is_shrunken_command { FINDINGS } else { 0 },
        "{source}: {}",
        output.stderr
    );
    let newest = cluster
        .ctl(["get", "snapshots", source, "-o", "json"])
        .ok()
        .rows()
        .remove(0);
    assert_eq!(newest["anomaly"].is_string(), anomaly.is_some(), "{newest}");
    assert_eq!(
        output.stderr.contains("retention accept"),
        anomaly.is_some(),
        "{}",
        output.stderr
    );
    assert!(
        output.stderr.contains(anomaly.unwrap_or_default()),
        "{source}: {}",
        output.stderr
    );
    newest["id"].as_str().unwrap().into()
}

#[track_caller]
fn assert_alerts(cluster: &Cluster, sources: &[&str], is_alerting: bool) {
    let status = cluster.ctl(["status", "--check"]);
    let text = status.text();
    for source in sources {
        let remedy = format!("retention accept {source}");
        assert_eq!(text.contains(&remedy), is_alerting, "{source}: {text}");
    }
    assert!(!is_alerting || status.code == FINDINGS, "{text}");
}

/// Encrypts, replaces and then empties the sources' data by calling `set`, and checks alerts and retention at each
/// stage. `maintain` rewrites the data without any loss, which must not count as an anomaly.
fn check_anomaly_lifecycle(cluster: &Cluster, sources: &[&str], set: impl Fn(State), maintain: impl Fn()) {
    // A new policy deletes nothing in its first hour, so move the clock two hours ahead.
    fs::write(cluster.dir().join("clock.new"), "7200").unwrap();
    rustix::fs::rename(cluster.dir().join("clock.new"), cluster.dir().join(CLOCK.1)).unwrap();
    let back_up_all = |anomaly| -> Vec<String> {
        sources
            .iter()
            .map(|source| back_up(cluster, source, anomaly))
            .collect()
    };
    set(State::Filled(1));
    back_up_all(None);
    maintain();
    let before_encryption = back_up_all(None);
    assert_alerts(cluster, sources, false);

    set(State::Encrypted);
    back_up_all(Some("is suspect"));
    // The alert could be false, so an in-place restore does not fall back to the older snapshot unless that snapshot is
    // named explicitly.
    let target = cluster.dir().join("overwritten");
    let refused = cluster.ctl([
        "restore",
        sources[0],
        "--in-place",
        "--to",
        target.to_str().unwrap(),
    ]);
    assert!(
        refused.code != 0 && refused.stderr.contains(&before_encryption[0]) && !target.exists(),
        "{refused:?}"
    );
    assert_alerts(cluster, sources, true);
    // Different ordinary data does not count as a return to normal, so the alert and the hold remain.
    set(State::Filled(2));
    let before_loss = back_up_all(None);
    assert_alerts(cluster, sources, true);
    let listing = cluster.ctl(["ls", sources[0]]).ok();
    assert!(
        listing.stderr.contains("follows an anomaly"),
        "{}",
        listing.stderr
    );

    set(State::Emptied);
    let back_up_emptied = |source: &&str| {
        // A file source without any files is also partial, which `backup run` reports instead.
        if source.ends_with("files") {
            assert!(cluster.backup(source).stderr.contains("number of files fell"));
            return cluster.snapshots(source).remove(0);
        }
        // Each kind describes the loss in its own words, but all descriptions contain this one.
        back_up(cluster, source, Some(" from "))
    };
    // Back up the emptied sources twice. Retention must delete the first of these snapshots, but keep the last good
    // ones.
    sources.iter().map(back_up_emptied).for_each(drop);
    let newest: Vec<String> = sources.iter().map(back_up_emptied).collect();
    assert_alerts(cluster, sources, true);
    for (index, source) in sources.iter().enumerate() {
        let retained = [&newest, &before_loss, &before_encryption].map(|ids| ids[index].clone());
        wait::until(&format!("retention of {source}"), || {
            (cluster.snapshots(source) == retained).then_some(())
        });
        let _ = cluster.ctl(["retention", "accept", source]).ok();
        let accepted = back_up(cluster, source, None);
        wait::until(&format!("the release of {source}"), || {
            (cluster.snapshots(source) == [accepted.clone()]).then_some(())
        });
    }
    assert_alerts(cluster, sources, false);
    assert!(cluster.ctl(["audit"]).ok().text().contains("source.accept"));
}

fn set_files(dir: &Path, state: State) {
    for entry in fs::read_dir(dir).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    let suffix = if state == State::Encrypted {
        "txt.locked"
    } else {
        "txt"
    };
    for index in (0..30).filter(|_| state != State::Emptied) {
        fs::write(dir.join(format!("{index}.{suffix}")), state.content(index, 4000)).unwrap();
    }
}

/// Compresses most files, as log rotation does, and adds photos that are far larger than the source.
fn rotate_and_upload(dir: &Path) {
    let mut gzip = std::process::Command::new("gzip");
    gzip.current_dir(dir)
        .args((0..25).map(|index| format!("{index}.txt")));
    assert!(gzip.status().unwrap().success());
    for index in 0..20 {
        let photo = [&b"\xff\xd8\xff\xe0"[..], &random_bytes(100 + index, 50_000)].concat();
        fs::write(dir.join(format!("{index}.jpg")), photo).unwrap();
    }
}

fn set_redis(server: &redis::Server, state: State) {
    server.run("FLUSHALL");
    let mut connection = server.connect();
    for index in (0..400).filter(|_| state != State::Emptied) {
        let mut set = ::redis::cmd("SET");
        set.arg(index).arg(state.content(index, 4000));
        set.exec(&mut connection).unwrap();
    }
}

fn set_git(work: &Path, state: State) {
    if state == State::Encrypted {
        for entry in fs::read_dir(work.join(".git/objects/pack")).unwrap() {
            let path = entry.unwrap().path();
            let mut bytes = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            bytes = random_bytes(bytes.len() as u64, bytes.len());
            fs::write(path.with_extension("locked"), bytes).unwrap();
        }
        return;
    }
    if work.exists() {
        fs::remove_dir_all(work).unwrap();
    }
    fs::create_dir(work).unwrap();
    git(work, "init -q");
    if let State::Filled(version) = state {
        // Each version of the file is a small change, so that repacking shrinks the repository.
        let mut content = random_bytes(version, 200_000);
        for index in 0..15 {
            content.push(index);
            commit(work, "data", &content);
        }
    }
}

fn set_table(server: &Server, state: State) {
    server.execute(&match state {
        State::Filled(version) => format!(
            "DROP TABLE IF EXISTS orders; CREATE TABLE orders AS SELECT n AS id, \
             repeat('order {version} was shipped today. ', 8) AS note FROM generate_series(1, 5000) n"
        ),
        State::Encrypted => "ALTER TABLE orders ALTER note TYPE bytea USING sha512((id || 'a')::bytea) \
             || sha512((id || 'b')::bytea) || sha512((id || 'c')::bytea) || sha512((id || 'd')::bytea)"
            .into(),
        State::Emptied => "DELETE FROM orders".into(),
    });
    wait::until("the server's statistics", || {
        let rows = server.number("SELECT pg_stat_get_live_tuples('orders'::regclass)");
        ((rows == 0) == (state == State::Emptied)).then_some(())
    });
}

#[test]
fn each_kind_alerts_and_keeps_its_last_good_snapshot() {
    let mut archiving = Archiving::start_in(start(), "", "");
    let dir = archiving.cluster.dir().to_owned();
    let (files, work, output) = (
        dir.join("data/files"),
        dir.join("data/git/app"),
        dir.join("output"),
    );
    fs::create_dir_all(&files).unwrap();
    fs::create_dir_all(dir.join("data/git")).unwrap();
    let redis = redis::Server::start(&dir.join("redis"), "--repl-diskless-sync-delay 0");
    let sections = format!(
        "[redis.redis]\nurl = '{}'\n[postgres_dump.dump]\nconnection = '{}'\n[command.command]\nbackup = 'echo; cat {}'",
        redis.url,
        archiving.server.connection(),
        output.display()
    );
    archiving.cluster.add_agent_with("h", Some("data"), &sections);
    let (cluster, server) = (&archiving.cluster, &archiving.server);
    let mut documents = format!(
        "{POLICIES}---\n{}policy: short\n",
        source_document(SOURCES[0], &files, &[])
    );
    let git_settings = format!("git: {{roots: [{:?}]}}", dir.join("data/git"));
    let settings = [
        "command: {}",
        "redis: {}",
        &git_settings,
        "postgres_dump: {}",
        "postgres: {fast_checkpoint: true}",
    ];
    for (source, settings) in SOURCES[1..].iter().zip(settings) {
        writeln!(
            documents,
            "---\nkind: Source\nname: {source}\n{settings}\npolicy: short"
        )
        .unwrap();
    }
    cluster.apply(&documents);

    let set = |state| {
        set_files(&files, state);
        fs::write(&output, state.content(0, 200_000)).unwrap();
        set_redis(&redis, state);
        set_git(&work, state);
        set_table(server, state);
        if state == State::Filled(1) {
            // Bloat the table, so that `VACUUM FULL` shrinks it considerably.
            server.execute(&"UPDATE orders SET id = id;".repeat(12));
        }
    };
    check_anomaly_lifecycle(cluster, &SOURCES, set, || {
        rotate_and_upload(&files);
        git(&work, "gc -q");
        server.execute("VACUUM FULL orders");
    });

    // Neither new exclude patterns nor an exempt source raise an alert.
    set_files(&files, State::Filled(3));
    back_up(cluster, SOURCES[0], None);
    cluster.apply(&(source_document(SOURCES[0], &files, &["??.txt", "[1-9].txt"]) + "policy: short\n"));
    back_up(cluster, SOURCES[0], None);
    cluster.apply("kind: Source\nname: h/redis\nredis: {}\npolicy: cache\n");
    for state in [State::Filled(3), State::Emptied] {
        set_redis(&redis, state);
        back_up(cluster, "h/redis", None);
    }
}

#[test]
#[ignore = "needs etcd, kube-apiserver, kube-controller-manager and kubectl"]
fn kubernetes_alerts_and_keeps_its_last_good_snapshot() {
    let (mut cluster, control_plane) = (start(), ControlPlane::start());
    control_plane.write_kubeconfig(&cluster.dir().join("prod.kubeconfig"), control_plane.port, None);
    kubernetes::add_agent(&mut cluster);
    let source = kubernetes::SOURCE;
    cluster.apply(&format!(
        "{POLICIES}---\nkind: Source\nname: {source}\nkubernetes: {{namespaces: [default]}}\npolicy: short\n"
    ));
    let set = |state: State| {
        let _ = control_plane
            .kubectl("delete configmap 0 1 2 --ignore-not-found")
            .ok();
        for index in (0..3).filter(|_| state != State::Emptied) {
            fs::write(control_plane.path("data"), state.content(index, 100_000)).unwrap();
            let _ = control_plane
                .kubectl(&format!("create configmap {index} --from-file=data"))
                .ok();
        }
    };
    check_anomaly_lifecycle(&cluster, &[source], set, || ());
}
