//! Backups that start when files change, and text differences between their snapshots.
//!
//! The word `planted` marks secrets that `diff` must hide.

use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Options,
        exit_code::{FINDINGS, INVALID},
    },
    wait,
};
use std::{fs, os::unix::fs::symlink, path::Path};

const SOURCE: &str = "web1/etc";

#[test]
fn changes_start_backups_and_diff_hides_secrets() {
    let mut cluster = Cluster::start_with(Options::with_test_clock());
    let app = cluster.dir().join("app");
    let root = app.join("current/etc");
    fs::create_dir_all(app.join("1/etc")).unwrap();
    symlink("1", app.join("current")).unwrap();
    fs::write(
        root.join("app.conf"),
        "port = 80\npassword = planted-old\nworkers = 2\n",
    )
    .unwrap();
    cluster.add_agent("web1", &[&app]);
    apply_watched_source(&cluster, &root);

    let first = wait_for_snapshot(&cluster, 1);

    change_files_during_an_outage(&mut cluster, &root);
    let second = wait_for_snapshot(&cluster, 2);

    snapshots_count_as_scheduled(&cluster);
    diff_hides_secrets(&cluster, &first, &second);
    new_directories_and_releases_are_watched(&cluster, &app, &root);
}

fn apply_watched_source(cluster: &Cluster, root: &Path) {
    let document = format!("kind: Source\nname: {SOURCE}\nfiles: {{roots: [{root:?}], on_change: 1s}}\n");
    fs::write(cluster.dir().join("bad.yaml"), document.replace("1s}", "soon}")).unwrap();
    assert_reports(ctl(cluster, "apply -f bad.yaml"), INVALID, "on_change");
    cluster.apply(&format!(
        "kind: Policy\nname: p\nkeep: {{last: 1}}\n---\n{document}policy: p\n"
    ));
    let listed = ctl(cluster, "get sources -o yaml").ok().text();
    let line = listed
        .lines()
        .rfind(|line| line.contains("on_change: 1s"))
        .unwrap();
    let with_duplicate_key = listed.replace(line, &format!("{line}\n{}", line.replace("1s", "2s")));
    fs::write(cluster.dir().join("twice.yaml"), with_duplicate_key).unwrap();
    assert_reports(ctl(cluster, "apply -f twice.yaml"), INVALID, "duplicate entry");
    fs::write(cluster.dir().join("listed.yaml"), listed).unwrap();
    let applied = ctl(cluster, "apply -f listed.yaml").ok();
    assert!(
        applied.stderr.contains("only the `document` field"),
        "{}",
        applied.stderr
    );
}

/// Change files while the controller is down. The agent repeats its backup request until a controller accepts it.
fn change_files_during_an_outage(cluster: &mut Cluster, root: &Path) {
    cluster.kill_controller();
    let mark = cluster.agent_process("web1").mark();
    let staged = cluster.dir().join("staged");
    fs::create_dir(&staged).unwrap();
    fs::write(staged.join("binary"), b"\0planted").unwrap();
    fs::write(staged.join("db.password"), "planted-file\n").unwrap();
    for (name, text) in [
        ("userlist.txt", "\"app\" \"planted\"\n"),
        (
            "cron",
            "mysqldump -uroot -pplanted shop\ncurl -u admin:planted localhost\n",
        ),
        ("common-auth", "auth required pam_x.so secret=planted\n"),
        (
            "authorized_keys",
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIab ann@laptop\n",
        ),
        ("endings", "a\r\nb"),
    ] {
        fs::write(staged.join(name), text).unwrap();
    }
    rustix::fs::rename(&staged, root.join("new")).unwrap();
    fs::write(
        root.join("app.conf"),
        "port = 443\x1b\npassword = planted-new\nworkers = 2\n",
    )
    .unwrap();
    let agent = cluster.agent_process("web1");
    let detected = agent.wait_for_line(mark, wait::TIMEOUT, |line| line.contains("files have changed"));
    assert!(detected.is_some());
    cluster.start_controller(None);
    cluster.wait_ready();
}

fn snapshots_count_as_scheduled(cluster: &Cluster) {
    let retention_plan = ctl(cluster, &format!("retention plan {SOURCE}")).ok().text();
    assert!(
        retention_plan.matches("last").count() >= 2 && !retention_plan.contains("manual"),
        "{retention_plan}"
    );
}

fn diff_hides_secrets(cluster: &Cluster, first: &str, second: &str) {
    let diff = |options: &str| {
        ctl(cluster, &format!("diff {first} {second} {options}"))
            .expect_code(FINDINGS)
            .text()
    };
    let text = diff("--text");
    let hunk = "@@ -1,3 +1,3 @@\n-port = 80\n-password = [hidden]\n+port = 443\\u{1b}\n+password = [hidden]\n workers = 2\n";
    assert!(
        text.contains(hunk) && text.contains("not UTF-8 text") && text.contains("+[hidden]"),
        "{text}"
    );
    for expected in [
        "+auth required pam_x.so secret=[hidden]",
        "ann@laptop",
        "+a\\r\n+b\n\\ No newline",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let json = diff("--text -o json");
    assert!(json.contains("-port = 80") && !(text + &json + &diff("")).contains("planted"));
    assert!(diff("--text --show-secrets").contains("-password = planted-old\n"));
    for (options, has_note) in [("--text", true), ("--text --show-secrets", false), ("", false)] {
        let stderr = ctl(cluster, &format!("diff {first} {second} {options}")).stderr;
        assert_eq!(stderr.contains("add --show-secrets"), has_note, "{stderr}");
    }
}

fn new_directories_and_releases_are_watched(cluster: &Cluster, app: &Path, root: &Path) {
    // The clock continues from the offset that the second `wait_for_snapshot` set.
    let (path, mut seconds) = (root.join("new/binary"), 2 * 61);
    let mut write_and_wait = |text: &str| {
        fs::write(&path, text).unwrap();
        wait::until(&format!("a backup of {text:?}"), || {
            if ctl(cluster, "get sources -o json").ok().rows()[0]["running_job"].is_null() {
                seconds += 3;
                cluster.set_clock_ahead(seconds);
            }
            (cluster.ctl(["cat", SOURCE, path.to_str().unwrap()]).text() == text).then_some(())
        });
    };
    write_and_wait("in a new directory");

    // A deployment repoints a link above the root. No watched directory changes.
    fs::create_dir_all(app.join("2/etc/new")).unwrap();
    symlink("2", app.join("next")).unwrap();
    rustix::fs::rename(app.join("next"), app.join("current")).unwrap();
    write_and_wait("in a new release");
    write_and_wait("edited in the new release");
}

/// Waits until there are `count` snapshots, then moves the clock past the one-minute minimum interval between
/// backups. Returns the newest snapshot's selector.
fn wait_for_snapshot(cluster: &Cluster, count: usize) -> String {
    wait::until("a backup that a change started", || {
        let source = ctl(cluster, "get sources -o json").ok().rows().remove(0);
        (source["snapshots"] == count && source["running_job"].is_null()).then_some(())
    });
    cluster.set_clock_ahead(count as u64 * 61);
    format!("{SOURCE}@{}", cluster.snapshots(SOURCE)[0])
}
