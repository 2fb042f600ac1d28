//! Tests that a kind which only the two lists name works in documents, restores, plans and the console.

use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{Cluster, Options, Output, console::Console, exit_code::CONFLICT},
    wait,
};
use std::{fs, io::Write as _, path::PathBuf, time::Duration};

const SOURCE: &str = "web1/ledger";
/// Exceeds the error of the agent's estimate of the controller's clock.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// Starts a cluster whose programs list the kind, and an agent with a file of one line.
fn start() -> Cluster {
    let mut cluster = Cluster::start_with(Options {
        env: vec![("HOLDFAST_TEST_EXAMPLE_KIND".into(), "1".into())],
        ..Options::default()
    });
    let help = cluster.ctl(["help", "restore", "example"]);
    assert_eq!(
        help.code, 0,
        "build the programs with `cargo build --workspace --bins --tests`: {help:?}"
    );
    let path = cluster.dir().join("ledger");
    fs::write(&path, "one\n").unwrap();
    fs::create_dir_all(cluster.dir().join("agent-restores")).unwrap();
    cluster.add_agent_with("web1", None, &format!("[example.ledger]\npath = {path:?}"));
    cluster
}

fn now() -> u64 {
    holdfast_core::unix_millis(holdfast_core::now())
}

fn dry_run(cluster: &Cluster, options: &str) -> Output {
    ctl(
        cluster,
        &format!("restore {SOURCE} --dry-run --to unused -o json {options}"),
    )
}

/// Waits until a restore includes all earlier appends. Returns a time that is clearly after them and before later ones.
fn wait_stored(cluster: &Cluster) -> String {
    let after = now() + CLOCK_MARGIN.as_millis() as u64;
    let millis = wait::until("a heartbeat", || {
        let output = dry_run(cluster, "--latest");
        let report = (output.code == 0).then(|| output.json())?;
        report["counts"]["recovered_until_ms"]
            .as_u64()
            .filter(|time| *time > after)
    });
    // The time of a heartbeat is recoverable however late the next one is.
    let time = jiff::Timestamp::from_millisecond(millis as i64).unwrap();
    format!("{time:.3}")
}

/// Waits for the base that the controller requests, then appends two lines. Returns a time between them.
fn append_lines(cluster: &Cluster) -> String {
    let append = |line: &str| {
        let file = fs::File::options()
            .append(true)
            .open(cluster.dir().join("ledger"));
        file.unwrap().write_all(line.as_bytes()).unwrap();
        wait_stored(cluster)
    };
    wait_stored(cluster);
    let between = append("two\n");
    append("three\n");
    between
}

fn target(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("agent-restores/target")
}

/// Returns the restored file's content, and removes its directory.
fn take_restored(cluster: &Cluster) -> String {
    let content = fs::read_to_string(target(cluster).join("data")).unwrap();
    fs::remove_dir_all(target(cluster)).unwrap();
    content
}

#[test]
fn a_listed_kind_is_backed_up_and_restored_by_commands_and_plans() {
    let cluster = start();
    let to = target(&cluster);
    let restore = |arguments: &str| ctl(&cluster, &format!("restore {arguments} --to {}", to.display()));
    let restored = |arguments: &str| {
        let _ = restore(arguments).ok();
        take_restored(&cluster)
    };
    let apply =
        |settings: &str| cluster.apply(&format!("kind: Source\nname: {SOURCE}\nexample: {settings}\n"));
    apply("{}");
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(restored(SOURCE), "one\n");

    apply("{continuous: true}");
    let at = append_lines(&cluster);
    let base = cluster.snapshots(SOURCE).remove(0);
    for host in ["", "--agent web1"] {
        assert_eq!(restored(&format!("{SOURCE}@{base} {host}")), "one\n");
        assert_eq!(restored(&format!("{SOURCE} --at {at} {host}")), "one\ntwo\n");
        assert_eq!(
            restored(&format!("{SOURCE} --latest {host}")),
            "one\ntwo\nthree\n"
        );
    }
    let verified = cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]);
    assert_reports(verified, 0, "with the appends up to");

    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: rewind\n\
         steps: [{{name: ledger, restore: {{source: {SOURCE}, agent: web1, to: {to:?}, replay: latest}}}}]\n"
    ));
    let _ = ctl(&cluster, &format!("plan run rewind --at {at} -o json")).ok();
    assert_reports(
        restore(&format!("{SOURCE} --in-place")),
        CONFLICT,
        "the file exists",
    );
    assert_eq!(take_restored(&cluster), "one\ntwo\n");

    // A replaced file begins a new stream, which gets its own base. The earlier stream remains recoverable.
    let (ledger, replacement) = (cluster.dir().join("ledger"), cluster.dir().join("replacement"));
    fs::write(&replacement, "a longer line in a new file\n").unwrap();
    rustix::fs::rename(&replacement, &ledger).unwrap();
    wait_stored(&cluster);
    assert_eq!(restored(SOURCE), "a longer line in a new file\n");
    assert_eq!(restored(&format!("{SOURCE} --at {at}")), "one\ntwo\n");
}

#[test]
fn a_listed_kind_is_configured_and_restored_in_the_console() {
    let cluster = start();
    let console = Console::start(&cluster);
    let form = console
        .get("/settings/source?type=example")
        .shows(&["Store every append"]);
    let fields = [
        ("name", "ledger"),
        ("policy", "none"),
        ("example.instance", "ledger"),
        ("example.continuous", "on"),
    ];
    let preview = console.follow(console.submit(&form, &fields));
    let _ = console
        .follow(console.submit(&preview, &[]))
        .shows(&["The change was applied"]);
    let at = append_lines(&cluster);

    let (form, to) = (
        console.get(&format!("/restore?source={SOURCE}")).expect(200),
        target(&cluster),
    );
    let to = ("to", to.to_str().unwrap());
    for (fields, expected) in [
        (&[to, ("until", "backup")][..], "one\n"),
        (&[to, ("until", "time"), ("at", at.as_str())], "one\ntwo\n"),
        (&[to, ("agent", "web1")], "one\ntwo\nthree\n"),
    ] {
        let preview = console.submit(&form, fields).expect(303);
        let address = preview.header("location").unwrap();
        let _ = console.post(&format!("{address}/start"), &[]).expect(303);
        let result = wait::until("the end of the restore", || {
            let page = console.get(address).expect(200);
            (!page.reloads()).then_some(page)
        });
        let _ = result.shows(&["Restore succeeded"]);
        assert_eq!(take_restored(&cluster), expected);
    }
}
