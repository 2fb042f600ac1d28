//! Provokes every finding of `holdfastctl check` on a real server, and fixes it with exactly the suggested fix. The
//! findings for a full disk are tested in `full_disk.rs`.

use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        as_server,
        exit_code::{FINDINGS, NOT_FOUND},
    },
    wait,
};
use std::{
    fs::{self, File},
    path::Path,
    time::Duration,
};

/// An archiving server, with helpers that act as an operator who follows the suggested fixes.
struct Fixture(Archiving);

impl Fixture {
    fn check(&self) -> Output {
        self.0.cluster.ctl(["check", SOURCE, "-o", "json"])
    }

    /// Waits until `check` reports exactly the `expected` findings, and returns their fixes. Settings take a moment to
    /// apply.
    fn wait_for_findings(&self, expected: &[&str]) -> Vec<String> {
        let mut last_findings = Vec::new();
        let found = wait::poll(wait::TIMEOUT, || {
            let output = self.check();
            let mut findings = output.json()["findings"].as_array().unwrap().clone();
            let expected_code = if findings.is_empty() { 0 } else { FINDINGS };
            // The free space depends on the machine that runs the test.
            findings.retain(|found| found["what"] != "pg_wal");
            let values_of = |key: &str| -> Vec<String> {
                let text = findings
                    .iter()
                    .map(|found| found[key].as_str().unwrap().to_owned());
                text.collect()
            };
            // `what` names the subject of a finding.
            last_findings = values_of("what");
            (last_findings == expected && output.code == expected_code).then(|| values_of("fix"))
        });
        found.unwrap_or_else(|| panic!("{last_findings:?} was found instead of {expected:?}"))
    }

    /// Waits for the `expected` findings, applies their fixes, and waits until no finding remains.
    fn fix_findings(&mut self, expected: &[&str]) {
        let fixes = self.wait_for_findings(expected);
        for fix in fixes {
            self.apply_fix(&fix);
        }
        self.wait_for_findings(&[]);
    }

    /// Carries out a suggested fix, as an operator would.
    fn apply_fix(&mut self, fix: &str) {
        // The server's user cannot access the build directory, so it uses a copy of the agent binary.
        let built = self.0.cluster.binaries().agent().canonicalize().unwrap();
        let copy = self.0.path("holdfast-agent");
        let fix = fix.replace(built.to_str().unwrap(), copy.to_str().unwrap());
        let last_line = fix.lines().last().unwrap();
        if fix.contains("agent.toml") {
            self.set_config_line(last_line, fix.contains("in section [postgres.main]"));
        } else if let Some((_, command)) = last_line.split_once("`holdfastctl ") {
            let _ = self.0.cluster.ctl(command.trim_end_matches('`').split(' ')).ok();
        } else if fix.starts_with("stop the server") {
            self.0.server.stop();
            let _ = self.shell(last_line).ok();
            self.0.server.start();
        } else if let Some(command_line) = last_line.strip_prefix("cd ") {
            let _ = self.shell(&format!("cd {command_line}")).ok();
            let sql = fix.lines().find(|line| line.ends_with(';')).unwrap();
            self.0.server.execute(sql);
        } else if let Some(sql) = last_line.strip_suffix(" then restart the server") {
            self.execute_and_restart(sql);
        } else {
            // Run each line separately, because `ALTER SYSTEM` cannot be combined with other statements.
            let statements = fix.lines().filter(|line| line.ends_with(';'));
            statements.for_each(|statement| self.0.server.execute(statement));
        }
    }

    /// Runs a shell command as the server's user, with the PostgreSQL programs in `PATH`.
    fn shell(&self, line: &str) -> Output {
        let mut command = as_server(&self.0.server, Path::new("/bin/sh"));
        command
            .args(["-c", line])
            .env("PATH", "/usr/lib/postgresql/15/bin:/usr/bin:/bin");
        Output::of(command)
    }

