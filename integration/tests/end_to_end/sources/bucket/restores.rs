//! Restores of bucket snapshots, with unusual keys, large objects, faults and existing objects.

use super::{Media, PREFIX, SOURCE, metadata, restore_files, setup};
use crate::sources::{commands::random_bytes, redis::assert_reports};
use holdfast_integration::harness::{
    Cluster, ObjectServer,
    exit_code::{FAILURE, FINDINGS},
    http_mock,
};
use holdfast_store::objects::{ObjectMetadata, PART_LEN};
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

const ON_AGENT: [&str; 6] = ["restore", SOURCE, "--agent", "web1", "--into", "copy"];

/// Backs up and restores `keys` and other objects, through a proxy that injects faults.
fn round_trip(server: ObjectServer, keys: &[&str]) -> (Cluster, Media) {
    let (cluster, media) = setup(server);
    let common = [
        "a b+c%20d&e?f#g",
        " spaces ",
        "ü/日本.txt",
        "x~holdfast-object",
        "dir/file",
        "dir.txt",
    ];
    for key in common.iter().chain(keys) {
        media.put_in(PREFIX, key, *key, &metadata("ann"));
    }
    media.put("empty", "");
    media.put("folder/", "");
    let large = random_bytes(1, PART_LEN + 12_345);
    media.put_in(PREFIX, "large", large.clone(), &metadata("bob"));
    let expected = media.contents(PREFIX);
    assert_eq!(expected.len(), common.len() + keys.len() + 3);
    assert!(
        common
            .iter()
            .chain(keys)
            .all(|key| expected[*key].1 == metadata("ann"))
    );

    let faults = Arc::new(AtomicUsize::new(4));
    media.connect_through(media.server.faulty_proxy(1, Arc::clone(&faults)));
    let _ = cluster.backup(SOURCE).ok();
    faults.store(4, Ordering::SeqCst);
    let _ = cluster.ctl(ON_AGENT).ok();
    assert_eq!(media.contents("copy"), expected);

    let downloads = media.count_downloads();
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(downloads.load(Ordering::SeqCst), 0);
    let dir = restore_files(&cluster, "restored");
    assert!(fs::read(dir.join("large")).unwrap() == large && dir.join("folder").is_dir());
    assert_eq!(fs::read_to_string(dir.join("ü/日本.txt")).unwrap(), "ü/日本.txt");
    (cluster, media)
}

#[test]
fn s3_objects_keep_their_keys_and_metadata() {
    round_trip(ObjectServer::s3(), &["line\nbreak", "back\\slash"]);
}

#[test]
fn azure_blobs_keep_keys_that_are_not_valid_paths() {
    let long = "é".repeat(300);
    let keys = ["a", "a/b", "a//b", "/a", "a/", "dir", &long];
    let (cluster, media) = round_trip(ObjectServer::azure(), &keys);
    let dir = cluster.dir().join("restored/bucket");
    assert_eq!(fs::read(dir.join("a/~holdfast-object")).unwrap(), b"a");

    // Metadata that no file system attribute can hold does not prevent a restore to a directory.
    media.put_in(PREFIX, "verbose", "", &metadata(&"x".repeat(7000)));
    let _ = cluster.backup(SOURCE).ok();
    let _ = cluster.ctl(["verify", SOURCE, "--test-restore", "--wait"]).ok();
    let _ = media
        .restore_into(&cluster, "second", &["--key-prefix", "verb"])
        .ok();
    assert_eq!(
        media.contents("second")["verbose"],
        media.contents(PREFIX)["verbose"]
    );
}

