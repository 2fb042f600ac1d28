//! Tests `store add`, `notify add` and `policy set`, and that stored secrets work on every controller without leaking.

use super::*;
use holdfast_integration::harness::{
    Members, ObjectServer, Receiver, entries,
    exit_code::{APPROVAL_NEEDED, FINDINGS, NO_QUORUM},
    http_mock,
};
use holdfast_net::client::{ConnectOptions, connect};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use serde_json::json;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
};

/// A part of every channel's URL, and the mail password.
const TOKEN: &str = "Zq8vK3mTx7Lw2RbN";
const WRONG_KEY: &str = "d3Jvbmcga2V5IGZvciB0ZXN0";
const ADD_CHANNEL: &str = "notify add ops --webhook generic --url-file in/ops";

/// Runs `holdfastctl` with space-separated arguments, and checks that it prints no secret.
fn ctl(cluster: &Cluster, line: &str) -> Output {
    let output = cluster.ctl(line.split(' '));
    assert_no_secret(line, &(output.text() + &output.stderr));
    output
}

/// Requires an exit code, and a text in either output stream.
fn expect(cluster: &Cluster, line: &str, code: i32, text: &str) {
    let output = ctl(cluster, line).expect_code(code);
    let printed = output.text() + &output.stderr;
    assert!(printed.contains(text), "{line}: {printed}");
}

fn refused(cluster: &Cluster, line: &str, text: &str) {
    let output = ctl(cluster, line);
    assert!(output.code != 0 && output.stderr.contains(text), "{output:?}");
}

fn assert_no_secret(place: &str, text: &str) {
    for secret in [TOKEN, WRONG_KEY, ObjectServer::SECRET] {
        assert!(!text.contains(secret), "{place} contains {secret}");
    }
}

/// Searches all files except the test's own inputs, and returns their number.
fn search_files(path: &Path) -> usize {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() && !path.ends_with("in") => {
            entries(path).iter().map(|entry| search_files(entry)).sum()
        }
        Ok(found) if found.is_file() => {
            let bytes = fs::read(path).unwrap_or_default();
            assert_no_secret(&path.to_string_lossy(), &String::from_utf8_lossy(&bytes));
            1
        }
        _ => 0,
    }
}

fn write_inputs(cluster: &Cluster, receiver: &Receiver) {
    let failing = http_mock::serve(|request| http_mock::response(404, request.target()));
    fs::create_dir(cluster.dir().join("in")).unwrap();
    for (name, text) in [
        ("key", ObjectServer::SECRET.to_owned()),
        ("wrong", WRONG_KEY.to_owned()),
        ("token", TOKEN.to_owned()),
        ("ops", receiver.url(&format!("/ops/{TOKEN}"))),
        ("other", receiver.url(&format!("/other/{TOKEN}"))),
        ("failing", format!("http://127.0.0.1:{failing}/{TOKEN}")),
    ] {
        fs::write(cluster.dir().join("in").join(name), text + "\n").unwrap();
    }
}

fn s3_options(port: u16, key: &str) -> String {
    format!("--endpoint http://127.0.0.1:{port} --access-key-id tester --secret-file in/{key}")
}

fn policy(cluster: &Cluster, name: &str) -> Value {
    ctl(cluster, &format!("get policies {name} -o json"))
        .ok()
        .rows()
        .remove(0)
}

/// Requires that the command needs approval, and lets bob review and approve it.
fn approve(cluster: &Cluster, line: &str, effect: &str) {
    let stderr = ctl(cluster, line).expect_code(APPROVAL_NEEDED).stderr;
    let id = stderr
        .split_once("holdfastctl approve ")
        .unwrap()
        .1
        .split('`')
        .next()
        .unwrap();
    let review = ctl(cluster, &format!("--config-dir bob approve {id}"));
    assert!(
        (review.text() + &review.stderr).contains(effect),
        "{}",
        review.text()
    );
    let _ = ctl(cluster, &format!("--config-dir bob approve {id} --yes")).ok();
}

