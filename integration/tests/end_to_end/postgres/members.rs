//! Tests a source whose primary and standby run on different agents. The source's *members* are the agents that may
//! serve it in addition to its own agent.
//!
//! The agents share one archive, their backups deduplicate against each other, and archiving continues across a
//! failover. Agents that are not members are refused.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        as_server,
        exit_code::CONFLICT,
        transfers,
    },
    wait,
};
use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{MetadataExt as _, chown},
    path::{Path, PathBuf},
};

const MEMBER: &str = "db2";
const OUTSIDER: &str = "db3";
const SECOND_MEMBER: &str = "db4";

/// An archiving primary, its standby with the agent `MEMBER` in the same vault, and the agent `OUTSIDER` in another
/// vault.
struct Fixture {
    archiving: Archiving,
    standby: Server,
}

impl Fixture {
    /// Sets up the servers and agents. The standby is not started, and the source has no members yet. `lines` are added
    /// to the member's section of `agent.toml`.
    fn start(lines: &str) -> Self {
        let archiving = Archiving::start(NO_FSYNC);
        let primary = &archiving.server;
        transfers::create_tables(primary, "");
        primary.execute(
            "CREATE TABLE filler AS SELECT i, md5(i::text) || md5((-i)::text) AS text FROM generate_series(1, 300000) i",
        );
        // Freeze all rows, so that neither server later changes pages that the other leaves unchanged.
        primary.execute("VACUUM (FREEZE)");
        primary.execute("CHECKPOINT");
        let standby = primary.standby(archiving.base.path(), "standby");
        let mut fixture = Self { archiving, standby };
        join_member_agent(
            &mut fixture.archiving,
            &fixture.standby,
            MEMBER,
            Some(AGENT),
            lines,
        );
        join_member_agent(&mut fixture.archiving, &fixture.standby, OUTSIDER, None, "");
        archive_always(&fixture.archiving, &fixture.standby, MEMBER);
        fixture
    }

    fn socket(&self, agent: &str) -> PathBuf {
        socket(&self.archiving, agent)
    }

    fn set_members(&self, members: &str) {
        self.archiving.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, members: [{members}]}}\n"
        ));
    }

    /// Runs `wal push` or `wal fetch` against `agent`, as the standby server would.
    fn wal_command(&self, agent: &str, args: &[&str]) -> Output {
        let mut command = as_server(&self.standby, &self.archiving.path("holdfast-agent"));
        command.args(["wal", args[0], "--source", "standby", "--socket"]);
        command.arg(self.socket(agent)).args(&args[1..]);
        Output::of(command)
    }

    /// The name of the oldest segment in the standby's `pg_wal`, whatever its origin.
    fn oldest_standby_segment(&self) -> String {
        let entries = fs::read_dir(self.standby.data().join("pg_wal")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names
            .filter(|name| name.len() == 24 && !name.contains('.'))
            .min()
            .unwrap()
    }

    /// Switches the server's WAL segment and returns the name of the finished one.
    fn switch_segment(server: &Server) -> String {
        server.execute("UPDATE accounts SET balance = balance + 0 WHERE id = 1");
        let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("SELECT pg_switch_wal()");
        name
    }

    /// Wakes the server's archiver, which otherwise pauses for a minute after three failures.
    fn wake_archiver(server: &Server) {
        server.execute("SELECT pg_reload_conf()");
    }

    fn wait_archived(server: &Server, name: &str) {
        wait::until("the segment to be archived", || {
            let done = format!("pg_wal/archive_status/{name}.done");
            server.data().join(done).exists().then_some(())
        });
    }

    /// Waits until the standby has replayed every commit.
    fn catch_up(&self) {
        let lsn = self.archiving.server.query("SELECT pg_current_wal_flush_lsn()");
        wait::until("the standby to replay", || {
            let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'");
            (self.standby.query(&has_replayed) == "t").then_some(())
        });
    }

    /// Runs a backup. Returns the command's output and the number of bytes stored.
    fn backup(&self, extra_args: &[&str]) -> (Output, u64) {
        let fixed = ["backup", "run", SOURCE, "--wait"];
        let cluster = &self.archiving.cluster;
        let output = cluster.ctl(fixed.iter().chain(extra_args)).ok();
        let rows = cluster.ctl(["get", "snapshots", "-o", "json"]).ok().rows();
        (output, rows[0]["stats"]["bytes_stored"].as_u64().unwrap())
    }

    /// The number of WAL files that were pushed with different content under an archived name.
    fn divergent_count(&self) -> serde_json::Value {
        let rows = self
            .archiving
            .cluster
            .ctl(["get", "sources", "-o", "json"])
            .ok()
            .rows();
        rows[0]["journal"]["divergent"].clone()
    }

    fn restore(&self, to: &Path, extra_args: &[&str]) -> Output {
        let fixed = ["restore", SOURCE, "--to", to.to_str().unwrap()];
        self.archiving.cluster.ctl(fixed.iter().chain(extra_args))
    }
}

