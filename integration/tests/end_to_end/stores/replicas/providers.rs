//! Tests stores against mocks of cloud providers, and against the servers that only the long run installs.

mod profiles;
mod service;

use super::{buckets::check_replication_with_faults, *};
use holdfast_core::{PackId, StoreId};
use holdfast_integration::{
    harness::{Binaries, ObjectServer, SshServer, exit_code::FINDINGS},
    seed::Rng,
};
use holdfast_store::{BucketStore, ObjectName, Store as _, StoreError, admission::Finding};
use profiles::{Habit, Profile};
use service::Service;
use std::process::Command;
use tokio::runtime::Runtime;

/// Runs `holdfastctl store test`, which includes the admission test and the store contract. Asserts that every check
/// passes, that the findings are of these kinds, and that no object is reported to remain.
fn assert_store_test(location: &str, credentials: &Path, findings: &[&str]) {
    let (mut command, config) = (Command::new(Binaries::find().ctl()), tempfile::tempdir().unwrap());
    command
        .env("HOLDFAST_CONFIG_DIR", config.path())
        .args(["store", "test", location, "-o", "json", "--credentials"])
        .arg(credentials);
    let report = Output::of(command)
        .expect_code(if findings.is_empty() { 0 } else { FINDINGS })
        .json();
    let rows = |name: &str| report[name].as_array().unwrap().iter();
    assert!(
        rows("checks").len() > holdfast_store::contract::NAMES.len()
            && rows("checks").all(|check| check["failure"].is_null())
            && rows("findings")
                .map(|finding| finding["kind"].as_str().unwrap())
                .eq(findings.iter().copied())
            && rows("leftovers").len() == 0,
        "{report:#}"
    );
}

fn check_profile(profile: Profile) {
    let has = |wanted: Habit| profile.habits.iter().any(|(habit, _)| *habit == wanted);
    let (service, runtime) = (Service::start(profile), Runtime::new().unwrap());
    let findings = has(Habit::KeepsVersions).then_some(Finding::OLD_VERSIONS);
    assert_store_test(
        &service.location("store"),
        &service.credentials,
        findings.as_slice(),
    );
    assert_eq!(service.bucket().names(), Vec::<String>::new());

    // The tested location is still empty, even if folders remain. Another one is not, even if its first page is.
    let create = |prefix: &str| {
        let (location, id) = (service.location(prefix), StoreId::generate());
        runtime.block_on(BucketStore::open_or_create(
            &location,
            &service.credentials,
            id,
            false,
        ))
    };
    let store = create("store").unwrap();
    service.bucket().write("used/folder/café menu", Some(vec![1]));
    let refusal = create("used").err().expect("a refusal").to_string();
    assert!(refusal.contains("folder/café menu"), "{refusal}");

    // The retry of an upload whose response was lost finds the object.
    let name = ObjectName::pack(&PackId([1; 32]));
    service.bucket().loses_response = true;
    runtime.block_on(store.put(&name, "content".into())).unwrap();
    assert_eq!(runtime.block_on(store.get(&name, 10)).unwrap(), "content");
    assert_eq!(runtime.block_on(store.strays(10)).unwrap(), Vec::<String>::new());

    // An expiry rule is either found, or reported as untested.
    service.bucket().has_expiry_rule = true;
    let report = runtime.block_on(store.inspect_settings()).unwrap();
    let mut habits = profile.habits.iter();
    if habits.any(|(habit, _)| matches!(habit, Habit::AnnouncesExpiry(_))) {
        assert!(report.finding(Finding::EXPIRY).is_some(), "{report:?}");
    } else if profile.is_azure {
        assert!(
            report.untested.iter().any(|text| text.contains("lifecycle")),
            "{report:?}"
        );
    }

    runtime.block_on(store.delete(&name)).unwrap();
    let old_bytes = runtime
        .block_on(store.old_versions())
        .unwrap()
        .map(|old| old.bytes);
    let mut habits = profile.habits.iter();
    if habits.any(|(habit, _)| matches!(habit, Habit::Answers("versions", ..))) {
        assert_eq!(old_bytes, None);
    } else {
        assert_eq!(old_bytes.map(|bytes| bytes > 0), Some(has(Habit::KeepsVersions)));
    }

    if has(Habit::ConcealsMissing) {
        service.bucket().forbids_listing = true;
        let error = runtime
            .block_on(store.head(&name))
            .expect_err("a refusal does not prove absence");
        assert!(!matches!(error, StoreError::NotFound(_)), "{error}");
    }
    assert_eq!(service.bucket().unshown_habits(), []);
}

