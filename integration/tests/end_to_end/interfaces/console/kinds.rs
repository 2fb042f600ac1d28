//! The console restores each source kind with that kind's own restore, also to its original location.

use super::restore::{path_str, run_command, start_and_wait};
use holdfast_integration::{
    harness::{
        self, Cluster, Options,
        console::{Console, Response},
        git, redis, restored_root,
    },
    wait,
};
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::Command,
};

/// A zone whose offset is not a whole hour, and whose clocks never change.
pub(super) const ZONE: &str = "Asia/Kolkata";
const REDIS_SOURCE: &str = "cache1/main";
const SUCCEEDED: &[&str] = &["Restore succeeded"];

/// Submits a restore form, starts its preview and returns the result.
#[track_caller]
pub(super) fn restore(console: &Console, form: &Response, changes: &[(&str, &str)]) -> Response {
    start_and_wait(
        console,
        console
            .submit(form, changes)
            .expect(303)
            .header("location")
            .unwrap(),
    )
}

/// Returns a time in [`ZONE`], without an offset, to which a continuous Redis source can be recovered with all earlier writes.
pub(super) fn recoverable_time(cluster: &Cluster, source: &str) -> String {
    let dry_run = |target: &str| {
        cluster.ctl([
            "restore",
            source,
            "--dry-run",
            "--to",
            "unused",
            "-o",
            "json",
            target,
        ])
    };
    // On an overloaded machine, a late heartbeat can leave the state at one time uncertain.
    wait::until("a recoverable time", || {
        let date = Command::new("date")
            .env("TZ", "IST-5:30")
            .arg("+%s%3N %F %T.%3N")
            .output();
        let date = String::from_utf8(date.unwrap().stdout).unwrap();
        let (millis, time) = date.trim().split_once(' ').unwrap();
        wait::until("a heartbeat", || {
            let output = dry_run("--latest");
            (output.code == 0 && output.json()["counts"]["recovered_until_ms"].as_u64() > millis.parse().ok())
                .then_some(())
        });
        (dry_run(&format!("--at={time}+05:30")).code == 0).then(|| time.to_owned())
    })
}

#[test]
fn redis_is_recovered_to_a_local_time() {
    let mut cluster = Cluster::start_with(Options {
        discovery: true,
        ..Options::default()
    });
    let (data, copy) = (
        cluster.dir().join("agent-restores/redis"),
        cluster.dir().join("copy"),
    );
    let server = redis::Server::start(&data, "");
    cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    let mut console = Console::start(&cluster);
    discovered_server_can_be_ignored(&console, &server);

    cluster.apply_redis(REDIS_SOURCE, "continuous: true");
    recoverable_time(&cluster, REDIS_SOURCE);
    server.run("SET key good");
    let time = recoverable_time(&cluster, REDIS_SOURCE);
    server.run("SET key bad");
    recoverable_time(&cluster, REDIS_SOURCE);

    choose_time_zone(&mut console);
    each_target_is_restored_to_a_directory(&cluster, &console, &copy, &time);
    relative_times_are_in_the_zone_of_the_form(&console, &copy, &time);
    keys_are_restored_into_the_server(&console, &server, &time);
    original_location_requires_a_stopped_server(&cluster, &console, server, &data, &copy, &time);
}

fn discovered_server_can_be_ignored(console: &Console, server: &redis::Server) {
    let id = format!("cache1:redis:{}", server.port);
    let _ = console.get("/discovery").shows(&[&id, "protect redis"]);
    let _ = console.get("/").shows(&["Not covered by any source"]);
    let _ = console
        .follow(console.post("/discovery", &[("id", &id), ("ignore", "true")]))
        .shows(&["Stop ignoring"]);
}

fn choose_time_zone(console: &mut Console) {
    let _ = console.post("/zone", &[("zone", "Mars/Olympus")]).expect(400);
    let chosen = console.post("/zone", &[("zone", ZONE)]).expect(303);
    console.cookie += &format!(
        "; {}",
        chosen.header("set-cookie").unwrap().split(';').next().unwrap()
    );
}