fn socket(archiving: &Archiving, agent: &str) -> PathBuf {
    archiving.path(&format!("{agent}.sock"))
}

/// Adds an agent whose configuration assigns `server` to the source. It joins `vault`, or gets a vault of its own.
/// `lines` are added to the server's section of `agent.toml`.
fn join_member_agent(
    archiving: &mut Archiving,
    server: &Server,
    agent: &str,
    vault: Option<&str>,
    lines: &str,
) {
    let socket = socket(archiving, agent);
    let cluster = &mut archiving.cluster;
    let token = cluster.dir().join(format!("{agent}.token"));
    let mut args = vec!["token", "create", agent, "--out", token.to_str().unwrap()];
    args.extend(vault.iter().flat_map(|vault| ["--vault", vault]));
    let _ = cluster.ctl(args).ok();
    cluster.rejoin_agent(agent, &token, &[server.data()]);
    let config = &cluster.agent(agent).config;
    let text = fs::read_to_string(config).unwrap();
    let user = fs::metadata(server.data()).unwrap().uid();
    let text = format!(
        "socket = {socket:?}\n{text}\n[postgres.standby]\nconnection = \"{}\"\nuser = \"{user}\"\nsource = \"{SOURCE}\"\n{lines}\n",
        server.connection()
    );
    fs::write(config, text).unwrap();
    cluster.start_agent(agent, None);
    cluster.wait_connected(agent);
}

/// Configures a standby to archive the WAL that it receives through `agent`.
fn archive_always(archiving: &Archiving, standby: &Server, agent: &str) {
    let command = format!(
        "{} wal push --source standby --socket {} %p",
        archiving.path("holdfast-agent").display(),
        socket(archiving, agent).display()
    );
    let settings = format!("archive_mode = always\narchive_command = '{command}'\n");
    let path = standby.data().join("postgresql.conf");
    let mut file = File::options().append(true).open(path).unwrap();
    file.write_all(settings.as_bytes()).unwrap();
}

fn assert_refused(output: &Output, expected: &str) {
    assert!(
        output.code != 0 && output.stderr.contains(expected),
        "{}: {} {}",
        output.call,
        output.code,
        output.stderr
    );
}

#[test]
fn primary_and_standby_are_one_source_through_a_failover() {
    let mut fixture = Fixture::start("");
    unlisted_agents_are_refused(&fixture);
    both_servers_archive(&mut fixture);
    backups_deduplicate_across_agents(&fixture);
    only_one_backup_runs(&fixture);
    member_replaces_the_offline_agent(&mut fixture);
    promoted_standby_continues_the_archive(&mut fixture);
    removed_member_keeps_its_wal(&fixture);
    fixture.standby.stop();
    let _ = fixture.archiving.cluster.ctl(["verify", "--read-data"]).ok();
}

/// An agent's own configuration grants no access: the member is refused until the source lists it, and the outsider
/// is always refused.
fn unlisted_agents_are_refused(fixture: &Fixture) {
    let cluster = &fixture.archiving.cluster;
    let segment = fixture.oldest_standby_segment();
    let path = format!("pg_wal/{segment}");
    for agent in [MEMBER, OUTSIDER] {
        assert_refused(&fixture.wal_command(agent, &["push", &path]), "does not serve");
        assert_refused(
            &cluster.ctl(["backup", "run", SOURCE, "--agent", agent]),
            "does not serve",
        );
    }
    let file = cluster.dir().join("foreign.yaml");
    let document = format!("kind: Source\nname: {SOURCE}\npostgres: {{members: [{OUTSIDER}]}}\n");
    fs::write(&file, document).unwrap();
    assert_refused(
        &cluster.ctl(["apply", "-f", file.to_str().unwrap()]),
        "different vault",
    );
}

