//! Tests `store test`, and the admission test that it shares with `init`.

use super::{accounts::signed_curl, *};
use holdfast_core::{PackId, StoreId};
use holdfast_integration::harness::{
    Binaries, ObjectServer, SshServer,
    exit_code::{CONFLICT, FINDINGS, INTERRUPTED},
    http_mock::{Request, response, serve},
};
use holdfast_store::{BucketStore, DirStore, ObjectName, Store as _};
use std::{
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    process::{Command, Stdio},
    sync::{Mutex, mpsc},
};
use tokio::runtime::Runtime;

const DENIED: &str = "<Error><Code>AccessDenied</Code></Error>";
const EXPIRING: &str = "<LifecycleConfiguration><Rule><ID>month</ID><Status>Enabled</Status><Filter>\
    <Prefix>old/packs/</Prefix></Filter><Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>";

fn test_command(location: &str, credentials: Option<&Path>) -> Command {
    let mut command = Command::new(Binaries::find().ctl());
    command.env("HOLDFAST_CONFIG_DIR", "/nonexistent");
    command.args(["store", "test", location, "-o", "json"]);
    if let Some(file) = credentials {
        command.arg("--credentials").arg(file);
    }
    command
}

/// Runs `store test`, and returns its report.
fn store_test(location: &str, credentials: Option<&Path>, code: i32) -> Value {
    let output = Output::of(test_command(location, credentials)).expect_code(code);
    assert!(!(output.text() + &output.stderr).contains(ObjectServer::SECRET));
    output.json()
}

fn column<'a>(report: &'a Value, list: &str, field: &str) -> Vec<&'a str> {
    let rows = report[list].as_array().unwrap().iter();
    rows.filter_map(|row| row[field].as_str()).collect()
}

fn assert_complete(report: &Value) {
    assert!(column(report, "checks", "name").contains(&"space"), "{report}");
    assert!(column(report, "checks", "failure").is_empty(), "{report}");
}

fn create(server: &ObjectServer, prefix: &str, object_lock: bool) -> (Runtime, BucketStore, PathBuf) {
    let (runtime, location) = (Runtime::new().unwrap(), server.location(prefix));
    let file = server.credentials(server.port, ObjectServer::SECRET);
    let store = BucketStore::open_or_create(&location, &file, StoreId::generate(), object_lock);
    let store = runtime.block_on(store).unwrap();
    (runtime, store, file)
}

/// Returns the credentials for a proxy that forwards the requests that `answer` does not answer.
fn proxy(
    server: &ObjectServer,
    answer: impl Fn(&Request) -> Option<Vec<u8>> + Send + Sync + 'static,
) -> PathBuf {
    let port = server.port;
    let proxy = serve(move |request| answer(&request).unwrap_or_else(|| request.forward(port)));
    server.credentials(proxy, ObjectServer::SECRET)
}

fn versions(server: &ObjectServer) -> String {
    signed_curl(
        "s3",
        &[&format!("http://127.0.0.1:{}/backups?versions=", server.port)],
    )
}

fn names(dir: &Path) -> Vec<PathBuf> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    names.sort();
    names
}

#[test]
fn directories_and_ssh_servers_are_tested_beside_a_live_store() {
    let server = SshServer::start("");
    let (path, credentials) = (server.path("outer/store"), server.credentials("host", "client"));
    let _served = DirStore::create(&path, StoreId::generate()).unwrap();
    let before = names(&path);
    for credentials in [None, Some(credentials.as_path())] {
        let location = |name| match credentials {
            None => server.path(name).display().to_string(),
            Some(_) => server.location(server.port, name),
        };
        assert_complete(&store_test(&location("outer/store"), credentials, 0));
        for nested in ["outer", "outer/store/keys"] {
            let report = store_test(&location(nested), credentials, FINDINGS);
            assert_eq!(column(&report, "findings", "kind"), ["nested"]);
        }
        assert_eq!(names(&path), before);
        assert!(names(&path.join("keys")).is_empty());
    }
}

