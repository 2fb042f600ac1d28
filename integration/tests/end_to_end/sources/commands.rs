//! Tests command sources: failures, secrets, and restores into commands.

mod examples;
mod hooks;

use crate::{
    jobs::memory_bound,
    monitoring::metrics,
    sources::redis::{assert_reports, ctl},
    stores::takeover::with_kit,
};
use holdfast_integration::{
    harness::{
        Cluster, Options, entries,
        exit_code::{DENIED, FAILURE, FINDINGS, INVALID, NOT_FOUND},
        free_port,
    },
    seed::Rng,
    wait,
};
use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

pub(crate) const AGENT: &str = "db1";
pub(crate) const SOURCE: &str = "db1/app";
const SECRET: &str = "planted-7f3a9c";

/// Starts [`AGENT`] with a scratch directory and these `agent.toml` sections, in which `DIR/` stands for the cluster's
/// directory. The agent may back up the subdirectory `files`.
pub(crate) fn add_agent(cluster: &mut Cluster, sections: &str) {
    let sections = sections.replace("DIR/", &format!("{}/", cluster.dir().display()));
    cluster.add_agent_with(AGENT, Some("files"), &sections);
}

pub(crate) fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Rng::new(seed).fill(&mut bytes);
    bytes
}

/// Declares command sources of [`AGENT`].
fn apply(cluster: &Cluster, names: &[&str]) {
    let document = |name| format!("kind: Source\nname: {AGENT}/{name}\ncommand: {{}}\n");
    cluster.apply(&names.iter().map(document).collect::<Vec<_>>().join("---\n"));
}

/// Waits for a command to write a process ID to the file.
fn wait_for_pid(file: &Path) -> u32 {
    wait::until("the command to start", || {
        fs::read_to_string(file).ok()?.strip_suffix('\n')?.parse().ok()
    })
}

/// Waits until the process has disappeared or is a zombie.
fn wait_for_exit(pid: u32) {
    wait::until("the process to exit", || {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"));
        stat.map_or(true, |stat| stat.contains(") Z ")).then_some(())
    });
}

fn assert_no_secret(path: &Path) {
    if path.is_dir() {
        entries(path).iter().for_each(|entry| assert_no_secret(entry));
    } else if let Ok(bytes) = fs::read(path) {
        let is_found = String::from_utf8_lossy(&bytes).contains(SECRET);
        assert!(!is_found, "{} contains the secret", path.display());
    }
}

/// Restarts the controller and the agent with a metrics endpoint each, and returns the ports.
pub(crate) fn serve_metrics(cluster: &mut Cluster, agent: &str) -> [u16; 2] {
    cluster.kill_agent(agent);
    cluster.stop_controller();
    let ports = [cluster.controller_config(), cluster.agent(agent).config.clone()].map(|config| {
        let (text, port) = (fs::read_to_string(&config).unwrap(), free_port());
        let section = format!("[telemetry]\nmetrics_listen = \"127.0.0.1:{port}\"\n");
        fs::write(config, text.replace("[telemetry]\n", &section)).unwrap();
        port
    });
    cluster.start_controller(None);
    cluster.start_agent(agent, None);
    cluster.wait_connected(agent);
    ports
}

#[test]
fn failed_commands_leave_no_snapshot_no_process_and_no_secret() {
    let mut cluster = Cluster::start_with(Options {
        log: Some("info,holdfast=trace".into()),
        ..Options::default()
    });
    add_agent_with_failing_commands(&mut cluster);
    let metrics_ports = serve_metrics(&mut cluster, AGENT);
    each_failure_is_reported(&cluster);
    cancellation_kills_grandchildren(&cluster);
    invalid_documents_are_refused(&cluster);
    secrets_stay_in_the_message_file(&mut cluster, metrics_ports);
}

fn add_agent_with_failing_commands(cluster: &mut Cluster) {
    fs::write(cluster.dir().join("password"), format!("{SECRET}-file\n")).unwrap();
    add_agent(
        cluster,
        &format!(
            r#"
[command.status]
backup = 'head -c 300000 /dev/zero >&2; echo data; echo "$A $B {SECRET}-argument [$HOLDFAST_LOG]" >&2; exit 3'
env = {{ A = '{SECRET}-env' }}
env_files = {{ B = 'DIR/password' }}
[command.pipeline]
backup = '(echo data; exit 4) | cat'
[command.substitution]
backup = 'x=$(false; echo data); echo "$x"'
[command.late]
backup = 'echo data; exec >&- 2>&-; sleep 0.2; exit 5'
[command.killed]
backup = 'echo data; kill -9 $$'
[command.empty]
backup = ['/bin/true']
[command.endless]
backup = 'yes'
max_size = '8MiB'
[command.slow]
backup = 'echo data; sleep 600 &'
timeout = '5s'
[command.missing]
backup = ['/nonexistent/program']
[command.nobody]
backup = ['/bin/true']
user = 'no-such-user'
[command.stubborn]
backup = 'trap "" TERM; echo data; sleep 600 & echo $! > DIR/pid; wait'
"#
        ),
    );
}