#[test]
fn aws_profile_passes() {
    check_profile(profiles::AWS);
}

#[test]
fn azure_profile_passes() {
    check_profile(profiles::AZURE);
}

#[test]
fn azure_hierarchical_profile_passes() {
    check_profile(profiles::AZURE_HIERARCHICAL);
}

#[test]
fn google_profile_passes() {
    check_profile(profiles::GOOGLE);
}

#[test]
fn r2_profile_passes() {
    check_profile(profiles::R2);
}

#[test]
fn b2_profile_passes() {
    check_profile(profiles::B2);
}

/// A store's name, location and credentials file.
type Remote<'a> = (&'a str, String, &'a Path);

/// Backs up to these stores, collects a deleted snapshot, verifies the stores, and recovers from each of them alone.
/// Without `primary`, the primary store is a directory.
fn check_backups(primary: Option<&Remote>, secondaries: &[Remote]) {
    let mut options = Options::with_test_clock();
    if let Some((_, location, credentials)) = primary {
        let args = [
            "--store",
            location,
            "--credentials",
            credentials.to_str().unwrap(),
        ];
        options.init_args = args.map(String::from).into();
    }
    let mut scenario = Scenario::start(options, seed::of_run("providers"), 30);
    for (name, location, credentials) in secondaries {
        let document = store_document(name, Path::new(location));
        scenario
            .cluster
            .apply(&format!("{document}credentials: {}\n", credentials.display()));
    }
    if !secondaries.is_empty() {
        set_policy(&scenario, "sites: [standby]");
    }
    let first = scenario.backup();
    let last = super::deletion::replace_snapshot(&mut scenario, &first, 20);
    for (name, ..) in secondaries {
        wait_for_state(&scenario.cluster, name, "ok");
    }
    let verified = scenario.cluster.ctl(["verify", "--read-data", "-o", "json"]).ok();
    assert_eq!(verified.json()["healed"], 0);
    scenario.assert_restores(&last);
    scenario.cluster.kill_controller();
    for (_, location, credentials) in primary.into_iter().chain(secondaries) {
        assert_recovers(
            &scenario,
            &[location, "--credentials", credentials.to_str().unwrap()],
            &last,
        );
    }
}

#[test]
fn every_profile_holds_backups_that_recover_alone() {
    for primary in Rng::new(seed::of_run("primary profile")).subset(&profiles::ALL, 1) {
        let services = profiles::ALL.map(|profile| (profile.name, Service::start(profile)));
        let (primaries, secondaries): (Vec<Remote>, _) = services
            .iter()
            .map(|(name, service)| (*name, service.location(name), service.credentials.as_path()))
            .partition(|(name, ..)| *name == primary.name);
        check_backups(primaries.first(), &secondaries);
    }
}

/// Tests a real server as a secondary store, with `store test`, and as the primary store.
fn check_server(server: &ObjectServer, findings: &[&str]) {
    // This also creates the bucket.
    check_replication_with_faults(server);
    let credentials = server.credentials(server.port, ObjectServer::SECRET);
    assert_store_test(&server.location("tested"), &credentials, findings);
    check_backups(Some(&("primary", server.location("primary"), &credentials)), &[]);
}

#[test]
#[ignore = "needs Ceph: integration/run.sh --long"]
fn ceph_holds_backups() {
    // The bucket has Object Lock, and therefore versions.
    check_server(&ObjectServer::ceph(), &[Finding::OLD_VERSIONS]);
}

#[test]
#[ignore = "needs Garage: integration/run.sh --long"]
fn garage_holds_backups() {
    check_server(&ObjectServer::garage(), &[]);
}

#[test]
#[ignore = "needs ProFTPD: integration/run.sh --long"]
fn proftpd_holds_backups() {
    let server = SshServer::proftpd();
    let (location, credentials) = (
        server.location(server.port, "store"),
        server.credentials("host", "client"),
    );
    assert_store_test(&location, &credentials, &[]);
    check_backups(None, &[("box", location, &credentials)]);
}
