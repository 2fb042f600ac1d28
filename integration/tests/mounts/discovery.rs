//! Tests discovery with real servers and mounts. Agents also find the servers of other tests, so only the items of each
//! test are compared.

use crate::full_disk::{SmallDisk, as_root};
use holdfast_integration::{
    harness::{
        Cluster, Options, Output, Process, Server,
        exit_code::{CONFLICT, INVALID, NOT_FOUND},
        free_port, redis, source_document, stdout_of,
    },
    wait,
};
use serde_json::{Value, json};
use std::{fs, path::Path, process::Command};

fn start_cluster() -> Cluster {
    Cluster::start_with(Options {
        discovery: true,
        ..Options::default()
    })
}

fn scan(cluster: &Cluster) -> Value {
    cluster.ctl(["discover", "--all", "-o", "json"]).ok().json()
}

/// The item with this ID, or `null`.
fn item(report: &Value, id: &str) -> Value {
    let mut items = report["items"].as_array().unwrap().iter();
    items.find(|item| item["id"] == id).cloned().unwrap_or_default()
}

fn edit_config(cluster: &Cluster, agent: &str, edit: impl FnOnce(String) -> String) {
    let config = &cluster.agent(agent).config;
    fs::write(config, edit(fs::read_to_string(config).unwrap())).unwrap();
}

/// Starts an agent that, like the shipped unit, cannot inspect other processes.
fn start_confined(cluster: &Cluster, agent: &str) -> Process {
    let mut command = cluster.command(Path::new("setpriv"));
    if rustix::process::geteuid().is_root() {
        command.args(["--bounding-set=-all,+dac_read_search", "--inh-caps=-all"]);
    }
    command
        .arg(cluster.binaries().agent())
        .args(["run", "--config"])
        .arg(&cluster.agent(agent).config);
    let process = Process::start(agent, command, None);
    cluster.wait_connected(agent);
    process
}