fn each_failure_is_reported(cluster: &Cluster) {
    // The source, the exit code of its backup, and a part of the error message.
    let cases = [
        ("status", FAILURE, "exited with status 3; its messages are in"),
        ("pipeline", FAILURE, "exited with status 4"),
        ("substitution", FAILURE, "exited with status 1"),
        ("late", FAILURE, "exited with status 5"),
        ("killed", FAILURE, "killed by signal 9"),
        ("empty", FAILURE, "min_size"),
        ("endless", FAILURE, "max_size"),
        (
            "slow",
            FAILURE,
            "timeout of 5 s: it has exited, but a background process",
        ),
        ("missing", NOT_FOUND, "not an executable file"),
        ("nobody", NOT_FOUND, "no user"),
        ("undefined", DENIED, "[command.undefined]"),
    ];
    apply(
        cluster,
        &[&cases.map(|(name, ..)| name)[..], &["stubborn"]].concat(),
    );
    for (name, code, reason) in cases {
        let output = cluster.backup(&format!("{AGENT}/{name}"));
        assert!(!format!("{output:?}").contains(SECRET), "{output:?}");
        assert_reports(output, code, reason);
    }
    assert_reports(
        ctl(cluster, "check db1/missing"),
        FINDINGS,
        "not an executable file",
    );
    // `check` starts nothing.
    assert_reports(ctl(cluster, "check db1/stubborn"), 0, "no problems found");
    assert!(!cluster.dir().join("pid").exists());
}

fn cancellation_kills_grandchildren(cluster: &Cluster) {
    let job = cluster.start_backup("db1/stubborn");
    let grandchild = wait_for_pid(&cluster.dir().join("pid"));
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    wait_for_exit(grandchild);
    assert!(ctl(cluster, "get snapshots -o json").ok().rows().is_empty());
}

fn invalid_documents_are_refused(cluster: &Cluster) {
    let empty = "kind: Source\nname: db1/x\ncommand: {}\nredis:\n";
    fs::write(cluster.dir().join("empty.yaml"), empty).unwrap();
    assert_reports(
        ctl(cluster, "apply -f empty.yaml"),
        INVALID,
        "`redis` has no value",
    );

    // A source document cannot supply a command.
    let document = cluster.dir().join("source.yaml");
    fs::write(&document, "kind: Source\nname: db1/x\ncommand: {backup: id}\n").unwrap();
    assert_reports(ctl(cluster, "apply -f source.yaml"), INVALID, "backup");
}

fn secrets_stay_in_the_message_file(cluster: &mut Cluster, metrics_ports: [u16; 2]) {
    let messages = cluster
        .agent(AGENT)
        .state_dir
        .join("commands/status.backup.stderr");
    let text = fs::read_to_string(&messages).unwrap();
    assert!(text.ends_with(&format!("{SECRET}-env {SECRET}-file {SECRET}-argument []\n")));
    // Only the last 64 KiB of the command's stderr are kept.
    assert_eq!(text.len(), 64 << 10);
    assert_eq!(messages.metadata().unwrap().permissions().mode() & 0o077, 0);
    for process in [cluster.agent_process(AGENT), cluster.controller()] {
        assert!(!process.lines().concat().contains(SECRET));
    }
    for port in metrics_ports {
        let body = wait::until("the metrics", || metrics::get(port, "/metrics"));
        assert!(body.contains("\nholdfast_") && !body.contains(SECRET), "{body}");
    }
    cluster.stop_controller();
    assert_no_secret(&cluster.controller_dir());
    assert_no_secret(&cluster.store_dir());
}