/// Both servers archive into one journal, and either can supply segments that the other has not.
fn both_servers_archive(fixture: &mut Fixture) {
    let fetched = fixture.archiving.path("fetched");
    fixture.set_members(MEMBER);
    fixture.standby.start();
    let name = Fixture::switch_segment(&fixture.archiving.server);
    fixture.archiving.wait_archived(&name);
    Fixture::wait_archived(&fixture.standby, &name);
    for agent in [MEMBER, OUTSIDER] {
        let target = fetched.to_str().unwrap();
        let fetch = fixture.wal_command(agent, &["fetch", "--fetch-timeout", "1", &name, target]);
        if agent == MEMBER {
            let _ = fetch.ok();
            let original = fixture.archiving.server.data().join("pg_wal").join(&name);
            assert!(fs::read(&fetched).unwrap() == fs::read(original).unwrap());
            fs::remove_file(&fetched).unwrap();
        } else {
            assert_refused(&fetch, "there is no source");
            assert!(!fetched.exists());
        }
    }
}

/// Later backups deduplicate against the first, whichever agent runs them.
fn backups_deduplicate_across_agents(fixture: &Fixture) {
    let (_, first_bytes) = fixture.backup(&[]);
    fixture
        .archiving
        .server
        .execute("INSERT INTO transfers (a, b, n) VALUES (1, 1, 0)");
    fixture.catch_up();
    let (_, by_member) = fixture.backup(&["--agent", MEMBER]);
    assert!(by_member * 5 < first_bytes, "{by_member} of {first_bytes} bytes");
    let (_, by_owner) = fixture.backup(&["--agent", AGENT]);
    assert!(by_owner * 5 < first_bytes, "{by_owner} of {first_bytes} bytes");
}

/// Only one backup of the source runs at a time, across all agents.
fn only_one_backup_runs(fixture: &Fixture) {
    let cluster = &fixture.archiving.cluster;
    let member = cluster.agent_process(MEMBER);
    member.suspend();
    let started = cluster.ctl(["backup", "run", SOURCE, "--agent", MEMBER]).ok();
    let _ = cluster.ctl(["backup", "run", SOURCE]).expect_code(CONFLICT);
    member.resume();
    cluster.wait_for_job(started.text().trim(), "done", |job| job["state"] == "succeeded");
    assert_eq!(cluster.snapshots(SOURCE).len(), 4);
}

/// While the source's own agent is offline, a member runs the backup and archiving continues.
fn member_replaces_the_offline_agent(fixture: &mut Fixture) {
    fixture.archiving.cluster.kill_agent(AGENT);
    let cluster = &fixture.archiving.cluster;
    wait::until("the agent to disconnect", || {
        (!cluster.is_connected(AGENT)).then_some(())
    });
    let (output, _) = fixture.backup(&[]);
    assert!(
        output.stderr.contains("member db2 is backing up db1/main"),
        "{}",
        output.stderr
    );
    let name = Fixture::switch_segment(&fixture.archiving.server);
    Fixture::wait_archived(&fixture.standby, &name);
    assert!(fixture.archiving.archived_names().contains(&name));
    fixture.archiving.cluster.start_agent(AGENT, None);
    fixture.archiving.cluster.wait_connected(AGENT);
    Fixture::wake_archiver(&fixture.archiving.server);
    fixture.archiving.wait_archived(&name);
    assert_eq!(fixture.divergent_count(), 0);
}

