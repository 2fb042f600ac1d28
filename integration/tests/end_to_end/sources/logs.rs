//! Tests log sources: time ranges, unusual files, gaps, restores and offline restores. `logs` exits with 3 if its
//! output has a gap.

mod histories;
mod journald;
mod model;
mod rotation;
mod skipping;
mod verification;
mod wrong_date;

use holdfast_integration::{
    harness::{
        Cluster, Output,
        exit_code::{CONFLICT, FINDINGS, INVALID, PARTIAL},
        restored_root,
    },
    wait,
};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::Command,
};

pub(super) const AGENT: &str = "web1";
pub(super) const SOURCE: &str = "web1/logs";

/// Starts a cluster and an agent with these `agent.toml` sections. Also returns the directory that the agent may read.
pub(super) fn start(sections: &str) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    cluster.add_agent_with(AGENT, Some("log"), sections);
    let dir = cluster.dir().join("log");
    (cluster, dir)
}

pub(super) fn apply(cluster: &Cluster, settings: &str) {
    cluster.apply(&format!("kind: Source\nname: {SOURCE}\nlogs: {{{settings}}}\n"));
}

fn logs(cluster: &Cluster, options: &str) -> Output {
    cluster.ctl(["logs", SOURCE].into_iter().chain(options.split_whitespace()))
}

/// Waits until `logs` prints `text` to stdout or stderr.
pub(super) fn wait_for(cluster: &Cluster, options: &str, text: &str) -> Output {
    wait::until(&format!("{text:?} in the logs"), || {
        let output = logs(cluster, options);
        (output.text().contains(text) || output.stderr.contains(text)).then_some(output)
    })
}

pub(super) fn append(path: &Path, bytes: &[u8]) {
    let mut file = fs::File::options().create(true).append(true).open(path).unwrap();
    file.write_all(bytes).unwrap();
}

pub(super) fn shell(dir: &Path, script: &str) -> Output {
    let mut command = Command::new("sh");
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    command.args(["-ec", script]).current_dir(dir).env("PATH", path);
    Output::of(command).ok()
}