#[test]
fn receiving_commands_start_only_with_complete_data() {
    let mut cluster = Cluster::start();
    let (dir, data) = (cluster.dir().to_owned(), random_bytes(1, 6 << 20));
    fs::write(dir.join("data"), &data).unwrap();
    add_agent(
        &mut cluster,
        "[command.app]\nbackup = ['/bin/cat', 'DIR/data']\nrestore = 'cat > DIR/received'\n\
         test = 'cat > copy; cmp copy DIR/data'\nfile = 'app.bin'\n\
         [command.other]\nrestore = 'cat > DIR/received'\n\
         [command.copy]\nrestore = 'head -c 10 > /dev/null; exit 7'\nrestore_from = ['db1/app']",
    );
    apply(&cluster, &["app"]);
    let _ = cluster.backup(SOURCE).ok();
    assert!(ctl(&cluster, "cat db1/app /app.bin").ok().stdout == data);
    let received = dir.join("received");
    let take_received = || {
        assert!(fs::read(&received).unwrap() == data);
        fs::remove_file(&received).unwrap();
    };

    let restore = |options: &str| ctl(&cluster, &format!("restore {SOURCE} {options}"));
    assert_reports(
        restore("--agent db1 --into app --dry-run"),
        0,
        "would pass 6.0 MiB",
    );
    assert_reports(restore("--agent db1 --into other"), DENIED, "restore_from");
    assert_reports(restore("--agent db1 --into absent"), DENIED, "[command.absent]");
    assert_reports(restore("--agent db1 --into copy"), FAILURE, "status 7");
    assert_reports(restore("--agent db1 --into-command id"), INVALID, "agent.toml");
    assert_reports(restore("--into app"), INVALID, "--agent");
    assert_reports(
        restore("--into-command cat --layout files"),
        INVALID,
        "--layout files",
    );
    assert_reports(restore("--into-command true"), 0, "read only 0 of");
    assert!(!received.exists());
    assert_reports(restore("--agent db1 --into app"), 0, "passed 6.0 MiB");
    take_received();
    let _ = restore("--into-command cat>received").ok();
    take_received();

    let snapshot = cluster.snapshots(SOURCE).remove(0);
    let recover = || {
        let arguments = ["recover", &snapshot, "--into-command", "cat > received"];
        with_kit(&cluster, &cluster.kit(), &arguments)
    };
    let _ = recover().ok();
    take_received();

    let test = || ctl(&cluster, "verify db1/app --test-restore --wait -o json");
    assert_eq!(test().ok().json()["test"]["verdict"], "ok");
    fs::write(dir.join("data"), "different").unwrap();
    assert_eq!(test().expect_code(FAILURE).json()["test"]["verdict"], "failed");
    assert!(entries(&dir.join("scratch")).is_empty());

    // The data before the damage is readable, but no command receives it.
    let packs = entries(&cluster.store_dir().join("packs"));
    let packs = packs.iter().flat_map(|dir| entries(dir));
    let largest = packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::remove_file(&largest).unwrap();
    fs::write(&largest, bytes).unwrap();
    for output in [
        recover(),
        restore("--into-command cat>received"),
        restore("--agent db1 --into app"),
    ] {
        assert_reports(output, FAILURE, "chunk");
        assert!(!received.exists());
    }
}

#[test]
fn commands_run_as_the_configured_user() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let mut cluster = Cluster::start();
    add_agent(
        &mut cluster,
        "[command.app]\nuser = 'nobody'\nbackup = 'echo careful >&2; echo $(id -un) $USER > /dev/stdout'\n\
         test = 'cat /dev/stdin > copy; grep -qx \"$(id -un) nobody\" copy'",
    );
    apply(&cluster, &["app"]);
    assert_reports(cluster.backup(SOURCE), 0, "wrote to standard error");
    assert_eq!(ctl(&cluster, "cat db1/app /app").ok().text(), "nobody nobody\n");
    assert_reports(
        ctl(&cluster, "verify db1/app --test-restore --wait"),
        0,
        "accepted",
    );
}

/// Backs up a stream of 10 GB, or of `HOLDFAST_STREAM_GB` gigabytes.
#[test]
#[ignore = "slow: integration/run.sh --long"]
fn a_large_stream_stays_within_the_memory_bound() {
    let gigabytes: u64 = std::env::var("HOLDFAST_STREAM_GB").map_or(10, |text| text.parse().unwrap());
    let mut cluster = Cluster::start();
    add_agent(
        &mut cluster,
        "[command.app]\nbackup = 'head -c $(cat DIR/size) /dev/urandom'",
    );
    apply(&cluster, &["app"]);
    // The second, smaller backup checks the memory use with a large previous snapshot.
    for size in [gigabytes * 1_000_000_000, gigabytes * 100_000_000] {
        fs::write(cluster.dir().join("size"), size.to_string()).unwrap();
        let job = ctl(&cluster, "backup run db1/app --wait -o json").ok().json();
        assert_eq!(job["stats"]["bytes"], size);
        let peak = memory_bound::peak(cluster.agent_process(AGENT));
        println!("a stream of {size} bytes: the agent's peak is {} MiB", peak >> 20);
        assert!(peak <= memory_bound::agent_limit(cluster.agent_process(AGENT)));
    }
}