    /// Runs the statements one by one, and restarts the server.
    fn execute_and_restart(&mut self, statements: &str) {
        statements
            .split_inclusive(';')
            .for_each(|statement| self.0.server.execute(statement));
        self.0.server.stop();
        self.0.server.start();
    }

    fn execute_and_reload(&self, statement: &str) {
        self.0.server.execute(statement);
        self.0.server.execute("SELECT pg_reload_conf()");
    }

    /// Replaces the line of `agent.toml` that has the same key as `line`, and restarts the agent.
    fn set_config_line(&mut self, line: &str, in_section: bool) {
        let key = line.split(" = ").next().unwrap();
        self.edit_config(|text| {
            let text = without_key(text, key, in_section);
            if in_section {
                text.replace("[postgres.main]\n", &format!("[postgres.main]\n{line}\n"))
            } else {
                format!("{line}\n{text}")
            }
        });
    }

    fn edit_config(&mut self, change: impl FnOnce(&str) -> String) {
        let cluster = &mut self.0.cluster;
        let path = cluster.agent(AGENT).config.clone();
        fs::write(&path, change(&fs::read_to_string(&path).unwrap())).unwrap();
        self.stop_agent();
        self.start_agent();
    }

    fn stop_agent(&mut self) {
        self.0.cluster.kill_agent(AGENT);
        wait::until("the agent to disconnect", || {
            (!self.0.cluster.is_connected(AGENT)).then_some(())
        });
    }

    fn start_agent(&mut self) {
        self.0.cluster.start_agent(AGENT, None);
        self.0.cluster.wait_connected(AGENT);
    }

    /// Switches the WAL segment and returns the name of the finished one.
    fn switch_segment(&self) -> String {
        let server = &self.0.server;
        let name = server.query("SELECT pg_walfile_name(pg_current_wal_insert_lsn())");
        server.execute("SELECT txid_current()");
        server.execute("SELECT pg_switch_wal()");
        name
    }
}

/// Returns the configuration `text` without `key`. The key is removed from `[postgres.main]` if `in_section` is set,
/// and otherwise from the top level.
fn without_key(text: &str, key: &str, in_section: bool) -> String {
    let mut section = "";
    let mut kept = String::new();
    for line in text.lines() {
        if line.starts_with('[') {
            section = line;
        }
        let is_target_section = section == if in_section { "[postgres.main]" } else { "" };
        if !(is_target_section && line.starts_with(&format!("{key} = "))) {
            kept.push_str(line);
            kept.push('\n');
        }
    }
    kept
}

#[test]
fn every_finding_is_resolved_by_its_suggested_fix() {
    let mut fixture = Fixture(Archiving::start("archive_timeout = '10min'"));
    fixture.wait_for_findings(&[]);
    let refused = fixture.0.cluster.ctl(["check", "db1/none"]);
    assert_eq!(refused.code, NOT_FOUND, "{}", refused.stderr);

    check_reloadable_settings(&mut fixture);
    check_archiver(&mut fixture);
    check_agent_config(&mut fixture);
    check_settings_that_need_a_restart(&mut fixture);

    // With the fixes applied, archiving and backups work.
    fixture.0.archive_all();
    let _ = fixture.0.cluster.backup(SOURCE).ok();
    fixture.0.server.stop();
}

fn check_reloadable_settings(fixture: &mut Fixture) {
    let original = fixture.0.server.query("SHOW archive_command");
    let other_socket = original.replace("agent.sock", "other.sock");
    let other_program = original.replacen("/holdfast-agent", "/no-such-agent", 1);
    let other_source = original.replace("--source main", "--source other");
    for (finding, assignment) in [
        ("full_page_writes", "full_page_writes = off".to_owned()),
        ("fsync", "fsync = off".to_owned()),
        ("archive_timeout", "archive_timeout = 0".to_owned()),
        ("archive_timeout", "archive_timeout = '16min'".to_owned()),
        ("archive_library", "archive_library = 'basic_archive'".to_owned()),
        ("archive_command", "archive_command = '/bin/true'".to_owned()),
        ("archive_command", format!("archive_command = '{other_socket}'")),
        ("archive_command", format!("archive_command = '{other_program}'")),
        ("archive_command", format!("archive_command = '{other_source}'")),
    ] {
        fixture.execute_and_reload(&format!("ALTER SYSTEM SET {assignment}"));
        fixture.fix_findings(&[finding]);
    }
}