/// Accepts one mail, and returns everything that the client sent.
fn receive_mail(listener: &TcpListener) -> String {
    let (mut stream, _) = listener.accept().unwrap();
    let mut transcript = String::new();
    stream.write_all(b"220 test\r\n").unwrap();
    for line in BufReader::new(stream.try_clone().unwrap())
        .lines()
        .map_while(Result::ok)
    {
        transcript += &line;
        let reply = match line.split(' ').next().unwrap() {
            "EHLO" => "250-test\r\n250 AUTH PLAIN\r\n",
            "AUTH" => "235 ok\r\n",
            "DATA" => "354 continue\r\n",
            "MAIL" | "RCPT" | "." => "250 ok\r\n",
            "QUIT" => break,
            _ => "",
        };
        stream.write_all(reply.as_bytes()).unwrap();
    }
    transcript
}

#[test]
fn a_bucket_is_added_in_one_step_and_entered_again_after_takeover() {
    let (mut scenario, bucket, receiver) = (scenario("store-add"), ObjectServer::s3(), Receiver::start());
    set_policy(&scenario, "keep: {daily: 3}");
    let id = scenario.backup();
    let cluster = &scenario.cluster;
    write_inputs(cluster, &receiver);
    let location = bucket.location("prod");

    failed_test_and_dry_run_store_nothing(cluster, &bucket);
    store_is_added_to_all_policies(cluster, &bucket);
    credentials_are_bound_to_the_location(cluster, &bucket);
    let _ = ctl(cluster, ADD_CHANNEL).ok();

    lost_key_is_repaired(&mut scenario, &bucket, &location, &id);
    takeover_lists_the_lost_secrets(&mut scenario);

    let cluster = &scenario.cluster;
    lost_channels_are_entered_or_removed(cluster);
    lost_credentials_need_no_approval(cluster, &bucket);
    new_endpoint_needs_approval(cluster, &bucket);
}

/// Neither a failed test nor a dry run stores anything.
fn failed_test_and_dry_run_store_nothing(cluster: &Cluster, bucket: &ObjectServer) {
    let audit = ctl(cluster, "audit -o json").ok().text();
    if bucket.checks_keys {
        refused(cluster, &(add_store_line(bucket, "wrong") + " --yes"), "403");
    }
    let before = entries(bucket.dir());
    expect(
        cluster,
        &(add_store_line(bucket, "key") + " --yes --dry-run"),
        0,
        "+ - cloud",
    );
    assert_eq!(entries(bucket.dir()), before);
    assert_eq!(ctl(cluster, "audit -o json").ok().text(), audit);
}

fn store_is_added_to_all_policies(cluster: &Cluster, bucket: &ObjectServer) {
    expect(
        cluster,
        &add_store_line(bucket, "key"),
        0,
        "with the recovery kit",
    );
    wait_for_state(cluster, "cloud", "unused");
    expect(
        cluster,
        &(add_store_line(bucket, "key") + " --yes"),
        0,
        "store cloud: unchanged",
    );
    for name in ["ours", "standard"] {
        assert_eq!(policy(cluster, name)["document"]["sites"], json!(["cloud"]));
    }
    wait_for_state(cluster, "cloud", "ok");
}

/// A document can change the store's settings, but cannot send its credentials elsewhere.
fn credentials_are_bound_to_the_location(cluster: &Cluster, bucket: &ObjectServer) {
    let mut document = store_row(cluster, "cloud")["document"].clone();
    document["max_lag"] = "2d".into();
    let _ = try_apply(cluster, &document.to_string()).ok();
    document["location"] = "s3://other/prod".into();
    assert!(
        try_apply(cluster, &document.to_string())
            .stderr
            .contains("valid only for their location")
    );
    if bucket.checks_keys {
        refused(
            cluster,
            &credentials_line(bucket.port, "wrong"),
            "was not changed",
        );
    }
}