fn json_lines(output: &Output) -> Vec<serde_json::Value> {
    let text = output.text();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[test]
fn time_ranges_select_lines_and_outages_and_gaps_are_reported() {
    let (mut cluster, dir) = start("");
    for name in ["deleted", "packed", "app"] {
        append(
            &dir.join(format!("{name}.log")),
            format!("{name} first\n").as_bytes(),
        );
    }
    apply(&cluster, &format!("files: ['{}/*.log']", dir.display()));
    wait_for(&cluster, "", "app first");
    append(&dir.join("app.log"), b"second\n");
    wait_for(&cluster, "", "second");

    cluster.kill_agent(AGENT);
    append(&dir.join("app.log"), b"during the outage\n");
    shell(
        &dir,
        "echo lost >>deleted.log; rm deleted.log; echo lost >>packed.log; mv packed.log packed.log.1; xz packed.log.1",
    );
    cluster.start_agent(AGENT, None);
    wait_for(&cluster, "", "during the outage");
    wait_for(&cluster, "--file deleted.log", "gap: ");
    wait_for(&cluster, "--file packed.log", "only gzip and zstd");
    let all = logs(&cluster, "").expect_code(PARTIAL);
    assert_eq!(all.text().lines().count(), 5, "{all:?}");

    let lines = json_lines(&logs(&cluster, "--file app.log -o json").ok());
    let times: Vec<&str> = lines.iter().map(|line| line["time"].as_str().unwrap()).collect();
    let [first, second, third] = times[..] else {
        panic!("{lines:?}");
    };
    assert_eq!(lines[0]["file"], dir.join("app.log").to_str().unwrap());
    let range = |options: String| logs(&cluster, &format!("--file app.log {options}")).ok();
    assert_eq!(range(format!("--until {first}")).text(), "app first\n");
    assert_eq!(
        range(format!("--since {second} --until {second}")).text(),
        "second\n"
    );
    let after = range(format!("--since {third}"));
    assert_eq!(after.text(), "during the outage\n");
    assert!(after.stderr.contains("was not reading"), "{after:?}");
    assert_eq!(range("--since 1d".into()).text().lines().count(), 3);
    assert_eq!(range("--until 1d".into()).text(), "");
    let _ = logs(&cluster, "--since 2027-03-01").expect_code(INVALID);
    wait::until("the gap in the status", || {
        let status = cluster.ctl(["status", "-o", "json"]);
        status
            .text()
            .contains("possibly unread lines")
            .then_some(())
            .or_else(|| status.text().contains("only gzip and zstd").then_some(()))
    });
}

#[test]
fn a_file_beyond_the_limit_leaves_a_gap_after_its_deletion() {
    let (cluster, dir) = start("");
    for number in 0..holdfast_logs::FILES_MAX {
        append(
            &dir.join(format!("old-{number:04}-x.log")),
            format!("end of {number}\n").as_bytes(),
        );
    }
    apply(&cluster, &format!("files: ['{}/*.log']", dir.display()));
    let _ = wait_for(&cluster, "", "end of 999").ok();

    append(&dir.join("new.log"), b"unread\n");
    wait_for(&cluster, "--file new.log", "too many files");
    fs::remove_file(dir.join("new.log")).unwrap();
    let _ = logs(&cluster, "--file new.log").expect_code(PARTIAL);
}

#[test]
fn numbered_logs_stay_separate_and_missing_files_are_reported() {
    let (mut cluster, dir) = start("");
    let current = dir.join("current");
    fs::create_dir(&current).unwrap();
    let patterns = format!("'{}/*.log', '{}/typo.log'", current.display(), dir.display());
    apply(&cluster, &format!("files: [{patterns}]"));
    let wait_for_status = |cluster: &Cluster, text: &str| {
        let status = wait::until(text, || {
            Some(cluster.ctl(["status"]).text()).filter(|status| status.contains(text))
        });
        assert!(!status.contains("everything is protected"), "{status}");
    };
    wait_for_status(&cluster, "nothing is being stored");

    shell(
        &current,
        "printf 'half ' >worker.1.log; echo two >worker.2.log; echo main >worker.log",
    );
    wait_for(&cluster, "", "main");
    append(&current.join("worker.1.log"), b"whole\n");
    assert_eq!(
        wait_for(&cluster, "--file worker.1.log", "whole").text(),
        "half whole\n"
    );
    assert_eq!(logs(&cluster, "--file worker.log").ok().text(), "main\n");
    let findings = cluster.ctl(["check", SOURCE]).expect_code(FINDINGS).text();
    assert!(
        findings.contains("typo.log\" matches no regular file"),
        "{findings}"
    );

    cluster.kill_agent(AGENT);
    shell(&dir, "echo unread >>current/worker.log; mv current moved");
    cluster.start_agent(AGENT, None);
    let _ = wait_for(&cluster, "--file worker.log", "directory has disappeared").expect_code(PARTIAL);
    wait_for_status(&cluster, "nothing is being stored");
    shell(&dir, "mv moved current");
    assert_eq!(
        wait_for(&cluster, "--file worker.log", "main\nunread").text(),
        "main\nunread\n"
    );
}

#[test]
fn lines_that_replace_the_padding_of_a_preallocated_file_are_stored_once() {
    let (mut cluster, dir) = start("");
    let mut file = fs::File::create(dir.join("app.log")).unwrap();
    file.set_len(1 << 20).unwrap();
    file.write_all(b"first\n").unwrap();
    let utf16 = b"w\0i\0d\0e\0\n\0";
    append(&dir.join("wide.log"), utf16);
    apply(&cluster, &format!("files: ['{}/*.log']", dir.display()));
    wait_for(&cluster, "", "first");
    file.write_all(b"second\n").unwrap();
    wait_for(&cluster, "", "second");

    cluster.kill_agent(AGENT);
    file.write_all(b"third\n").unwrap();
    shell(
        &dir,
        "mv app.log app.log.1; gzip app.log.1; echo fourth >app.log; truncate -s 1M app.log",
    );
    cluster.start_agent(AGENT, None);
    let stored = wait_for(&cluster, "--file app.log", "fourth").ok();
    assert_eq!(stored.text(), "first\nsecond\nthird\nfourth\n");
    assert_eq!(wait_for(&cluster, "--file wide.log", "\n\0").stdout, utf16);
}

#[test]
fn any_bytes_are_restored_and_recovered_but_only_from_allowed_files() {
    let (mut cluster, dir) = start("");
    let long = vec![b'x'; 1_500_000];
    let content = [&b"\0\xff\xfe\x1b[2J\r\n"[..], &long, b"\nunfinished"].concat();
    append(&dir.join("odd.log"), &content);
    append(&cluster.dir().join("secret.log"), b"secret\n");
    shell(
        &dir,
        "mkfifo pipe.log; ln -s ../secret.log link.log; ln -s .. up; echo secret >debug.log",
    );
    let patterns = format!(
        "'{}/**/*.log', '{}/secret.*'",
        dir.display(),
        cluster.dir().display()
    );
    apply(
        &cluster,
        &format!("files: ['{}/**/*.log'], exclude: [debug.log]", dir.display()),
    );
    assert!(wait_for(&cluster, "", "unfinished").ok().stdout == content);
    let lines = json_lines(&logs(&cluster, "-o json").ok());
    assert_eq!(lines[0]["line_hex"], "00fffe1b5b324a0d");
    assert_eq!(lines.last().unwrap()["partial"], true);

    // Follow a new file in a new directory. The file is deleted while its writer has it open.
    fs::create_dir(dir.join("new")).unwrap();
    let mut file = fs::File::create(dir.join("new/app.log")).unwrap();
    file.write_all(b"before\n").unwrap();
    wait_for(&cluster, "", "before");
    fs::remove_file(dir.join("new/app.log")).unwrap();
    file.write_all(b"after\n").unwrap();
    wait_for(&cluster, "", "after");

    let check_restored = |to: &str| {
        let restored = restored_root(&dir.with_file_name(to), &dir);
        assert!(fs::read(restored.join("odd.log")).unwrap() == content);
        assert_eq!(
            fs::read(restored.join("new/app.log")).unwrap(),
            b"before\nafter\n"
        );
        assert_eq!(fs::read_dir(restored).unwrap().count(), 2);
    };
    let dry_run = || cluster.ctl(["restore", SOURCE, "--to", "restored", "--dry-run"]);
    assert!(dry_run().ok().text().contains("would restore 2 files"));
    assert!(!dir.with_file_name("restored").exists());
    let _ = cluster.ctl(["restore", SOURCE, "--to", "restored"]).ok();
    let _ = dry_run().expect_code(CONFLICT);
    check_restored("restored");
    let _ = cluster
        .ctl(["restore", SOURCE, "--to", "restored"])
        .expect_code(CONFLICT);

    cluster.kill_agent(AGENT);
    cluster.kill_controller();
    let store = format!(
        "--from {} --kit {}",
        cluster.store_dir().display(),
        cluster.kit().display()
    );
    let _ = cluster
        .ctl(format!("recover {store} {SOURCE} --to recovered").split_whitespace())
        .ok();
    check_restored("recovered");
    assert_eq!(
        logs(&cluster, &format!("{store} --file app.log")).ok().text(),
        "before\nafter\n"
    );

    cluster.start_controller(None);
    cluster.wait_ready();
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    apply(&cluster, &format!("files: [{patterns}], journald: {{}}"));
    let findings = cluster.ctl(["check", SOURCE]).expect_code(FINDINGS).text();
    for expected in [
        "add it to `allow`",
        "not a regular file",
        "link.log",
        "/up is not followed",
        "[journald]",
    ] {
        assert!(
            findings.contains(expected),
            "{expected:?} is missing from {findings}"
        );
    }
    assert!(
        !logs(&cluster, "--file secret.log --file link.log")
            .text()
            .contains("secret")
    );
}
