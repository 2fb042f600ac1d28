//! Tests WAL archiving: a file is stored before it is acknowledged, it is fetched byte for byte, and one name never has
//! two different contents.
//!
//! `wal push` exits with 1 on any failure. `wal fetch` exits with 1 if the file is absent, and with 126 on other
//! failures, which aborts PostgreSQL recovery.

use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        exit_code::{FAILURE, FINDINGS, WAL_FATAL},
    },
    wait,
};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

/// An archiving server, with helpers to push and fetch WAL.
struct Fixture(Archiving);

impl std::ops::Deref for Fixture {
    type Target = Archiving;
    fn deref(&self) -> &Archiving {
        &self.0
    }
}

impl std::ops::DerefMut for Fixture {
    fn deref_mut(&mut self) -> &mut Archiving {
        &mut self.0
    }
}

impl Fixture {
    fn start() -> Self {
        let fixture = Archiving::start("");
        fixture.server.execute("CREATE TABLE rows (i int, text text)");
        Self(fixture)
    }

    /// Inserts rows, switches the WAL segment and returns the name of the finished one.
    fn write_segment(&self, n: i64) -> String {
        self.server.execute(&format!(
            "INSERT INTO rows SELECT i, md5(i::text || '{n}') FROM generate_series(1, 2000) i"
        ));
        let name = self
            .server
            .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        self.server.execute("SELECT pg_switch_wal()");
        name
    }

    fn push(&self, name: &str) -> Output {
        self.agent(&["wal", "push", &format!("pg_wal/{name}")])
    }

    fn fetch(&self, name: &str, extra_args: &[&str]) -> (Output, PathBuf) {
        let dir = self.path("fetched");
        Server::make_dir(&dir);
        let to = dir.join(name);
        let _ = fs::remove_file(&to);
        let path = to.to_str().unwrap();
        let mut args = vec!["wal", "fetch"];
        args.extend(extra_args);
        args.extend([name, path]);
        (self.agent(&args), to)
    }

    fn assert_fetched(&self, name: &str, expected: &[u8]) {
        let (output, to) = self.fetch(name, &[]);
        let _ = output.ok();
        assert!(
            fs::read(to).unwrap() == expected,
            "{name} was fetched with different content"
        );
    }

    fn read_pg_wal(&self, name: &str) -> Vec<u8> {
        fs::read(self.server.data().join("pg_wal").join(name)).unwrap()
    }
}

#[test]
fn archived_wal_is_retained_and_can_be_fetched() {
    let mut fixture = Fixture::start();
    let names: Vec<String> = (0..6).map(|n| fixture.write_segment(n)).collect();
    for name in &names {
        fixture.wait_archived(name);
    }
    let archived = fixture.archived_names();
    for name in &names {
        assert!(archived.contains(name), "{name} of {archived:?}");
        fixture.assert_fetched(name, &fixture.read_pg_wal(name));
    }
    let rows = fixture.cluster.ctl(["get", "sources", "-o", "json"]).ok().rows();
    assert_eq!(rows[0]["journal"]["divergent"], 0);
    let timelines = fixture
        .cluster
        .ctl(["describe", "journal", SOURCE, "-o", "json"])
        .ok()
        .rows();
    assert_eq!(timelines[0]["missing"], serde_json::json!([]));
    assert_eq!(timelines[0]["last"], names[5].as_str());
    let system_id = fixture
        .server
        .query("SELECT system_identifier FROM pg_control_system()");
    assert_eq!(rows[0]["journal"]["system_id"], system_id.as_str());

    // Exit status 1 means that the file is not in the archive.
    let (absent, _) = fixture.fetch("00000009.history", &[]);
    assert_eq!(absent.code, FAILURE, "{}", absent.stderr);

    // Archived WAL survives a backup followed by garbage collection.
    let _ = fixture.cluster.backup(SOURCE).ok();
    let _ = fixture.cluster.ctl(["gc"]).ok();
    let after = fixture.write_segment(7);
    fixture.wait_archived(&after);
    fixture.assert_fetched(&names[0], &fixture.read_pg_wal(&names[0]));
    fixture.assert_fetched(&after, &fixture.read_pg_wal(&after));
    let _ = fixture.cluster.ctl(["verify", "--read-data"]).ok();

    // Without a controller, no file is reported as archived or as absent. Only with `--standby` does a fetch exit with
    // 1, because a standby retries it.
    fixture.cluster.stop_controller();
    let waiting = fixture.write_segment(8);
    let (offline, _) = fixture.fetch("00000009.history", &["--fetch-timeout", "1"]);
    assert_eq!(offline.code, WAL_FATAL, "{}", offline.stderr);
    let (offline, _) = fixture.fetch("00000009.history", &["--fetch-timeout", "1", "--standby"]);
    assert_eq!(offline.code, FAILURE, "{}", offline.stderr);
    assert_eq!(fixture.push(&waiting).code, FAILURE);
    fixture.cluster.start_controller(None);
    fixture.cluster.wait_ready();
    fixture.wait_archived(&waiting);
    fixture.assert_fetched(&waiting, &fixture.read_pg_wal(&waiting));
    fixture.server.stop();
}