/// Losing the key is reported, and entering the secrets again repairs it.
fn lost_key_is_repaired(scenario: &mut Scenario, bucket: &ObjectServer, location: &str, id: &str) {
    let cluster = &scenario.cluster;
    fs::remove_file(cluster.controller_dir().join("identity/settings.key")).unwrap();
    assert_no_secret("the log", &cluster.controller().lines().concat());
    restart(&mut scenario.cluster);
    let cluster = &scenario.cluster;
    expect(cluster, "status --check", FINDINGS, "notify add ops --replace");
    wait::until("the remedy", || {
        status(cluster).contains("store credentials cloud").then_some(())
    });
    let _ = ctl(cluster, &format!("{ADD_CHANNEL} --replace")).ok();
    expect(
        cluster,
        &credentials_line(bucket.port, "key"),
        0,
        "store cloud: changed",
    );
    wait_for_state(cluster, "cloud", "ok");
    assert!(search_files(cluster.dir()) > 10);
    search_files(bucket.dir());
    let file = bucket.credentials(bucket.port, ObjectServer::SECRET);
    assert_recovers(scenario, &[location, "--credentials", file.to_str().unwrap()], id);
}

fn takeover_lists_the_lost_secrets(scenario: &mut Scenario) {
    let cluster = &scenario.cluster;
    for line in [
        "notify add spare --webhook generic --url-file in/other",
        "policy set ours --notify ops",
        "user create bob --role admin --out old-bob",
        "approve --enable",
    ] {
        let _ = ctl(cluster, line).ok();
    }
    // `doctor` brings the catalog backup up to date.
    let _ = ctl(cluster, "doctor --kit kit.txt");
    let old_kit = reinit_cluster(&mut scenario.cluster);
    let cluster = &scenario.cluster;
    let report = with_kit(cluster, &old_kit, &["takeover"]).ok().text();
    assert!(
        report.contains("store credentials cloud") && report.contains("notify add ops"),
        "{report}"
    );
}

/// A lost channel is a problem until it is entered again or removed. Neither needs approval.
fn lost_channels_are_entered_or_removed(cluster: &Cluster) {
    expect(cluster, "status --check", FINDINGS, "notify add ops");
    let _ = ctl(cluster, "policy set ours --keep-daily 40").ok();
    expect(cluster, ADD_CHANNEL, 0, "created");
    expect(cluster, "status --check", FINDINGS, "notify remove spare");
    let _ = ctl(cluster, "notify remove spare").ok();
    assert!(!status(cluster).contains("receives no alerts"));
}

/// The exemption covers the credentials, but no other change to the store.
fn lost_credentials_need_no_approval(cluster: &Cluster, bucket: &ObjectServer) {
    let _ = ctl(
        cluster,
        &(add_store_line(bucket, "key") + " --capacity 1GiB --no-copy"),
    )
    .expect_code(APPROVAL_NEEDED);
    let _ = ctl(cluster, &credentials_line(bucket.port, "key")).ok();
    let _ = ctl(cluster, "store claim cloud").ok();
    wait_for_state(cluster, "cloud", "ok");
}

fn new_endpoint_needs_approval(cluster: &Cluster, bucket: &ObjectServer) {
    let _ = ctl(cluster, "user reissue bob --out bob").ok();
    let _ = ctl(cluster, "approve --enable").ok();
    let proxy = bucket.faulty_proxy(0, Default::default());
    approve(
        cluster,
        &credentials_line(proxy, "key"),
        &format!("127.0.0.1:{proxy}"),
    );
    expect(
        cluster,
        &credentials_line(proxy, "key"),
        0,
        "store cloud: changed",
    );
}

fn add_store_line(bucket: &ObjectServer, key: &str) -> String {
    let location = bucket.location("prod");
    format!(
        "store add cloud {location} --offsite {}",
        s3_options(bucket.port, key)
    )
}

fn credentials_line(port: u16, key: &str) -> String {
    format!("store credentials cloud {}", s3_options(port, key))
}