#[test]
fn an_azure_container_passes_and_its_rules_are_reported_as_untested() {
    let server = ObjectServer::azure();
    let (_runtime, _store, credentials) = create(&server, "live", false);
    let report = store_test(&server.location("new"), Some(&credentials), 0);
    assert_complete(&report);
    assert!(report["untested"].to_string().contains("lifecycle"), "{report}");
    assert_eq!(report["leftovers"], serde_json::json!([]));
    create(&server, "new", false);
}

#[test]
fn minio_keeps_no_version_of_a_test_and_locks_none_for_long() {
    let server = ObjectServer::s3();
    let (runtime, store, credentials) = create(&server, "live", true);
    let pack = ObjectName::pack(&PackId([0; 32]));
    runtime.block_on(store.put(&pack, "data".into())).unwrap();
    let (location, before) = (server.location("live"), versions(&server));
    let report = store_test(&location, Some(&credentials), FINDINGS);
    assert_complete(&report);
    assert_eq!(column(&report, "findings", "kind"), ["old-versions"]);
    assert_eq!(versions(&server), before);

    // An interrupt arrives during the contract tests.
    let (arrived, arrival) = mpsc::sync_channel(1);
    let (resume, resumed) = mpsc::sync_channel::<()>(0);
    let resumed = Mutex::new(resumed);
    let pausing = proxy(&server, move |request| {
        if request.method() == "PUT" && request.target().contains("/packs/02/") {
            let _ = arrived.try_send(());
            let _ = resumed.lock().unwrap().recv();
        }
        None
    });
    let mut command = test_command(&location, Some(&pausing));
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    arrival.recv_timeout(std::time::Duration::from_secs(300)).unwrap();
    assert!(runtime.block_on(store.strays(10)).unwrap().is_empty());
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    std::io::Read::read_exact(child.stderr.as_mut().unwrap(), &mut [0]).unwrap();
    drop(resume);
    assert_eq!(child.wait().unwrap().code(), Some(INTERRUPTED));
    assert_eq!(versions(&server), before);

    // With a default retention, an upload that has no lock of its own would be kept for years.
    let retaining = proxy(&server, |request| {
        let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
            <Mode>COMPLIANCE</Mode><Years>7</Years></DefaultRetention></Rule></ObjectLockConfiguration>";
        if request.method() == "PUT" && request.header("x-amz-object-lock-retain-until-date").is_none() {
            return Some(response(403, DENIED));
        }
        request
            .target()
            .contains("?object-lock")
            .then(|| response(200, lock))
    });
    let report = store_test(&location, Some(&retaining), FINDINGS);
    assert_complete(&report);
    assert_eq!(report["default_retention"], "COMPLIANCE, 2555 days");
    assert!(
        report["leftovers"].to_string().contains("old versions"),
        "{report}"
    );
    assert!(runtime.block_on(store.strays(10)).unwrap().is_empty());
    assert_eq!(runtime.block_on(store.get(&pack, 4)).unwrap(), "data");
}

#[test]
fn limits_and_refusals_of_a_bucket_are_reported() {
    let server = ObjectServer::s3();
    let (_runtime, _store, _) = create(&server, "live", false);
    let location = server.location("new");
    let limited = proxy(&server, |request| {
        (request.body.len() > 20 << 20).then(|| response(413, ""))
    });
    let report = store_test(&location, Some(&limited), FINDINGS);
    assert!(
        column(&report, "checks", "failure")[0].contains("413"),
        "{report}"
    );
    assert!(report["untested"].to_string().contains("listing"), "{report}");

    let restricted = proxy(&server, |request| {
        (request.method() == "DELETE" || request.target().contains("?lifecycle"))
            .then(|| response(403, DENIED))
    });
    let report = store_test(&location, Some(&restricted), FINDINGS);
    assert_eq!(column(&report, "findings", "kind"), ["undeletable"]);
    assert!(
        report["untested"].to_string().contains("lifecycle rules"),
        "{report}"
    );
    assert!(
        report["leftovers"].to_string().contains(".holdfast-test-"),
        "{report}"
    );
    // The object that remains neither prevents a store nor counts as part of it.
    let (runtime, store, _) = create(&server, "new", false);
    assert!(runtime.block_on(store.strays(10)).unwrap().is_empty());
    assert!(!runtime.block_on(store.is_used()).unwrap());
}

