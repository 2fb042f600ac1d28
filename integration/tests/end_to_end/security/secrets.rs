//! Invariant 11: logs, arguments, metrics and errors contain no secrets, at any log level.

use crate::{monitoring::metrics, sources::commands::serve_metrics};
use holdfast_integration::{
    harness::{Cluster, Options, Output},
    scenario::{AGENT, SOURCE, Scenario},
    seed, wait,
};
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// Minimum length of a secret. Shorter strings are not worth hiding and would match by chance.
const SECRET_LEN_MIN: usize = 24;

fn collect_files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            collect_files(&entry.path(), found);
        } else {
            found.push(entry.path());
        }
    }
}

/// Returns everything in a file that looks like a key, each with the file's path.
///
/// In a text file these are long base64, hexadecimal or Bech32 words outside certificates. A binary file counts as one
/// secret.
fn secrets_of(path: &Path) -> Vec<(String, Vec<u8>)> {
    let bytes = fs::read(path).unwrap();
    let Ok(text) = String::from_utf8(bytes.clone()) else {
        let encodings = [bytes.clone(), hex(&bytes).into_bytes()];
        return encodings
            .into_iter()
            .map(|secret| (path.display().to_string(), secret))
            .collect();
    };
    let mut secrets = Vec::new();
    let mut in_public_block = false;
    for line in text.lines() {
        if line.contains("BEGIN CERTIFICATE") || line.contains("BEGIN PUBLIC") {
            in_public_block = true;
        }
        if !in_public_block {
            let words =
                line.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '/' | '-' | '_'));
            for word in words.filter(|word| word.len() >= SECRET_LEN_MIN && !word.starts_with('/')) {
                if is_key_like(line, word) {
                    secrets.push((path.display().to_string(), word.as_bytes().to_vec()));
                }
            }
        }
        if line.contains("END CERTIFICATE") || line.contains("END PUBLIC") {
            in_public_block = false;
        }
    }
    secrets
}

/// Whether `word` looks like a secret, rather than a public key, fingerprint, ID or address in the same file.
fn is_key_like(line: &str, word: &str) -> bool {
    let line = line.to_lowercase();
    let is_public = [
        "public",
        "fingerprint",
        "cluster",
        "vault =",
        "recipient",
        "age1",
        "verifying",
        "id =",
    ]
    .iter()
    .any(|mark| line.contains(mark));
    // IDs are not secret and are logged on purpose.
    let is_id = word.len() == 26 && word.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_uppercase());
    let has_digits_and_letters =
        word.bytes().any(|b| b.is_ascii_digit()) && word.bytes().any(|b| b.is_ascii_alphabetic());
    !is_public && !is_id && has_digits_and_letters
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

#[test]
fn secrets_never_appear_in_output_or_logs() {
    let options = Options {
        log: Some("trace".into()),
        ..Options::default()
    };
    let mut scenario = Scenario::start(options, seed::of_run("no_secret_leaks"), 60);
    scenario.backup();
    scenario.change();
    scenario.backup();
    let token = join_with_a_token(&mut scenario);
    let mut all_output = output_of_commands(&scenario.cluster, &token);
    add_output_of_processes(&scenario.cluster, &token, &mut all_output);
    assert!(
        all_output.lines().count() > 100,
        "expected more than {} lines at log level trace",
        all_output.lines().count()
    );

    // sled's trace messages can abort a process while a thread exits.
    assert!(
        !all_output.contains("sled::pagecache"),
        "sled logs at level trace"
    );

    let ports = serve_metrics(&mut scenario.cluster, AGENT);
    scenario.backup();
    for port in ports {
        all_output += &wait::until("the metrics", || metrics::get(port, "/metrics"));
    }

    let secret_files = secret_files(&scenario.cluster, token);
    assert_no_leak(&secret_files, &all_output);
    assert_private(&secret_files);
}