#[test]
fn directories_containers_and_policies_are_set_from_options() {
    let (mut scenario, azure) = (scenario("policy-set"), ObjectServer::azure());
    scenario.backup();
    let cluster = &scenario.cluster;
    write_inputs(cluster, &Receiver::start());
    expect(cluster, &format!("policy set none --source {SOURCE}"), 0, SOURCE);
    let nas = cluster.dir().join("nas");
    let add = format!("store add nas {} --yes", nas.display());
    refused(cluster, &add, "mkdir -p");
    fs::create_dir(&nas).unwrap();
    let _ = ctl(cluster, &format!("{add} --dry-run")).ok();
    assert!(entries(&nas).is_empty());
    expect(cluster, &add, 0, "has no policy");
    refused(
        cluster,
        &format!("store add nas {}2", nas.display()),
        "already exists",
    );
    let options = format!(
        "--endpoint http://127.0.0.1:{}/tester --account tester --secret-file in/key",
        azure.port
    );
    let _ = ctl(
        cluster,
        &format!("store add blob {} {options} --yes", azure.location("p")),
    )
    .ok();

    refused(cluster, "policy set long --source web1/typo", "no source");
    refused(cluster, "policy set long --sites moon --dry-run", "has no store");
    refused(cluster, "policy set long --schedule never", "never");
    expect(
        cluster,
        &format!("policy set long --keep-daily 30 --source {SOURCE}"),
        0,
        "policy long: created",
    );
    for store in ["nas", "blob"] {
        wait_for_state(cluster, store, "ok");
    }
    let mut expected = policy(cluster, "long")["document"].clone();
    let _ = ctl(cluster, "user create bob --role admin --out bob").ok();
    let _ = ctl(cluster, "approve --enable").ok();
    let shorten = "policy set long --keep-weekly 2 --unset keep.monthly";
    expect(
        cluster,
        &format!("{shorten} --dry-run"),
        0,
        "Retention changes for 1 source",
    );
    approve(cluster, shorten, "Retention changes for 1 source");
    assert_eq!(policy(cluster, "long")["document"], expected);
    let _ = ctl(cluster, shorten).ok();
    expected["keep"] = json!({"daily": 30, "weekly": 2, "recovery": "14d"});
    assert_eq!(policy(cluster, "long")["document"], expected);
}

#[test]
fn channels_are_tested_and_guarded() {
    let (cluster, receiver) = (&Cluster::start(), Receiver::start());
    write_inputs(cluster, &receiver);
    refused(
        cluster,
        "notify add ops --webhook slack --chat 1 --url-file in/ops",
        "--chat is required",
    );
    refused(
        cluster,
        "notify add ops --webhook slack --url-file in/failing",
        "was not stored",
    );
    refused(
        cluster,
        &format!(
            "notify add ops --ping --url-file {}",
            receiver.url(&format!("/{TOKEN}"))
        ),
        "--url-file",
    );
    expect(
        cluster,
        &format!("{ADD_CHANNEL} --dry-run"),
        0,
        "would be created",
    );
    assert_host_resources_are_refused(cluster, &receiver);
    assert!(ctl(cluster, "notify list -o json").ok().rows().is_empty() && receiver.requests("/").is_empty());

    expect(cluster, ADD_CHANNEL, 0, "created");
    let _ = receiver.wait("/ops", 1);
    expect(cluster, ADD_CHANNEL, 0, "unchanged");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mail = format!(
        "notify add mail --email a@example.com --from b@example.com --server {} --tls none --user u --secret-file in/token",
        listener.local_addr().unwrap()
    );
    let server = thread::spawn(move || receive_mail(&listener));
    let _ = ctl(cluster, &mail).ok();
    assert!(
        server
            .join()
            .unwrap()
            .contains("AUTH PLAIN AHUAWnE4dkszbVR4N0x3MlJiTg==")
    );
    expect(cluster, "notify list", 0, "email to a@example.com");
    let _ = ctl(cluster, "policy set standard --notify mail").ok();
    refused(cluster, "notify remove mail", "policy standard uses");

    let _ = ctl(cluster, "user create bob --role admin --out bob").ok();
    let _ = ctl(cluster, "approve --enable").ok();
    let other = "notify add ops --webhook generic --url-file in/other";
    refused(cluster, other, "--replace");
    approve(cluster, &format!("{other} --replace"), "no longer receive alerts");
    expect(
        cluster,
        &format!("{other} --replace --secret-file in/token"),
        APPROVAL_NEEDED,
        "details differ",
    );
    expect(cluster, &format!("{other} --replace"), 0, "warning: channel ops");
    approve(cluster, "notify remove ops", "no longer receive alerts");
    expect(cluster, "notify remove ops", 0, "deleted");
    refused(cluster, "notify test ops", "no channel ops");
    expect(cluster, "audit", 0, "channel.delete");
    assert_no_secret("the log", &cluster.controller().lines().concat());
    assert!(search_files(cluster.dir()) > 10);
}