#[test]
fn agent_keeps_no_files_open_once_the_server_stops() {
    let mut fixture = Fixture::start();
    let name = fixture.write_segment(1);
    fixture.wait_archived(&name);
    fixture.server.stop();
    let handles = format!("/proc/{}/fd", fixture.cluster.agent_process(AGENT).pid());
    let is_open = || {
        let open = fs::read_dir(&handles).unwrap().flatten();
        let mut paths = open.filter_map(|handle| fs::read_link(handle.path()).ok());
        paths.any(|path| path.starts_with(fixture.server.data()))
    };
    wait::until("the agent to close its files in the data directory", || {
        (!is_open()).then_some(())
    });
}

#[test]
fn archived_file_cannot_be_replaced_by_different_content() {
    let mut fixture = Fixture::start();
    let name = fixture.write_segment(1);
    fixture.wait_archived(&name);
    let original = fixture.read_pg_wal(&name);
    fixture.server.stop();
    assert_eq!(fixture.push(&name).ok().code, 0);

    let file = File::options()
        .write(true)
        .open(fixture.server.data().join("pg_wal").join(&name))
        .unwrap();
    file.write_all_at(b"scribbled", original.len() as u64 / 2)
        .unwrap();
    for _ in 0..2 {
        let refused = fixture.push(&name);
        assert_eq!(refused.code, FAILURE);
        assert!(refused.stderr.contains("different content"), "{}", refused.stderr);
    }
    fixture.assert_fetched(&name, &original);
    let rows = fixture.cluster.ctl(["get", "sources", "-o", "json"]).ok().rows();
    assert_eq!(rows[0]["journal"]["divergent"], 1);
    let status = fixture.cluster.ctl(["status"]).ok().text();
    assert!(status.contains("of the same name"), "{status}");

    let verified = fixture.cluster.ctl(["verify", SOURCE, "-o", "json"]).ok().json();
    assert!(verified["pages"].as_u64().unwrap() >= 1, "{verified}");

    // Another cluster's segments, files that are not this cluster's WAL, and unauthorised users are all refused.
    let other = Server::init(fixture.base.path(), "other");
    let foreign = other.data().join("pg_wal").join("000000010000000000000001");
    let planted = fixture.server.data().join("pg_wal/0000000100000000000000F1");
    fs::copy(&foreign, &planted).unwrap();
    let owner = fs::metadata(fixture.server.data()).unwrap();
    std::os::unix::fs::chown(&planted, Some(owner.uid()), Some(owner.gid())).unwrap();
    let refused = fixture.push("0000000100000000000000F1");
    assert_eq!(refused.code, FAILURE);
    assert!(
        refused.stderr.contains("does not match: its"),
        "{}",
        refused.stderr
    );
    for (path, expected) in [
        ("global/pg_control", "not the name"),
        ("../other/pg_wal/000000010000000000000001", "is not in"),
        ("pg_wal/000000010000000000000FFF", "not the name"),
    ] {
        let refused = fixture.agent(&["wal", "push", path]);
        assert_eq!(refused.code, FAILURE, "{path}");
        assert!(refused.stderr.contains(expected), "{path}: {}", refused.stderr);
    }
    let (refused, _) = fixture.fetch(&name, &["--no-such-option"]);
    assert_eq!(refused.code, WAL_FATAL, "{}", refused.stderr);
    if rustix::process::geteuid().is_root() {
        let mut command = std::process::Command::new("setpriv");
        command
            .args(["--reuid=65534", "--regid=65534", "--clear-groups"])
            .arg(fixture.path("holdfast-agent"))
            .args(["wal", "fetch", "--source", "main", "--socket"])
            .arg(fixture.path("agent.sock"))
            .args([&name, "/dev/null"])
            .current_dir(Path::new("/"));
        let refused = Output::of(command);
        assert_eq!(refused.code, WAL_FATAL);
        assert!(
            refused.stderr.contains("may not push or fetch"),
            "{}",
            refused.stderr
        );
    }
}

#[test]
fn verify_detects_corrupt_archived_wal() {
    let mut fixture = Fixture::start();
    let name = fixture.write_segment(1);
    fixture.wait_archived(&name);
    fixture.server.stop();
    let verify = || fixture.cluster.ctl(["verify", SOURCE, "--read-data"]);
    let _ = verify().ok();
    let mut pending = vec![fixture.cluster.store_dir().join("packs")];
    let mut corrupted = 0;
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                pending.push(path);
                continue;
            }
            let file = File::options().read(true).write(true).open(&path).unwrap();
            let middle = file.metadata().unwrap().len() / 2;
            let mut byte = [0];
            file.read_exact_at(&mut byte, middle).unwrap();
            file.write_all_at(&[!byte[0]], middle).unwrap();
            corrupted += 1;
        }
    }
    assert!(corrupted > 0);
    let found = verify().expect_code(FINDINGS);
    assert!(found.stderr.contains("WAL of db1/main"), "{}", found.stderr);
    let (fetched, _) = fixture.fetch(&name, &["--fetch-timeout", "1"]);
    assert_eq!(fetched.code, WAL_FATAL, "{}", fetched.stderr);
}