fn each_target_is_restored_to_a_directory(cluster: &Cluster, console: &Console, copy: &Path, time: &str) {
    let directory = redis_form(console, "").shows(&["Point in time (Asia/Kolkata)", " IST"]);
    let (to, until, at) = (("to", path_str(copy)), ("until", "time"), ("at", time));
    for (time, reason) in [
        (
            "2025-10-26 02:30",
            "can mean 2025-10-26T02:30:00+02:00 or 2025-10-26T02:30:00+01:00",
        ),
        ("2025-03-30 02:30", "does not exist"),
        ("2025-01-01 10:00 Mars/Olympus", "unknown time zone"),
    ] {
        let refused = console.submit(&directory, &[to, until, ("at", time), ("zone", "Europe/Berlin")]);
        let _ = refused.expect(400).shows(&[reason]);
    }
    let take_copy = || {
        let value: Option<String> = redis::Server::start(copy, "").query("GET key");
        fs::remove_dir_all(copy).unwrap();
        value
    };
    for (changes, shown, expected) in [
        (&[to, until, at][..], "IST (UTC+05:30)", Some("good")),
        (&[to], "The latest state", Some("bad")),
        (
            &[to, ("until", "backup")],
            "lack the writes after the snapshot",
            None,
        ),
    ] {
        let result = restore(console, &directory, changes)
            .shows(SUCCEEDED)
            .shows(&[shown]);
        assert_eq!(take_copy().as_deref(), expected);
        run_command(cluster, &result);
        assert_eq!(take_copy().as_deref(), expected);
    }
}

fn relative_times_are_in_the_zone_of_the_form(console: &Console, copy: &Path, time: &str) {
    let form = redis_form(console, "");
    let submit = |at: &str, zone: &str| {
        console.submit(
            &form,
            &[
                ("to", path_str(copy)),
                ("until", "time"),
                ("at", at),
                ("zone", zone),
            ],
        )
    };
    // This time is valid, but precedes the first snapshot.
    let _ = submit("yesterday 14:00", ZONE)
        .expect(404)
        .shows(&["no complete snapshot"]);

    // Choose a zone in which the day does not end during the test.
    let instant: jiff::Timestamp = format!("{time}+05:30").parse().unwrap();
    let local = |zone: &str| instant.to_zoned_datetime(jiff::tz::TimeZone::get(zone).unwrap());
    let zone = if local(ZONE).hour() < 23 {
        ZONE
    } else {
        "America/Lima"
    };
    let today = submit(&format!("today {}", local(zone).time()), zone);
    let (to_the_second, _) = time.split_once('.').unwrap();
    let _ = console.follow(today).shows(&[to_the_second]);
}

fn keys_are_restored_into_the_server(console: &Console, server: &redis::Server, time: &str) {
    let (until, at) = (("until", "time"), ("at", time));
    let keys = [
        until,
        at,
        ("into", &server.url),
        ("keys", "k*"),
        ("replace", "on"),
    ];
    let _ = console.submit(&redis_form(console, "server"), &keys).expect(303);
    assert_eq!(server.query::<String>("GET key"), "bad");
    let _ = restore(console, &redis_form(console, "server"), &keys).shows(SUCCEEDED);
    assert_eq!(server.query::<String>("GET key"), "good");
}