#[test]
fn deliveries_and_tests_set_and_clear_the_failure_of_a_channel() {
    let cluster = &Cluster::start();
    // The monitor accepts only the test of `notify add`, so the first real ping fails.
    let counters = Arc::new((AtomicUsize::new(0), AtomicUsize::new(1)));
    let (shared, (received, accepted_max)) = (Arc::clone(&counters), &*counters);
    let port = http_mock::serve(move |request| {
        let is_accepted = shared.0.fetch_add(1, SeqCst) < shared.1.load(SeqCst);
        http_mock::response(if is_accepted { 200 } else { 404 }, request.target())
    });
    fs::write(cluster.dir().join("url"), format!("http://127.0.0.1:{port}/ping")).unwrap();
    let _ = ctl(cluster, "notify add alive --ping --url-file url").ok();
    let is_failing = || ctl(cluster, "notify list").ok().text().contains("failing");
    wait::until("the failed delivery", || is_failing().then_some(()));
    expect(
        cluster,
        "status --check",
        FINDINGS,
        "Alerts do not arrive (critical)",
    );

    accepted_max.store(usize::MAX, SeqCst);
    let before = received.load(SeqCst);
    let _ = ctl(cluster, "notify test").ok();
    assert!(!is_failing());
    let _ = ctl(cluster, "status --check").ok();
    wait::until("the retry", || {
        (received.load(SeqCst) >= before + 2).then_some(())
    });

    accepted_max.store(0, SeqCst);
    // The success of the retry can be recorded after the first test.
    wait::until("the failed test", || {
        expect(cluster, "notify test", FINDINGS, "delivery failed");
        is_failing().then_some(())
    });
}

/// Checks that API clients cannot use the controller's files, programs or cloud identity.
fn assert_host_resources_are_refused(cluster: &Cluster, receiver: &Receiver) {
    let (file, url) = (cluster.dir().join("in/ops"), receiver.url("/"));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let tls = crate::controllers::admin_tls(cluster);
        let connection = connect(&[cluster.address().to_owned()], &tls, &ConnectOptions::default()).await;
        let mut client = ControlServiceClient::new(connection.unwrap());
        let server = url.trim_start_matches("http://");
        for settings in [
            json!({"program": [file]}),
            json!({"ping": {"url_file": file}}),
            json!({"webhook": {"style": "slack", "url_file": file}}),
            json!({"webhook": {"style": "ntfy", "url": url, "token_file": file}}),
            json!({"webhook": {"style": "generic", "url": url, "secret_file": file}}),
            json!({"email": {"server": server, "from": "a@b.example", "to": ["a@b.example"], "user": "u", "password_file": file}}),
        ] {
            let request = v1::PutChannelRequest { name: "x".into(), settings: settings.to_string(), ..Default::default() };
            let error = client.put_channel(request).await.unwrap_err();
            assert!(error.message().contains("allowed only in"), "{error}");
        }
        for setting in [
            format!("ca_file = {file:?}"),
            format!("auth = 'instance_role'\nmetadata_endpoint = '{url}'"),
            format!("auth = 'web_identity'\nrole_arn = 'r'\ntoken_file = {file:?}\nsts_endpoint = '{url}'"),
        ] {
            let document = json!({"kind": "Store", "name": "x", "site": "x", "location": "s3://b/p", "credentials": "stored"});
            let request = v1::PutStoreRequest {
                document: document.to_string(),
                credentials: format!("endpoint = '{url}'\n{setting}"),
                ..Default::default()
            };
            let error = client.put_store(request).await.unwrap_err();
            assert!(error.message().contains("allowed only in"), "{error}");
        }
    });
}

