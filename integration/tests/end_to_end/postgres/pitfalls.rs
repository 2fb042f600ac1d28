//! A checklist of common pitfalls in PostgreSQL backups, each with the tests that cover it. Tests for these pitfalls
//! that fit no other module are defined here.

use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::SOURCE,
        exit_code::{CONFLICT, FAILURE},
    },
    wait,
};
use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Command,
};

/// Each rule that avoids a pitfall, with the names of the tests in the workspace that cover it.
const FACTS: &[(&str, &[&str])] = &[
    (
        "one session stays open from start to stop; its labels are stored byte for byte and never written into the live directory",
        &[
            "a_backup_leaves_no_trace_in_the_live_directory",
            "the_files_are_those_of_pg_basebackup",
            "a_terminated_session_fails_the_backup",
            "the_server_dies_in_every_phase_of_a_backup",
        ],
    ),
    (
        "backup, push and fetch check the control file's checkpoint, timeline, version and system identifier",
        &[
            "servers_that_cannot_be_backed_up_are_refused",
            "archived_file_cannot_be_replaced_by_different_content",
            "wrong_cluster_version_size_or_position_is_rejected",
        ],
    ),
    (
        "runtime files are excluded and runtime directories stored empty; unlogged relations keep their init fork",
        &[
            "files_specific_to_the_running_server_are_omitted",
            "directories_of_a_running_server_are_kept_empty",
            "only_the_init_fork_of_an_unlogged_relation_is_kept",
        ],
    ),
    (
        "files may vanish, grow or shrink while they are read",
        &[
            "changes_during_a_backup_are_restored_correctly",
            "truncated_and_partial_pages_are_not_damaged",
        ],
    ),
    (
        "a torn page is reread, a corrupt one reported with its block; unused pages are valid; block numbers continue across files",
        &[
            "torn_page_is_read_again_and_not_reported",
            "corrupt_pages_are_reported_with_file_and_block_until_repaired",
            "unused_pages_are_valid",
            "pages_are_numbered_within_their_fork",
        ],
    ),
    (
        "the control file comes last, and is read again while its checksum is wrong; links come before files; the mode is 0700 or 0750",
        &[
            "pg_control_is_read_last",
            "a_control_file_that_is_being_written_is_read_again",
            "interrupted_restore_has_no_control_file_and_resumes",
            "a_symlinked_pg_wal_is_followed_and_stored_as_a_directory",
            "group_readable_cluster_keeps_its_mode",
        ],
    ),
    (
        "a modification time does not prove that a file is unchanged",
        &[
            "files_changed_while_read_are_not_reported_but_read_again",
            "each_run_stores_little_more_than_the_rewritten_pages",
        ],
    ),
    (
        "archiving: an identical duplicate is accepted, different content is refused; nothing is acknowledged before it is stored",
        &[
            "archived_file_cannot_be_replaced_by_different_content",
            "the_controller_dies_in_every_phase_of_a_push",
            "the_agent_dies_in_every_phase_of_a_push",
        ],
    ),
    (
        "archiving: history files, partial segments and empty backup history files are stored too; segment sizes vary",
        &[
            "either_timeline_can_be_restored_after_a_promotion",
            "an_empty_backup_history_is_archived",
            "invalid_sizes_are_rejected",
        ],
    ),
    (
        "archiving: no failure exits with a status above 125, and no .ready file is renamed",
        &[
            "push_and_fetch_failures_use_the_right_exit_codes",
            "segments_pushed_ahead_keep_their_ready_files",
        ],
    ),
    (
        "fetching: exit status 1 means that the file is definitely absent; files appear atomically",
        &[
            "push_and_fetch_failures_use_the_right_exit_codes",
            "archived_wal_is_retained_and_can_be_fetched",
            "fetch_succeeds_when_the_agent_or_controller_is_killed",
        ],
    ),
    (
        "recovery: one signal file and one target, with none left from an earlier recovery; 'immediate' stays on its timeline",
        &[
            "each_mode_has_its_signal_file",
            "only_the_new_recovery_settings_remain",
            "recovery_settings_of_other_files_are_overridden",
            "recovery_contains_exactly_the_commits_up_to_the_target",
        ],
    ),
    (
        "recovery: a target before consistency, or that is never reached, is refused before anything is written",
        &[
            "a_position_within_the_backup_is_refused",
            "recovery_contains_exactly_the_commits_up_to_the_target",
        ],
    ),
    (
        "WAL that creates a tablespace would be replayed into the original server's directory",
        &["replay_never_overwrites_the_original_tablespace"],
    ),
    (
        "a clone does not write to the original server's archive; a standby has at least the limits of its primary",
        &[
            "a_standby_is_built_from_a_backup_follows_and_takes_over",
            "partial_restore_never_starts_and_is_completed_in_place",
            "each_low_limit_is_reported_with_both_values",
        ],
    ),
];