/// Returns a copy of the used token.
fn join_with_a_token(scenario: &mut Scenario) -> PathBuf {
    // Joining deletes the token file, so keep a copy.
    let (token_file, token_copy) = (
        scenario.cluster.dir().join("db1.token"),
        scenario.cluster.dir().join("used.token"),
    );
    let _ = scenario
        .cluster
        .ctl(["token", "create", "db1", "--out", "db1.token"])
        .ok();
    fs::copy(&token_file, &token_copy).unwrap();
    scenario.cluster.rejoin_agent("db1", &token_file, &[]);
    assert!(!token_file.exists(), "the used token's file was not deleted");
    token_copy
}

/// Collects the output and errors of many commands, some of them invalid.
fn output_of_commands(cluster: &Cluster, token: &Path) -> String {
    let mut all_output = String::new();
    let kit = cluster.kit();
    let kit_path = kit.to_string_lossy().into_owned();
    let token_path = token.to_string_lossy().into_owned();
    let store = format!("file://{}", cluster.store_dir().display());
    for args in [
        &["get", "agents", "-o", "json"][..],
        &["get", "snapshots", "-o", "yaml"],
        &["describe", "agents", AGENT],
        &["describe", "sources", SOURCE],
        &["status", "-o", "json"],
        &["doctor"],
        &["verify", "--read-data"],
        &["ls", SOURCE],
        &["recover", "--from", &store, "--kit", &kit_path, "--list"],
        &["recover", "--from", &store, "--kit", &token_path, "--list"],
        &[
            "recover",
            "--from",
            "file:///nonexistent",
            "--kit",
            &kit_path,
            "--list",
        ],
        &["token", "create", AGENT, "--out", "again.token"],
        &["restore", "web1/nothing", "--to", "nowhere"],
    ] {
        let output = cluster.ctl(args);
        all_output += &format!("{}\n{}\n{}\n", output.call, output.text(), output.stderr);
    }
    all_output
}

fn add_output_of_processes(cluster: &Cluster, token: &Path, all_output: &mut String) {
    // A used token is refused, and the error does not echo it.
    let mut command = cluster.command(&cluster.binaries().agent());
    command.args(["join", "--token-file"]).arg(token);
    command.args([
        "--allow",
        "/nonexistent",
        "--config",
        "again.toml",
        "--state-dir",
        "again-state",
    ]);
    let output = Output::of(command);
    assert_ne!(output.code, 0, "a token was used twice");
    *all_output += &format!("{}\n{}\n", output.text(), output.stderr);
    for process in [cluster.controller(), cluster.agent_process(AGENT)] {
        *all_output += &process.lines().join("\n");
        for file in ["cmdline", "environ"] {
            let bytes = fs::read(format!("/proc/{}/{file}", process.pid())).unwrap();
            *all_output += &String::from_utf8_lossy(&bytes);
        }
    }
}

fn secret_files(cluster: &Cluster, token: PathBuf) -> Vec<PathBuf> {
    let mut secret_files = vec![cluster.kit(), token];
    for dir in [
        cluster.controller_dir().join("identity"),
        cluster.agent(AGENT).state_dir.join("identity"),
        cluster.config_dir(),
    ] {
        collect_files(&dir, &mut secret_files);
    }
    secret_files
}

fn assert_no_leak(secret_files: &[PathBuf], all_output: &str) {
    let mut secrets = BTreeSet::new();
    for file in secret_files.iter().filter(|file| file.exists()) {
        secrets.extend(secrets_of(file));
    }
    assert!(
        secrets.len() >= 5,
        "found only {} secrets to search for",
        secrets.len()
    );
    let leaked: Vec<&String> = secrets
        .iter()
        .filter(|(_, secret)| contains(all_output.as_bytes(), secret))
        .map(|(file, _)| file)
        .collect();
    assert!(leaked.is_empty(), "secrets from these files leaked: {leaked:?}");
}

/// Other users of the machine cannot read the secret files.
fn assert_private(secret_files: &[PathBuf]) {
    use std::os::unix::fs::MetadataExt as _;
    for file in secret_files.iter().filter(|file| file.exists()) {
        let mode = fs::metadata(file).unwrap().mode() & 0o777;
        assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", file.display());
    }
}