fn original_location_requires_a_stopped_server(
    cluster: &Cluster,
    console: &Console,
    server: redis::Server,
    data: &Path,
    copy: &Path,
    time: &str,
) {
    let (to, until, at) = (("to", path_str(copy)), ("until", "time"), ("at", time));
    server.run("SET key worse; SAVE");
    let (local, in_place) = (
        redis_form(console, "original"),
        [until, at, ("existing", "replace")],
    );
    let _ = restore(console, &local, &in_place).shows(&["Restore failed", "Agent cache1"]);

    // A server that listens on all interfaces may be behind a container's published port.
    server.run("CONFIG SET bind 0.0.0.0");
    let _ = cluster.backup(REDIS_SOURCE).ok();
    let uncertain =
        redis_form(console, "original").shows(&[&format!("127.0.0.1:{}", server.port), path_str(data)]);
    assert_eq!(uncertain.field("to"), "");
    let _ = console
        .submit(&uncertain, &[to])
        .expect(400)
        .shows(&["Choose a host."]);

    drop(server);
    let result = restore(console, &local, &in_place).shows(SUCCEEDED);
    assert!(!result.text().contains("note: 20"), "{}", result.text());
    assert_eq!(redis::Server::start(data, "").query::<String>("GET key"), "good");
}

fn redis_form(console: &Console, mode: &str) -> Response {
    console
        .get(&format!("/restore?source={REDIS_SOURCE}&mode={mode}"))
        .expect(200)
}

#[test]
fn the_other_kinds_return_to_their_original_locations() {
    let (mut cluster, base) = (Cluster::start(), harness::Server::base());
    let mut database = harness::Server::init(base.path(), "main");
    database.start();
    database.execute("CREATE TABLE orders AS SELECT 1 AS id");
    let root = cluster.dir().join("agent-restores");
    let [a, b, repository, log, loaded] =
        ["m/a/u/x/file", "m/n/b/file", "git/app", "app.log", "loaded"].map(|name| root.join(name));
    for file in [&a, &b, &log] {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "saved\n").unwrap();
    }
    let parents = ["m", "m/a", "m/a/u", "m/a/u/x", "m/n"].map(|name| root.join(name));
    for parent in &parents {
        // Only root can change the owner.
        let _ = chown(parent, Some(1234), Some(1234));
        fs::set_permissions(parent, fs::Permissions::from_mode(0o751)).unwrap();
    }
    let recorded = attributes(&parents);
    git::commit(&repository, "file", "saved");
    git::commit(&root.join("git/survivor"), "file", "saved");
    let (refs, dir) = (git::checked_refs(&repository.join(".git")), root.display());
    let sections = format!(
        "[command.command]\nbackup = 'echo saved'\nrestore = 'cat > {dir}/loaded'\n\
         [postgres_dump.shop]\nconnection = {:?}\nallow_restore = true",
        database.connection()
    );
    cluster.add_agent_with("web1", Some("agent-restores"), &sections);
    let console = Console::start(&cluster);
    add_sources_in_the_console(&cluster, &console, &root);
    files_are_replaced_only_on_request(&console, &a, &b);

    // Missing directories below, at and above a root get their recorded attributes.
    for (removed, path, count) in [("m/a/u", path_str(&a), 5), ("m", path_str(&a), 4), ("m", "", 5)] {
        fs::remove_dir_all(root.join(removed)).unwrap();
        restore_successfully(&console, &format!("files&mode=original&path={path}"), &[]);
        assert_eq!(
            attributes(&parents,)[..count],
            recorded[..count],
            "{removed} {path}"
        );
    }

    repository_is_restored_once(&console, &repository, &refs);
    dropped_table_is_restored(&console, &database);
    command_output_is_restored(&cluster, &console, &loaded);
    log_is_restored(&cluster, &console, &log);
    download_needs_approval(&cluster, &console);
}

fn add_sources_in_the_console(cluster: &Cluster, console: &Console, root: &Path) {
    let dir = root.display();
    for (kind, field, value) in [
        ("logs", "logs.files", format!("{dir}/*.log")),
        ("files", "files.roots", format!(" {dir}/m/a \r\n{dir}/m/n/b")),
        ("git", "git.roots", format!("{dir}/git")),
        ("postgres_dump", "postgres_dump.instance", "shop".into()),
        ("command", "host", "web1".into()),
    ] {
        let name = kind.trim_start_matches("postgres_");
        let form = console.get(&format!("/settings/source?type={kind}"));
        let _ = super::settings::apply(
            console,
            &form,
            &[("name", name), ("policy", "none"), (field, &value)],
        );
        if kind != "logs" {
            let _ = cluster.backup(&format!("web1/{name}")).ok();
        }
    }
}