#[test]
fn servers_are_listed_until_a_source_covers_them_or_they_are_ignored() {
    let (mut cluster, base) = (start_cluster(), Server::base());
    let mut primary = Server::init_small(base.path(), "primary");
    let port = primary.listen();
    primary.start();
    // These share a port number. The command line of the first does not name its data directory.
    let standby = primary.standby(base.path(), "standby").adopt();
    let mut start = Server::tool("pg_ctl");
    start
        .env("PGDATA", standby.data())
        .args(["start", "-o", &standby.options(), "-l"]);
    stdout_of(start.arg(base.path().join("log")));
    let mut second = primary.standby(base.path(), "second");
    second.start();
    let socket = cluster.dir().join("cache.sock");
    let cache = redis::Server::start(
        &cluster.dir().join("cache"),
        &format!("--unixsocket {}", socket.display()),
    );
    let queue = redis::Server::start(&cluster.dir().join("queue"), "");
    let sentinel = redis::Server::sentinel(&cluster.dir().join("sentinel"), &queue);

    let files = cluster.dir().join("files");
    fs::create_dir(&files).unwrap();
    fs::write(files.join("file"), "data").unwrap();
    cluster.join_agent("db1", &[primary.data(), &files]);
    let sections = format!(
        "[postgres.main]\nconnection = '{}'\n[postgres.standby]\nconnection = '{}'\n\
         [postgres_dump.dump]\nconnection = 'host=localhost port={port}'\n\
         [redis.cache]\nurl = 'unix://{}'\n[redis.queue]\nurl = '{}'\n",
        primary.connection(),
        standby.connection(),
        socket.display(),
        queue.url
    );
    edit_config(&cluster, "db1", |text| text + &sections);
    let _agent = start_confined(&cluster, "db1");
    cluster.join_agent("offline", &[]);
    cluster.join_agent("private", &[]);
    edit_config(&cluster, "private", |text| format!("discovery = false\n{text}"));
    let _private = start_confined(&cluster, "private");

    let postgres_id = |server: &Server| format!("db1:postgres:{}", server.data().display());
    let redis_id = |server: &redis::Server| format!("db1:redis:{}", server.port);
    let report = scan(&cluster);
    for (id, arguments) in [
        (postgres_id(&primary), format!("postgres --port {port}")),
        (
            postgres_id(&standby),
            format!("postgres --data-dir {}", standby.data().display()),
        ),
        (redis_id(&cache), format!("redis --port {}", cache.port)),
    ] {
        assert_eq!(
            item(&report, &id)["command"],
            format!("holdfast-agent protect {arguments}"),
            "{report:#}"
        );
    }
    assert!(
        item(&report, &postgres_id(&second))["description"]
            .to_string()
            .contains("standby")
    );
    assert_eq!(item(&report, &redis_id(&sentinel)), Value::Null);
    assert_eq!(
        [0, 1, 2].map(|host| &report["hosts"][host]["state"]),
        ["scanned", "offline", "disabled"]
    );

    let policy = "kind: Policy\nname: rare\nschedule: 0 0 29 2 *\ntime_zone: UTC\n";
    let source = source_document("db1/files", &files, &[]);
    cluster.apply(&format!("{policy}---\n{source}policy: rare\n"));
    let _ = cluster.backup("db1/files").ok();
    wait::until("status to count the servers", || {
        let status = cluster.ctl(["status", "--check"]).ok().text();
        assert!(!status.contains("everything is protected"), "{status}");
        (status.contains("1 of 1 source protected, but") && status.contains("have no source")).then_some(())
    });

    // Neither a copy of the files, nor a partial dump, nor a source that may not read the directory is coverage.
    cluster.apply_source("db1/copy", primary.data());
    cluster.apply("kind: Source\nname: db1/dump\npostgres_dump: {databases: [shop]}\n");
    cluster.apply("kind: Source\nname: db1/standby\npostgres: {cluster: standby}\n");
    // The directory of a test restore has this marker.
    fs::write(second.data().join(".holdfast-test-restore"), "").unwrap();
    let report = scan(&cluster);
    for (server, note) in [(&primary, "only selected data"), (&standby, "not in `allow`")] {
        let item = item(&report, &postgres_id(server));
        assert!(
            item["state"] == "uncovered" && item["note"].to_string().contains(note),
            "{item}"
        );
    }
    assert_eq!(item(&report, &postgres_id(&second)), Value::Null);

    let id = redis_id(&queue);
    let ignored_count = |cluster: &Cluster, count: u64| {
        wait::until("the count of ignored items", || {
            let counts = cluster.ctl(["status", "-o", "json"]).ok().json()["discovery"].take();
            (counts["servers"] != 0 && counts["ignored"] == count).then_some(())
        });
    };
    let _ = cluster.ctl(["discover", "ignore", "db1"]).expect_code(INVALID);
    let _ = cluster
        .ctl(["discover", "ignore", "db1:redis:0"])
        .expect_code(NOT_FOUND);
    let _ = cluster
        .ctl(["discover", "ignore", "private:redis:1"])
        .expect_code(CONFLICT);
    let _ = cluster.ctl(["discover", "ignore", &id]).ok();
    cluster.kill_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    ignored_count(&cluster, 1);
    let is_listed = || {
        cluster
            .ctl(["discover"])
            .ok()
            .text()
            .lines()
            .any(|line| line == id)
    };
    assert!(!is_listed());
    let _ = cluster.ctl(["discover", "unignore", &id]).ok();
    let _ = cluster.ctl(["discover", "unignore", &id]).expect_code(NOT_FOUND);
    assert!(is_listed());
    // `status` does not reuse a scan from before a new source.
    let _ = cluster.ctl(["discover", "ignore", &id]).ok();
    cluster.apply_redis("db1/jobs", "instance: queue");
    ignored_count(&cluster, 0);

    cluster.apply("kind: Source\nname: db1/dump\npostgres_dump: {}\n");
    cluster.apply("kind: Source\nname: db1/main\npostgres: {cluster: main}\n");
    cluster.apply_redis("db1/cache", "");
    let report = scan(&cluster);
    assert_eq!(
        item(&report, &postgres_id(&primary))["sources"],
        json!(["db1/dump", "db1/main"])
    );
    assert_eq!(item(&report, &redis_id(&cache))["sources"], json!(["db1/cache"]));
    assert_eq!(item(&report, &id)["sources"], json!(["db1/jobs"]));
    let _ = cluster.ctl(["delete", "source", "db1/cache"]).ok();
    assert_eq!(item(&scan(&cluster), &redis_id(&cache))["state"], "uncovered");
}

