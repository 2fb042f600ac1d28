//! Tests copies of an export: complete ones work from any location, and incomplete ones are reported.

use super::{
    super::accounts::{SAS, curl, signed_curl},
    *,
};
use crate::stores::takeover::files;
use holdfast_core::StoreId;
use holdfast_integration::harness::{ObjectServer, SshServer, exit_code::FINDINGS};
use holdfast_store::{BucketStore, MARKER};

const OWNER: &str = "holdfast-store.owner";

/// The relative paths of the files below `dir`.
fn names(dir: &Path) -> Vec<String> {
    let relative = |path: PathBuf| path.strip_prefix(dir).unwrap().display().to_string();
    files(dir).into_iter().map(relative).collect()
}

/// Copies the selected files, and no empty directories.
fn copy(from: &Path, to: &Path, is_copied: impl Fn(&str) -> bool) {
    for name in names(from).iter().filter(|name| is_copied(name)) {
        fs::create_dir_all(to.join(name).parent().unwrap()).unwrap();
        fs::write(to.join(name), fs::read(from.join(name)).unwrap()).unwrap();
    }
}

/// Copies a directory to the prefix `p` of a new bucket, and adds a folder placeholder. Returns the arguments of
/// `--from`.
fn upload(dir: &Path, server: &ObjectServer) -> [String; 3] {
    let credentials = server.credentials(server.port, ObjectServer::SECRET);
    let (location, other, port) = (server.location("p"), server.location("other"), server.port);
    let created = BucketStore::open_or_create(&other, &credentials, StoreId::generate(), false);
    tokio::runtime::Runtime::new().unwrap().block_on(created).unwrap();
    let put = |name: &str, body: &str| {
        let name = name.replace('@', "%40");
        let args = [
            "-X",
            "PUT",
            "-H",
            "content-type: application/octet-stream",
            "--data-binary",
            body,
            "-H",
        ];
        if location.starts_with("s3") {
            let url = format!("http://127.0.0.1:{port}/backups/p/{name}");
            signed_curl(
                "s3",
                &[&args[..], &["x-amz-content-sha256: UNSIGNED-PAYLOAD", &url]].concat(),
            );
        } else {
            let url = format!("http://127.0.0.1:{port}/tester/backups/p/{name}?{SAS}");
            curl(&[&args[..], &["x-ms-blob-type: BlockBlob", &url]].concat());
        }
    };
    put("tails/", "");
    put("catalog/", "");
    for name in names(dir) {
        put(&name, &format!("@{}", dir.join(&name).display()));
    }
    [
        location,
        "--credentials".into(),
        credentials.display().to_string(),
    ]
}

#[test]
fn an_incomplete_copy_is_reported_and_a_complete_one_can_be_taken_over() {
    let mut scenario = scenario("export copies");
    let first = scenario.backup();
    scenario.change();
    let second = scenario.backup();
    let cluster = &scenario.cluster;
    let export_to = |to| export(cluster, &[&first, &second, "--to", to]).ok();
    let _ = export_to("usb");
    let (usb, part) = (cluster.dir().join("usb"), cluster.dir().join("part"));
    let list = || recover(cluster, &["part"], &["--list"]);

    // The copy may be interrupted after its first file, or before or within any other.
    copy(&usb, &part, |name| name == MARKER);
    assert!(list().expect_code(FINDINGS).stderr.contains("unfinished"));
    copy(&usb, &part, |name| name != OWNER);
    for name in names(&part).iter().filter(|name| *name != MARKER) {
        let bytes = fs::read(part.join(name)).unwrap();
        fs::remove_file(part.join(name)).unwrap();
        assert_eq!(list().code, FINDINGS, "without {name}");
        if name.starts_with("catalog") || name.starts_with("keys") {
            assert_recovers(&scenario, &["part"], &second);
        }
        fs::write(part.join(name), &bytes[..bytes.len() / 2]).unwrap();
        assert_eq!(list().code, FINDINGS, "with half of {name}");
        fs::write(part.join(name), bytes).unwrap();
    }
    let _ = list().ok();

    // Earlier versions wrote no record into the marker.
    let marker = fs::read_to_string(usb.join(MARKER)).unwrap();
    fs::remove_dir_all(&part).unwrap();
    copy(&usb, &part, |name| name == MARKER);
    fs::write(part.join(MARKER), marker.strip_suffix("export = true\n").unwrap()).unwrap();
    let _ = list().expect_code(FINDINGS);
    copy(&usb, &part, |name| name == OWNER);
    assert!(list().expect_code(FINDINGS).stderr.contains("unfinished"));
    copy(&usb, &part, |name| name != MARKER);
    let _ = list().ok();

    // Repeating the export repairs a truncated root.
    fs::write(part.join(objects(&part).last().unwrap()), "cut").unwrap();
    let _ = export_to("part");
    let _ = list().ok();

    let cluster = &mut scenario.cluster;
    let (store, pack) = (cluster.store_dir(), objects(&usb).remove(0));
    cluster.kill_controller();
    fs::remove_dir_all(&store).unwrap();
    copy(&usb, &store, |name| Path::new(name) != pack);
    let old_kit = reinit_cluster(cluster);
    let refused = with_kit(cluster, &old_kit, &["takeover"]).expect_code(FINDINGS);
    assert!(refused.stderr.contains("nothing was imported"), "{refused:?}");
    copy(&usb, &store, |name| Path::new(name) == pack);
    let _ = with_kit(cluster, &old_kit, &["takeover"]).ok();

    // The export's inventory no longer applies once its objects are collected.
    let _ = cluster.ctl(["snapshot", "delete", &first]).ok();
    cluster.set_clock_ahead(DAY + 3600);
    let _ = cluster.ctl(["gc", "--ignore-undo-period"]).ok();
    assert!(!objects(&store).iter().any(|name| name.ends_with(&first)));
    let verified = cluster.ctl(["verify", "--read-data"]).ok();
    assert!(!(verified.text() + &verified.stderr).contains("holdfast-store"));
    // `doctor` waits for the catalog backup.
    let _ = cluster.ctl(["doctor"]);
    assert_eq!(listed(cluster, store.to_str().unwrap()), [second]);
}