#[test]
fn every_fact_has_its_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut sources = String::new();
    for dir in ["agent", "common", "controller", "integration"] {
        collect_sources(&root.join(dir), &mut sources);
    }
    let missing: Vec<&str> = FACTS
        .iter()
        .flat_map(|(_, tests)| tests.iter().copied())
        .filter(|test| !sources.contains(&format!("fn {test}(")))
        .collect();
    assert_eq!(missing, [""; 0]);
}

fn collect_sources(dir: &Path, sources: &mut String) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_sources(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push_str(&fs::read_to_string(path).unwrap());
        }
    }
}

/// Inserts rows, switches the WAL segment and returns the name of the finished one.
fn write_segment(fixture: &Archiving, rows: u32) -> String {
    fixture.server.execute(&format!(
        "CREATE TABLE IF NOT EXISTS rows (text text); INSERT INTO rows SELECT md5(i::text) FROM generate_series(1, {rows}) i"
    ));
    let name = fixture
        .server
        .query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
    fixture.server.execute("SELECT pg_switch_wal()");
    name
}

fn fetch(fixture: &Archiving, name: &str, extra_args: &[&str]) -> (Output, PathBuf) {
    let dir = fixture.path("fetched");
    Server::make_dir(&dir);
    let to = dir.join(name);
    let path = to.to_str().unwrap();
    let mut args = vec!["wal", "fetch", "--fetch-timeout", "1"];
    args.extend(extra_args);
    args.extend([name, path]);
    (fixture.agent(&args), to)
}