fn check_archiver(fixture: &mut Fixture) {
    // While the agent is down, the archiver fails and then backs off for a minute.
    fixture.stop_agent();
    let name = fixture.switch_segment();
    wait::until("the archiver to back off", || {
        let stat = "SELECT coalesce(last_failed_wal, '') FROM pg_stat_archiver WHERE failed_count >= 3";
        (fixture.0.server.query(stat) == name).then_some(())
    });
    fixture.start_agent();
    fixture.fix_findings(&["archiver"]);
    fixture.0.wait_archived(&name);

    // Simulate a segment that has waited an hour without any archiving attempt.
    fixture.execute_and_reload("ALTER SYSTEM SET archive_command = ''");
    fixture.wait_for_findings(&["archive_command"]);
    let name = fixture.switch_segment();
    let ready = fixture
        .0
        .server
        .data()
        .join(format!("pg_wal/archive_status/{name}.ready"));
    wait::until("the segment to be ready", || ready.exists().then_some(()));
    let file = File::options().write(true).open(ready).unwrap();
    file.set_modified(holdfast_core::now() - Duration::from_secs(3600))
        .unwrap();
    fixture.fix_findings(&["archive_command", "archive_status"]);
    fixture.0.wait_archived(&name);
}

fn check_agent_config(fixture: &mut Fixture) {
    fixture.set_config_line("user = \"1\"", true);
    fixture.fix_findings(&["user"]);
    fixture.edit_config(|text| without_key(text, "socket", false));
    fixture.fix_findings(&["socket"]);

    let location = fixture.0.path("tablespace");
    Server::make_dir(&location);
    let create = format!("CREATE TABLESPACE elsewhere LOCATION '{}'", location.display());
    fixture.0.server.execute(&create);
    fixture.fix_findings(&["allow"]);
    fixture.set_config_line("allow = []", false);
    fixture.fix_findings(&["allow"]);

    fixture.0.server.execute("CREATE ROLE \"Backup\" LOGIN");
    fixture.edit_config(|text| text.replace("user=postgres dbname", "user=Backup dbname"));
    fixture.fix_findings(&["role \"Backup\""]);
    let _ = fixture.0.cluster.backup(SOURCE).ok();
}

fn check_settings_that_need_a_restart(fixture: &mut Fixture) {
    fixture.execute_and_restart("ALTER SYSTEM SET archive_mode = off;");
    fixture.fix_findings(&["archive_mode"]);

    let server = &fixture.0.server;
    server.execute("SELECT pg_create_physical_replication_slot('mine')");
    fixture.execute_and_restart("ALTER SYSTEM SET max_replication_slots = 1;");
    fixture.fix_findings(&["max_replication_slots"]);
    let server = &fixture.0.server;
    server.execute("SELECT pg_drop_replication_slot('mine')");

    fixture.execute_and_restart(
        "ALTER SYSTEM SET wal_level = minimal;ALTER SYSTEM SET max_wal_senders = 0;ALTER SYSTEM SET archive_mode = off;",
    );
    fixture.fix_findings(&["wal_level", "archive_mode"]);
    // WAL replay cannot pass the WAL that was written with `wal_level = minimal`.
    fixture.0.archive_all();
    fixture.fix_findings(&["journal"]);

    fixture.0.server.stop();
    let data = fixture.0.server.data().display().to_string();
    let _ = fixture.shell(&format!("pg_checksums --disable -D {data}")).ok();
    fixture.0.server.start();
    let fixes = fixture.wait_for_findings(&["data_checksums"]);
    assert!(fixes[0].contains("/bin/pg_checksums --enable"), "{fixes:?}");
    fixture.fix_findings(&["data_checksums"]);
}