fn init_arguments(command: &mut Command, dir: &Path, location: &str, credentials: &Path) {
    command
        .current_dir(dir)
        .env("HOLDFAST_CONFIG_DIR", dir.join("admin"));
    command.args([
        "init",
        "--name",
        "c",
        "--address",
        "127.0.0.1:1",
        "--recovery-kit",
        "kit.txt",
    ]);
    command
        .args(["--store", location, "--credentials"])
        .arg(credentials);
}

#[test]
fn init_refuses_an_expiring_or_nested_bucket() {
    let (server, dir) = (ObjectServer::s3(), tempfile::tempdir().unwrap());
    let (_runtime, _store, _) = create(&server, "a/b", false);
    let credentials = proxy(&server, |request| {
        request
            .target()
            .contains("?lifecycle")
            .then(|| response(200, EXPIRING))
    });
    let init = |prefix| {
        let mut command = Command::new(Binaries::find().ctl());
        init_arguments(&mut command, dir.path(), &server.location(prefix), &credentials);
        command.args(["--controller-dir", "controller"]);
        Output::of(command)
    };
    for (prefix, reason) in [
        ("old", "rule \"month\""),
        ("a/b/c", "is inside"),
        ("a", "contains the store"),
    ] {
        let refused = init(prefix).expect_code(CONFLICT);
        assert!(refused.stderr.contains(reason), "{refused:?}");
        assert!(names(dir.path()).is_empty());
    }
    let _ = init("a/b2").ok();
}

#[test]
fn init_for_the_service_copies_the_ca_and_tests_as_its_user() {
    let (server, dir) = (ObjectServer::s3(), tempfile::tempdir().unwrap());
    let (etc, credentials) = (
        dir.path().join("etc"),
        server.credentials(server.port, ObjectServer::SECRET),
    );
    let (config, set_mode) = (etc.join("holdfast"), |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    });
    fs::create_dir_all(&config).unwrap();
    set_mode(&etc, 0o755);
    fs::write(etc.join("passwd"), "holdfast:x:4242:4242::/:/bin/false\n").unwrap();
    fs::write(etc.join("group"), "holdfast:x:4242:\n").unwrap();
    let ca = rcgen::generate_simple_self_signed(["ca".to_owned()])
        .unwrap()
        .cert
        .pem();
    fs::write(credentials.with_file_name("ca.pem"), &ca).unwrap();
    fs::write(
        &credentials,
        fs::read_to_string(&credentials).unwrap() + "ca_file = 'ca.pem'\n",
    )
    .unwrap();
    let init = || {
        let script = "mount -n --bind etc /etc && mount -n -t tmpfs state /var/lib && exec \"$@\" --controller-dir /etc/holdfast";
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-c", script, "sh"])
            .arg(Binaries::find().ctl());
        init_arguments(&mut command, dir.path(), &server.location("p"), &credentials);
        Output::of(command)
    };
    set_mode(&config, 0o700);
    let refused = init().expect_code(CONFLICT);
    assert!(refused.stderr.contains("as user holdfast"), "{refused:?}");
    assert!(names(&config).is_empty() && !dir.path().join("kit.txt").exists());

    set_mode(&config, 0o755);
    let _ = init().ok();
    let copy = config.join("bucket-ca.pem");
    assert_eq!(
        (fs::read_to_string(&copy).unwrap(), copy.metadata().unwrap().uid()),
        (ca, 4242)
    );
    let settings = fs::read_to_string(config.join("bucket-credentials.toml")).unwrap();
    assert!(settings.contains("\"/etc/holdfast/bucket-ca.pem\""));
}