/// Mounts a new ext4 file system that contains one file.
fn disk(image: &Path, point: &Path, file: &str) -> SmallDisk {
    fs::File::create(image).unwrap().set_len(4 << 20).unwrap();
    let owner = format!("root_owner={}:0", rustix::process::geteuid().as_raw());
    stdout_of(as_root("mkfs.ext4").args(["-q", "-E", &owner]).arg(image));
    fs::create_dir_all(point).unwrap();
    let mut mount = as_root("mount");
    mount.args(["-o", "loop"]).args([image, point]);
    let _ = Output::of(mount).ok();
    let (disk, file) = (SmallDisk::mounted(point), point.join(file));
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, "data").unwrap();
    disk
}

#[test]
fn directories_are_covered_only_by_sources_that_reach_them() {
    assert!(
        Path::new("/dev/loop-control").exists(),
        "this test needs loop devices"
    );
    let mut cluster = start_cluster();
    let dir = cluster.dir().to_owned();
    let (outer, store, repositories) = (dir.join("data"), dir.join("backups"), dir.join("git"));
    let inner = outer.join("sub/it's $HOME");
    let _outer = disk(&dir.join("1.img"), &outer, "app/file");
    let _inner = disk(&dir.join("2.img"), &inner, "file");
    let _store = disk(&dir.join("3.img"), &store, "store/holdfast-store.toml");
    stdout_of(
        Command::new("git")
            .args(["init", "-q", "--bare"])
            .arg(repositories.join("app.git")),
    );
    let programs = stdout_of(Command::new("git").arg("--exec-path"));
    let (mut daemon, port) = (
        cluster.command(&Path::new(programs.trim()).join("git-daemon")),
        free_port(),
    );
    daemon.args(["--listen=127.0.0.1", &format!("--port={port}")]);
    daemon.arg(format!("--base-path={}", repositories.display()));
    let _daemon = Process::start("git", daemon, None);
    wait::until("Git to listen", || {
        std::net::TcpStream::connect(("127.0.0.1", port)).ok()
    });
    std::os::unix::fs::symlink(&outer, dir.join("link")).unwrap();
    cluster.add_agent("web1", &[&dir]);

    let id = |kind: &str, path: &Path| format!("web1:{kind}:{}", path.display());
    let ids = [id("files", &outer), id("files", &inner), id("git", &repositories)];
    let report = scan(&cluster);
    assert_eq!(item(&report, &id("files", &store)), Value::Null);
    assert_eq!(
        item(&report, &ids[1])["command"],
        format!(
            r"holdfast-agent protect files '{}/sub/it'\''s $HOME'",
            outer.display()
        ),
        "{report:#}"
    );
    for (settings, expected) in [
        ("files: {roots: [DIR]}", [true, true, false]),
        ("files: {roots: [DIR/link]}", [true, true, false]),
        ("files: {roots: [DIR/data/app]}", [true, false, false]),
        (
            "files: {roots: [DIR/data/sub], cross_mounts: true}",
            [false, true, false],
        ),
        (
            "files: {roots: [DIR], cross_mounts: true, exclude: [sub]}",
            [true, false, false],
        ),
        ("files: {roots: [DIR/data, /etc]}", [false, false, false]),
        ("git: {roots: [DIR], exclude: [DIR/git]}", [false, false, false]),
        ("git: {roots: [DIR/git]}", [false, false, true]),
    ] {
        let (kind, _) = settings.split_once(':').unwrap();
        let settings = settings.replace("DIR", dir.to_str().unwrap());
        cluster.apply(&format!("kind: Source\nname: web1/{kind}\n{settings}\n"));
        let report = scan(&cluster);
        assert_eq!(
            ids.each_ref().map(|id| item(&report, id)["state"].take()),
            expected.map(|is_covered| if is_covered { "covered" } else { "uncovered" }),
            "{settings}"
        );
    }
}