#[test]
fn secrets_work_on_later_members_after_renewal_and_failovers() {
    let (mut scenario, bucket, receiver) =
        (scenario("shared-secrets"), ObjectServer::s3(), Receiver::start());
    set_policy(&scenario, "keep: {daily: 3}");
    write_inputs(&scenario.cluster, &receiver);
    let mut members = Members::of(&mut scenario.cluster);
    let cluster = &scenario.cluster;
    let add = format!(
        "store add cloud {} --yes {}",
        bucket.location("prod"),
        s3_options(bucket.port, "key")
    );
    let _ = ctl(cluster, &add).ok();
    let standby = members.grow_at(cluster, "standby");
    let witness = members.add_witness(cluster, "third");
    cluster.wait_in_sync();
    let _ = ctl(cluster, "notify add alive --ping --url-file in/other").ok();
    // The first call is the test, and the second comes from the running alert duty.
    let _ = receiver.wait("/other", 2);
    let _ = ctl(cluster, ADD_CHANNEL).ok();
    let _ = ctl(cluster, "admin renew --kit kit.txt").ok();
    cluster.wait_equal_catalogs();
    let assert_secrets_work = |scenario: &mut Scenario| {
        wait::until("a leader that delivers", || {
            (ctl(&scenario.cluster, "notify test").code == 0).then_some(())
        });
        scenario.cluster.wait_connected("web1");
        scenario.change();
        scenario.backup();
        wait_for_state(&scenario.cluster, "cloud", "ok");
    };
    members.process("ctl1").kill();
    assert_secrets_work(&mut scenario);

    // The last member reports the outage itself.
    members.process(&witness).kill();
    let cluster = &scenario.cluster;
    wait::until("the loss of the quorum", || {
        (ctl(cluster, "status").code == NO_QUORUM).then_some(())
    });
    cluster.set_clock_ahead(120);
    wait::until("an alert", || {
        format!("{:?}", receiver.requests("/ops"))
            .contains("no quorum")
            .then_some(())
    });
    let _ = ctl(cluster, "site failover standby --force --kit kit.txt --yes").ok();
    assert_secrets_work(&mut scenario);

    let dir = scenario.cluster.dir();
    let key = fs::read_to_string(dir.join(standby).join("identity/settings.key")).unwrap();
    assert!(!dir.join(witness).join("identity/settings.key").exists());
    for name in members.all.keys() {
        let log = members.process(name).lines().concat();
        assert_no_secret(name, &log);
        assert!(!log.contains(key.trim()));
    }
    assert!(search_files(dir) > 30);
    search_files(bucket.dir());
}

#[test]
fn a_member_that_was_offline_receives_the_key_from_any_other() {
    let (mut cluster, receiver) = (Cluster::start(), Receiver::start());
    write_inputs(&cluster, &receiver);
    let mut members = Members::three(&mut cluster);
    let leader = cluster.wait_in_sync();
    let late = members.except(&leader).pop().unwrap();
    members.process(&late).kill();
    let _ = ctl(&cluster, ADD_CHANNEL).ok();
    members.process(&leader).kill();
    members.start(&cluster, &late);
    let succeed = |line: &str| wait::until(line, || (ctl(&cluster, line).code == 0).then_some(()));
    succeed(&format!("cluster transfer-leader {late}"));
    cluster.wait_for_members("led by the late member", |rows| {
        rows.iter()
            .any(|row| row["name"] == late.as_str() && row["role"] == "leader")
    });
    succeed("notify test ops");
    assert!(search_files(cluster.dir()) > 30);
}