#[test]
fn a_backup_leaves_no_trace_in_the_live_directory() {
    let fixture = Archiving::start("");
    fixture
        .server
        .execute("CREATE TABLE filler AS SELECT md5(i::text) FROM generate_series(1, 100000) i");
    fixture.cluster.apply(&format!(
        "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\nlimits: {{read_rate: 8MiB}}\n"
    ));
    // The agent's periodic probe has another application name.
    let sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = 'holdfast'";
    let job = fixture.cluster.start_backup(SOURCE);
    let mut seen = BTreeSet::<String>::new();
    wait::until("the backup to end", || {
        for name in ["backup_label", "tablespace_map", "backup_manifest"] {
            assert!(!fixture.server.data().join(name).exists(), "{name}");
        }
        seen.extend(fixture.server.query(sessions).lines().map(str::to_owned));
        let state = fixture.cluster.job(&job)["state"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        assert_ne!(state, "failed");
        (state == "succeeded").then_some(())
    });
    // The agent may have opened one earlier session, to identify the PostgreSQL cluster.
    assert!(
        (1..=2).contains(&seen.len()),
        "expected one session for the whole backup: {seen:?}"
    );
    wait::until("the slot to be dropped", || {
        (fixture.server.number("SELECT count(*) FROM pg_replication_slots") == 0).then_some(())
    });
}

#[test]
fn group_readable_cluster_keeps_its_mode() {
    let mut fixture = Archiving::start("");
    fixture.server.stop();
    let mut command = Command::new("chmod");
    command.args(["-R", "g+rX"]).arg(fixture.server.data());
    let _ = Output::of(command).ok();
    fixture.server.start();
    let _ = fixture.cluster.backup(SOURCE).ok();
    let to = fixture.path("restored");
    let _ = fixture.cluster.restore(&format!("{SOURCE}@latest"), &to).ok();
    assert_eq!(fs::metadata(&to).unwrap().mode() & 0o7777, 0o750);
    let mut restored = Server::at(&to, &fixture.path("restored.socket"));
    restored.start();
    assert_eq!(restored.query("SHOW data_directory_mode"), "0750");
    restored.stop();
}

#[test]
fn an_empty_backup_history_is_archived() {
    let mut fixture = Archiving::start("");
    let name = write_segment(&fixture, 100);
    fixture.wait_archived(&name);
    fixture.server.stop();
    let history = format!("{name}.00000028.backup");
    let path = fixture.server.data().join("pg_wal").join(&history);
    fs::write(&path, b"").unwrap();
    let owner = fs::metadata(fixture.server.data()).unwrap();
    std::os::unix::fs::chown(&path, Some(owner.uid()), Some(owner.gid())).unwrap();
    let _ = fixture.agent(&["wal", "push", &format!("pg_wal/{history}")]).ok();
    let (fetched, to) = fetch(&fixture, &history, &[]);
    let _ = fetched.ok();
    assert_eq!(fs::read(to).unwrap(), b"");
}

#[test]
fn push_and_fetch_failures_use_the_right_exit_codes() {
    let mut fixture = Archiving::start("");
    let name = write_segment(&fixture, 100);
    fixture.wait_archived(&name);
    fixture.server.stop();
    let path = format!("pg_wal/{name}");
    // PostgreSQL retries an `archive_command` that exits with 1 to 125. A higher status aborts the archiver.
    let assert_push_fails = |fixture: &Archiving, args: &[&str]| {
        let output = fixture.agent(&[&["wal", "push"], args].concat());
        assert!(
            (1..=125).contains(&output.code),
            "{args:?} exited with {}",
            output.code
        );
        assert!(!output.stderr.is_empty(), "{args:?} printed no error");
    };
    assert_push_fails(&fixture, &["pg_wal/0000000100000000000000EE"]);
    assert_push_fails(&fixture, &["pg_wal"]);
    assert_push_fails(&fixture, &[]);
    assert_push_fails(&fixture, &["--source", "other", &path]);
    assert_push_fails(&fixture, &["--socket", "/nowhere/at/all", &path]);
    // PostgreSQL takes a status up to 125 for an absent file and ends WAL replay. A higher status aborts the recovery.
    let assert_fetch_fails = |fixture: &Archiving, name: &str, extra_args: &[&str]| {
        let (output, to) = fetch(fixture, name, extra_args);
        assert!(
            output.code >= 126,
            "{name} {extra_args:?} exited with {}",
            output.code
        );
        assert!(!to.exists(), "{name} {extra_args:?} left a file");
    };
    assert_fetch_fails(&fixture, &name, &["--socket", "/nowhere/at/all"]);
    assert_fetch_fails(&fixture, &name, &["--source", "other"]);
    let (absent, _) = fetch(&fixture, "0000000100000000000000EE", &[]);
    assert_eq!(absent.code, FAILURE, "{}", absent.stderr);
    fixture.cluster.stop_controller();
    assert_fetch_fails(&fixture, "0000000100000000000000EE", &[]);
    assert_fetch_fails(&fixture, &name, &[]);
    fixture
        .cluster
        .kill_agent(holdfast_integration::harness::archiving::AGENT);
    assert_push_fails(&fixture, &[&path]);
    assert_fetch_fails(&fixture, &name, &[]);
}

#[test]
fn segments_pushed_ahead_keep_their_ready_files() {
    let mut fixture = Archiving::start("");
    let first = write_segment(&fixture, 100);
    fixture.wait_archived(&first);
    fixture
        .server
        .execute("ALTER SYSTEM SET archive_command = '/bin/false'");
    fixture.server.execute("SELECT pg_reload_conf()");
    let names: Vec<String> = (0..4).map(|_| write_segment(&fixture, 100)).collect();
    fixture.server.stop();
    let status = fixture.server.data().join("pg_wal/archive_status");
    let ready = || {
        let mut found: Vec<(String, i64)> = fs::read_dir(&status)
            .unwrap()
            .map(|entry| entry.unwrap())
            .map(|entry| {
                (
                    entry.file_name().into_string().unwrap(),
                    entry.metadata().unwrap().ctime_nsec(),
                )
            })
            .filter(|(name, _)| name.ends_with(".ready"))
            .collect();
        found.sort();
        found
    };
    let before = ready();
    assert!(before.len() >= names.len(), "{before:?}");
    let _ = fixture
        .agent(&["wal", "push", &format!("pg_wal/{}", names[0])])
        .ok();
    let archived = fixture.archived_names();
    assert!(
        archived.contains(&names[1]),
        "the next segment was not pushed ahead: {archived:?}"
    );
    assert_eq!(ready(), before);
    assert_eq!(fs::metadata(status).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn replay_never_overwrites_the_original_tablespace() {
    let mut fixture = Archiving::start("");
    let _ = fixture.cluster.backup(SOURCE).ok();
    let late = fixture.path("late");
    Server::make_dir(&late);
    fixture
        .server
        .execute(&format!("CREATE TABLESPACE late LOCATION '{}'", late.display()));
    fixture
        .server
        .execute("CREATE TABLE kept TABLESPACE late AS SELECT i FROM generate_series(1, 1000) i");
    fixture.archive_all();
    let to = fixture.path("beside");
    let restore = |extra_args: &[&str]| {
        let mut args = vec!["restore", SOURCE, "--to", to.to_str().unwrap()];
        args.extend(extra_args);
        fixture.cluster.ctl(args)
    };
    let refused = restore(&[]);
    assert_eq!(refused.code, CONFLICT, "{}", refused.stderr);
    assert!(
        refused.stderr.contains(late.to_str().unwrap()),
        "{}",
        refused.stderr
    );
    assert!(
        !to.join("global/pg_control").exists(),
        "the refused restore must not be startable"
    );
    assert_eq!(
        restore(&["--in-place", "--yes"]).code,
        11,
        "a second attempt must be refused too"
    );
    fixture.server.execute("CHECKPOINT");
    assert_eq!(fixture.server.number("SELECT count(*) FROM kept"), 1000);

    // Once the original location is empty, the tablespace is created there.
    fixture.server.stop();
    rustix::fs::rename(&late, fixture.path("away")).unwrap();
    Server::make_dir(&late);
    let _ = fixture
        .cluster
        .ctl([
            "restore",
            SOURCE,
            "--in-place",
            "--yes",
            "--to",
            to.to_str().unwrap(),
        ])
        .ok();
    let mut restored = Server::at(&to, &fixture.path("restored.socket"));
    restored.start();
    // The server accepts queries before it has replayed the creation of the table.
    wait::until("the server to be promoted", || {
        (restored.query("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(restored.number("SELECT count(*) FROM kept"), 1000);
    restored.stop();
}