#[test]
fn copies_in_buckets_and_on_ssh_servers_replay_the_streamed_wal() {
    let mut archiving = Archiving::start_streaming(Cluster::start(), "sync", "");
    archiving.server.execute("CREATE TABLE t AS SELECT 1 AS n");
    let snapshot = back_up(&archiving);
    archiving.server.execute("INSERT INTO t VALUES (7)");
    archiving.wait_streamed();
    let _ = export(&archiving.cluster, &[&snapshot, "--to", "usb"]).ok();
    archiving.cluster.kill_agent(archiving::AGENT);
    archiving.cluster.kill_controller();
    let usb = archiving.cluster.dir().join("usb");
    for dir in ["", "packs", "tails"] {
        fs::write(usb.join(dir).join(".DS_Store"), "desktop").unwrap();
    }
    let highest = |archiving: &Archiving, name: &str, command: &[&str]| {
        let (mut server, stderr) = archiving.restore_and_start(name, command);
        let value = server.number("SELECT max(n) FROM t");
        server.stop();
        (value, stderr)
    };
    let recover_latest = ["recover", &snapshot, "--latest", "--kit", "kit.txt", "--from"];

    let (s3, azure, ssh) = (ObjectServer::s3(), ObjectServer::azure(), SshServer::start(""));
    copy(&usb, &ssh.path("p"), |_| true);
    let copies = [
        upload(&usb, &s3),
        upload(&usb, &azure),
        [
            ssh.location(ssh.port, "p"),
            "--credentials".into(),
            ssh.credentials("host", "client").display().to_string(),
        ],
    ];
    let copies = copies.each_ref().map(|from| from.each_ref().map(String::as_str));
    for (from, name) in copies.iter().zip(["s3", "azure", "sftp"]) {
        let _ = recover(&archiving.cluster, from, &["--list"]).ok();
        let (value, stderr) = highest(&archiving, name, &[&recover_latest[..], from].concat());
        assert!(
            value == 7 && !stderr.contains("missing"),
            "{name}: {value}, {stderr}"
        );
    }

    // An older state does not pass for the latest if the tail is truncated or missing, with or without the inventory.
    let [bucket, _, sftp] = copies;
    let assert_refused = || {
        let _ = recover(&archiving.cluster, &sftp, &["--list"]).expect_code(FINDINGS);
        let refused = recover(
            &archiving.cluster,
            &sftp,
            &[&snapshot, "--latest", "--to", "refused"],
        );
        assert!(refused.expect_code(FINDINGS).stderr.contains("--accept-loss"));
    };
    let tail = files(&ssh.path("p/tails")).pop().unwrap();
    let bytes = fs::read(&tail).unwrap();
    fs::write(&tail, &bytes[..bytes.len() - 1]).unwrap();
    assert_refused();
    fs::remove_dir_all(ssh.path("p/tails")).unwrap();
    assert_refused();
    fs::remove_dir_all(ssh.path("p/catalog")).unwrap();
    assert_refused();
    let command = [&recover_latest[..], &sftp, &["--accept-loss"]].concat();
    assert!(highest(&archiving, "partial", &command).0 >= 1);

    // A cluster that is rebuilt from the bucket has the streamed WAL too.
    let cluster = &mut archiving.cluster;
    let dir = cluster.controller_dir();
    for lost in [
        cluster.store_dir(),
        cluster.data_dir(),
        dir.join("identity"),
        cluster.config_dir(),
    ] {
        fs::remove_dir_all(lost).unwrap();
    }
    let rebuild = [
        "--rebuild",
        "--address",
        cluster.address(),
        "--new-kit",
        "new.txt",
        "--controller-dir",
        dir.to_str().unwrap(),
    ];
    let _ = recover(cluster, &bucket, &rebuild).ok();
    cluster.start_controller(None);
    cluster.wait_ready();
    let _ = with_kit(cluster, &cluster.kit(), &["takeover"]).ok();
    let restore = ["restore", archiving::SOURCE, "--latest"];
    assert_eq!(highest(&archiving, "rebuilt", &restore).0, 7);
}