/// By default, only missing files are restored.
fn files_are_replaced_only_on_request(console: &Console, a: &Path, b: &Path) {
    fs::remove_file(a).unwrap();
    fs::write(b, "edited").unwrap();
    restore_successfully(console, "files&mode=original", &[]);
    assert_eq!([read(a), read(b)], ["saved\n", "edited"]);
    restore_successfully(
        console,
        &format!("files&mode=original&path={}", b.display()),
        &[("existing", "replace")],
    );
    assert_eq!(read(b), "saved\n");
}

fn repository_is_restored_once(console: &Console, repository: &Path, refs: &str) {
    fs::remove_dir_all(repository).unwrap();
    let form = console.get("/restore?source=web1/git&mode=original");
    let _ = console
        .submit(&form, &[])
        .expect(400)
        .shows(&["Choose a repository."]);
    for expected in ["Restore succeeded", "not empty; restore to a new directory"] {
        let _ = restore(console, &form, &[("repository", path_str(repository))]).shows(&[expected]);
        assert_eq!(git::checked_refs(&repository.join(".git")), refs);
    }
}

fn dropped_table_is_restored(console: &Console, database: &harness::Server) {
    database.execute("DROP TABLE orders");
    restore_successfully(
        console,
        "dump&mode=original",
        &[("database", "postgres"), ("table", "public.orders")],
    );
    assert_eq!(database.number("SELECT count(*) FROM orders"), 1);
}

fn command_output_is_restored(cluster: &Cluster, console: &Console, loaded: &Path) {
    restore_successfully(console, "command&mode=original", &[]);
    assert_eq!(read(loaded), "saved\n");
    let plain = cluster.dir().join("plain");
    restore_successfully(console, "command&mode=files", &[("to", path_str(&plain))]);
    assert!(
        super::files::files_below(&plain)
            .iter()
            .any(|file| read(file) == "saved\n")
    );
}

fn log_is_restored(cluster: &Cluster, console: &Console, log: &Path) {
    wait::until("the stored line", || {
        cluster
            .ctl(["logs", "web1/logs"])
            .text()
            .contains("saved")
            .then_some(())
    });
    let logs = cluster.dir().join("restored-logs");
    restore_successfully(console, "logs", &[("to", path_str(&logs))]);
    assert_eq!(read(&restored_root(&logs, log)), "saved\n");
    let _ = console
        .get("/audit")
        .shows(&[&format!("web1/logs to {}", logs.display())]);
}

/// With approval for reads, a download succeeds only after its approval.
fn download_needs_approval(cluster: &Cluster, console: &Console) {
    let _ = cluster
        .ctl(["user", "create", "bob", "--role", "admin", "--out", "bob"])
        .ok();
    let _ = cluster.ctl(["approve", "--enable", "--reads"]).ok();
    let download = || console.get("/files/archive?source=web1/files");
    let _ = download().expect(403).shows(&["Approval required", "Try again"]);
    let id = cluster.ctl(["approve", "-o", "name"]).ok().text();
    let _ = cluster
        .ctl(["--config-dir", "bob", "approve", id.trim(), "--yes"])
        .ok();
    assert!(download().expect(200).is_complete);
}

/// The owner, group and mode of each directory that exists.
fn attributes(parents: &[PathBuf; 5]) -> [Option<(u32, u32, u32)>; 5] {
    parents.each_ref().map(|dir| {
        fs::metadata(dir)
            .ok()
            .map(|dir| (dir.uid(), dir.gid(), dir.mode()))
    })
}

fn restore_successfully(console: &Console, query: &str, changes: &[(&str, &str)]) {
    let form = console.get(&format!("/restore?source=web1/{query}")).expect(200);
    let _ = restore(console, &form, changes).shows(SUCCEEDED);
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}