/// The primary is lost. The promoted standby archives the later WAL, and a restore includes it.
fn promoted_standby_continues_the_archive(fixture: &mut Fixture) {
    fixture.archiving.server.stop();
    fixture.archiving.cluster.kill_agent(AGENT);
    assert_eq!(fixture.standby.query("SELECT pg_promote()"), "t");
    fixture
        .standby
        .execute("CREATE TABLE after AS SELECT i FROM generate_series(1, 1234) i");
    let name = Fixture::switch_segment(&fixture.standby);
    Fixture::wait_archived(&fixture.standby, &name);
    assert!(name.starts_with("00000002"), "{name}");
    let to = fixture.archiving.path("restored");
    let _ = fixture.restore(&to, &["--latest"]).ok();
    let mut restored = Server::at(&to, &fixture.archiving.path("restored.socket"));
    restored.start();
    wait::until("the server to accept writes", || {
        (restored.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(restored.number("SELECT count(*) FROM after"), 1234);
    assert_eq!(restored.number("SELECT count(*) FROM filler"), 300_000);
    transfers::check(&restored);
    restored.stop();
}

/// A removed member is refused and keeps its WAL. It resumes archiving when it is added again.
fn removed_member_keeps_its_wal(fixture: &Fixture) {
    fixture.set_members("");
    let name = Fixture::switch_segment(&fixture.standby);
    let pushed = fixture.wal_command(MEMBER, &["push", &format!("pg_wal/{name}")]);
    assert_refused(&pushed, "does not serve");
    let backup = fixture
        .archiving
        .cluster
        .ctl(["backup", "run", SOURCE, "--agent", MEMBER]);
    assert_refused(&backup, "does not serve");
    assert!(!fixture.archiving.archived_names().contains(&name));
    fixture.set_members(MEMBER);
    Fixture::wake_archiver(&fixture.standby);
    Fixture::wait_archived(&fixture.standby, &name);
    assert!(fixture.archiving.archived_names().contains(&name));
}

#[test]
fn restore_is_refused_until_a_member_reports_an_empty_spool() {
    let mut fixture = Fixture::start("spool = \"256MiB\"");
    fixture.set_members(MEMBER);
    fixture.standby.start();
    let _ = fixture.backup(&[]);
    let name = Fixture::switch_segment(&fixture.archiving.server);
    Fixture::wait_archived(&fixture.standby, &name);
    fixture.archiving.wait_archived(&name);
    let cluster = &fixture.archiving.cluster;
    let spooling_agents = || {
        let rows = cluster.ctl(["get", "sources", "-o", "json"]).ok().rows();
        assert_eq!(rows[0]["members"], serde_json::json!([MEMBER]));
        rows[0]["journal"]["spooled_at"].clone()
    };
    wait::until("the member's spool to be registered", || {
        (spooling_agents() == serde_json::json!([MEMBER])).then_some(())
    });
    assert!(
        cluster.agent(MEMBER).state_dir.join("spool/db1=main").is_dir(),
        "the spool is not named after the source"
    );
    // The restore queries the member, which reports that its spool is empty.
    wait::until("the member's spool to be empty", || {
        let to = fixture.archiving.path("asked");
        let restored = fixture.restore(&to, &["--latest"]);
        if restored.code == 0 {
            return Some(());
        }
        assert_refused(&restored, MEMBER);
        None
    });
    // The restore is refused while the member cannot be queried.
    fixture.archiving.cluster.kill_agent(MEMBER);
    assert_refused(
        &fixture.restore(&fixture.archiving.path("away"), &["--latest"]),
        MEMBER,
    );
    // A restarted agent finds its spool by name.
    fixture.archiving.cluster.start_agent(MEMBER, None);
    fixture.archiving.cluster.wait_connected(MEMBER);
    let _ = fixture
        .restore(&fixture.archiving.path("back"), &["--latest"])
        .ok();

    // `journal give-up` declares the spool lost, and the agent is no longer a member when it restarts. It keeps trying
    // to register the spool, and the controllers accept that once it is a member again.
    fixture.archiving.cluster.kill_agent(MEMBER);
    fixture.set_members("");
    let give_up = ["journal", "give-up", SOURCE, "--agent", MEMBER];
    let _ = fixture.archiving.cluster.ctl(give_up).ok();
    fixture.archiving.cluster.start_agent(MEMBER, None);
    let cluster = &fixture.archiving.cluster;
    wait::until("the member to be refused", || {
        let log = cluster.agent_process(MEMBER).tail(100);
        log.contains("may not know the state of the WAL spool")
            .then_some(())
    });
    fixture.set_members(MEMBER);
    wait::until("the spool to be registered again", || {
        let rows = cluster.ctl(["get", "sources", "-o", "json"]).ok().rows();
        (rows[0]["journal"]["spooled_at"] == serde_json::json!([MEMBER])).then_some(())
    });
    fixture.standby.stop();
    fixture.archiving.server.stop();
}

/// Writes a file into a server's data directory, owned by the server's user.
fn plant_file(server: &Server, name: &str, content: &[u8]) {
    let owner = fs::metadata(server.data()).unwrap();
    let (path, destination) = (server.data().join("planted"), server.data().join(name));
    fs::write(&path, content).unwrap();
    chown(&path, Some(owner.uid()), Some(owner.gid())).unwrap();
    rustix::fs::rename(path, destination).unwrap();
}

#[test]
fn all_members_keep_archiving_after_a_failover() {
    let mut fixture = Fixture::start("");
    let mut third = fixture
        .archiving
        .server
        .standby(fixture.archiving.base.path(), "third");
    join_member_agent(&mut fixture.archiving, &third, SECOND_MEMBER, Some(AGENT), "");
    archive_always(&fixture.archiving, &third, SECOND_MEMBER);
    fixture.set_members(&format!("{MEMBER}, {SECOND_MEMBER}"));
    fixture.standby.start();
    third.start();
    let _ = fixture.backup(&[]);
    let primary = &fixture.archiving.server;
    let finished = Fixture::switch_segment(primary);
    Fixture::wait_archived(&third, &finished);

    // Make the next segments recycled files, with different old content on each server.
    let wal = primary.data().join("pg_wal");
    let mut old_segment: Vec<PathBuf> = fs::read_dir(&wal)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    old_segment.retain(|path| path.file_name().unwrap().len() == 24);
    old_segment.sort();
    // The last 8 of a segment name's 24 hexadecimal digits are its number.
    let number = u64::from_str_radix(&finished[16..], 16).unwrap();
    for (server, old_segment) in [primary, &fixture.standby, &third].into_iter().zip(&old_segment) {
        let content = fs::read(old_segment).unwrap();
        for next in number + 2..number + 5 {
            plant_file(server, &format!("pg_wal/{}{next:08X}", &finished[..16]), &content);
        }
    }
    let _ = Fixture::switch_segment(primary);
    primary.execute("CREATE TABLE before AS SELECT 1 AS i");

    // The primary shuts down cleanly. From then on, it and the third server follow the promoted standby.
    let follow = format!(
        "ALTER SYSTEM SET primary_conninfo = '{}'",
        fixture.standby.connection()
    );
    primary.execute(&follow);
    primary.execute("ALTER SYSTEM SET archive_mode = always");
    fixture.archiving.server.stop();
    assert_eq!(fixture.standby.query("SELECT pg_promote()"), "t");
    third.execute(&follow);
    third.execute("SELECT pg_reload_conf()");
    plant_file(&fixture.archiving.server, "standby.signal", b"");
    fixture.archiving.server.start();
    fixture.standby.execute("CREATE TABLE after AS SELECT 1 AS i");
    let name = Fixture::switch_segment(&fixture.standby);
    assert!(name.starts_with("00000002"), "{name}");
    for server in [&fixture.standby, &third, &fixture.archiving.server] {
        Fixture::wait_archived(server, &name);
    }
    // Two servers archived the old timeline's segment in which the fork lies. Their files differ in the recycled bytes,
    // but that must not count as divergence.
    let fork_segment = format!("00000001{}", &name[8..]);
    assert!(
        fixture.archiving.archived_names().contains(&fork_segment),
        "{fork_segment}"
    );
    let content = |server: &Server| fs::read(server.data().join("pg_wal").join(&fork_segment)).unwrap();
    assert!(content(&third) != content(&fixture.archiving.server));
    assert_eq!(fixture.divergent_count(), 0);
    let to = fixture.archiving.path("restored");
    let _ = fixture.restore(&to, &["--latest"]).ok();
    fixture.archiving.server.stop();
    third.stop();
    fixture.standby.stop();
}

#[test]
fn new_primary_is_backed_up_automatically_after_a_failover() {
    let mut fixture = Fixture::start("");
    fixture.set_members(MEMBER);
    fixture.standby.start();
    fixture.archiving.server.stop();
    fixture.standby.execute("SELECT pg_promote()");
    let output = wait::until("a backup", || {
        Some(fixture.archiving.cluster.backup(SOURCE)).filter(|output| output.code == 0)
    });
    assert!(
        output.stderr.contains("member db2 is backing up db1/main"),
        "{output:?}"
    );
}