#[test]
fn existing_objects_are_replaced_only_on_request() {
    let (cluster, media) = setup(ObjectServer::s3());
    for key in ["changed", "missing", "same"] {
        media.put(key, key);
    }
    let _ = cluster.backup(SOURCE).ok();
    for (key, content) in [("changed", "newer"), ("same", "same"), ("extra", "extra")] {
        media.put_in("copy", key, content, &ObjectMetadata::default());
    }
    let before = media.contents("copy");
    let restore = |options: &[&str]| media.restore_into(&cluster, "copy", options);
    let plan = |option: &str| {
        let step = format!("{{source: {SOURCE}, agent: web1, into: copy{option}}}");
        cluster.apply(&format!(
            "kind: RecoveryPlan\nname: media\nsteps: [{{name: data, restore: {step}}}]\n"
        ));
    };
    let into_source = cluster.ctl([&ON_AGENT[..5], &[PREFIX]].concat());
    for (refused, text) in [
        (restore(&[]), "nothing was restored"),
        (restore(&["--dry-run"]), "nothing was restored"),
        (restore(&["--key-prefix", "typo"]), "no key in this snapshot"),
        (into_source, "allow_restore"),
    ] {
        assert!(
            refused.code != 0 && (refused.text() + &refused.stderr).contains(text),
            "{refused:?}"
        );
    }
    plan("");
    assert_reports(cluster.ctl(["plan", "check", "media"]), FINDINGS, "may differ");
    assert_reports(
        restore(&["--replace", "--dry-run"]),
        0,
        "1 created, 1 replaced, 1 already identical",
    );
    assert_eq!(media.contents("copy"), before);

    assert_reports(
        restore(&["--existing", "skip"]),
        0,
        "1 created, 0 replaced, 1 already identical, 1 kept",
    );
    assert_eq!(media.contents("copy")["changed"], before["changed"]);
    plan(", replace: true");
    let _ = cluster.ctl(["plan", "run", "media"]).ok();
    let mut expected = media.contents(PREFIX);
    expected.insert("extra".into(), before["extra"].clone());
    assert_eq!(media.contents("copy"), expected);

    // MinIO would no longer list this object once `missing` exists.
    media.put_in("nested", "missing/new", "live", &ObjectMetadata::default());
    let refused = media.restore_into(&cluster, "nested", &["--existing", "skip"]);
    assert!(refused.stderr.contains("hides or renames"), "{refused:?}");
    assert_eq!(
        Vec::from_iter(media.contents("nested").into_keys()),
        ["missing/new"]
    );

    // `undo` refuses a bucket, and advises a restore.
    let event = format!("files-{}", cluster.snapshots(SOURCE)[0]);
    let _ = cluster.backup(SOURCE).ok();
    let refused = cluster.ctl(["undo", SOURCE, &event, "--yes"]).stderr;
    let advice = refused.split_once("lacks: holdfastctl ").expect(&refused).1;
    let location = media.server.location("advised");
    let arguments = advice.lines().next().unwrap().split(' ').map(|word| match word {
        "LOCATION" => location.as_str(),
        "FILE" => media.direct.to_str().unwrap(),
        word => word,
    });
    assert_reports(cluster.ctl(arguments), 0, "3 created");
}

#[test]
fn a_refused_part_is_reported_and_its_upload_is_aborted() {
    let (cluster, media) = setup(ObjectServer::s3());
    media.put("large", vec![7; PART_LEN + 1]);
    media.put("small", "small");
    let _ = cluster.backup(SOURCE).ok();
    let aborts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&aborts);
    media.intercept(move |request, port| {
        if request.target().contains("partNumber=2") {
            return http_mock::response(400, "<Error><Code>EntityTooLarge</Code></Error>");
        }
        let response = request.forward(port);
        let is_aborted = request.method() == "DELETE" && response.starts_with(b"HTTP/1.1 204");
        counter.fetch_add(usize::from(is_aborted), Ordering::SeqCst);
        response
    });
    assert_reports(cluster.ctl(ON_AGENT), FAILURE, "1 object could not be restored");
    assert_eq!(aborts.load(Ordering::SeqCst), 1);
    assert_eq!(Vec::from_iter(media.contents("copy").into_keys()), ["small"]);
}
