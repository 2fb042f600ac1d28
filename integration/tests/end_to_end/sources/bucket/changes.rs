//! Objects that change, vanish or cannot be read during a backup.

use super::{PREFIX, SOURCE, apply, is_listing, names_in, restore_files, setup};
use crate::sources::{commands::random_bytes, redis::assert_reports};
use holdfast_integration::harness::{
    ObjectServer,
    exit_code::{FINDINGS, PARTIAL},
    http_mock,
};
use holdfast_store::objects::{ObjectMetadata, RANGE_LEN};
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

#[test]
fn an_object_that_is_replaced_during_its_download_is_never_mixed() {
    let (cluster, media) = setup(ObjectServer::s3());
    let version = |number: usize| random_bytes(number as u64, RANGE_LEN + 1000);
    media.put("video", version(9));
    media.put("other", "other");
    // Before each request for the second range, the object is replaced while `replacements` is not zero.
    let replacements = Arc::new(AtomicUsize::new(1));
    let (left, bucket, runtime) = (
        Arc::clone(&replacements),
        media.bucket(PREFIX),
        media.runtime.handle().clone(),
    );
    media.intercept(move |request, port| {
        if request
            .header("range")
            .is_some_and(|range| !range.starts_with("bytes=0-"))
            && let Ok(number) =
                left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
        {
            let metadata = ObjectMetadata::default();
            runtime
                .block_on(bucket.put("video", &metadata, version(number).into(), true))
                .unwrap();
        }
        request.forward(port)
    });
    let _ = cluster.backup(SOURCE).ok();
    assert!(fs::read(restore_files(&cluster, "once").join("video")).unwrap() == version(1));

    replacements.store(100, Ordering::SeqCst);
    assert_reports(cluster.backup(SOURCE), PARTIAL, "changed while it was read");
    assert_eq!(replacements.load(Ordering::SeqCst), 97);
}

#[test]
fn only_a_confirmed_deletion_leaves_a_snapshot_complete() {
    let (cluster, media) = setup(ObjectServer::s3());
    media.put("kept", "kept");
    // Adds a key to the listing of the whole location. The server itself has no such object.
    let list_also = |key: &'static str| {
        media.intercept(move |request, port| {
            if !request.target().ends_with("prefix=media%2F") {
                return request.forward(port);
            }
            let response = String::from_utf8(request.forward(port)).unwrap();
            let page = &response[response.find("<ListBucketResult").unwrap()..];
            let object = format!("<Contents><Key>media/{key}</Key><Size>4</Size></Contents><Contents>");
            http_mock::response(200, &page.replacen("<Contents>", &object, 1))
        });
    };
    list_also("deleted");
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(names_in(&restore_files(&cluster, "restored")), ["kept"]);

    // The URL of this key would address the object `kept`.
    list_also("x/../kept");
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "a URL cannot express");
    assert_reports(cluster.backup(SOURCE), PARTIAL, "a URL cannot express");

    // A gateway that cannot find an object that exists.
    media.put("hidden", "hidden");
    media.intercept(|request, port| match is_listing(request) {
        true => request.forward(port),
        false => http_mock::response(404, ""),
    });
    assert_reports(cluster.backup(SOURCE), PARTIAL, "/bucket/hidden: it is listed");
}

#[test]
fn archived_objects_are_kept_if_known_and_reported_otherwise() {
    let (cluster, media) = setup(ObjectServer::s3());
    media.put("old", "old");
    let _ = cluster.backup(SOURCE).ok();
    media.intercept(|request, port| {
        if !is_listing(request) {
            return http_mock::response(403, "<Error><Code>InvalidObjectState</Code></Error>");
        }
        let response = String::from_utf8(request.forward(port)).unwrap();
        let page = &response[response.find("<ListBucketResult").unwrap()..];
        http_mock::response(200, &page.replace("STANDARD", "GLACIER"))
    });
    let _ = cluster.backup(SOURCE).ok();

    media.put("unknown", "unknown");
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "archive tier");
    assert_reports(cluster.backup(SOURCE), PARTIAL, "archive tier");
    apply(&cluster, "{skip_archived: true}");
    assert_reports(cluster.backup(SOURCE), 0, "1 object omitted");
    assert_eq!(names_in(&restore_files(&cluster, "restored")), ["old"]);
}

#[test]
fn a_store_in_the_source_is_omitted_and_a_damaged_object_is_named() {
    let (cluster, media) = setup(ObjectServer::s3());
    let pack = holdfast_store::ObjectName::pack(&holdfast_core::PackId([7; 32]));
    for name in [holdfast_store::MARKER, pack.as_str(), "upload.jpg"] {
        media.put(&format!("backups/{name}"), "content");
    }
    assert_reports(
        cluster.backup(SOURCE),
        0,
        "1 object omitted as part of a Holdfast store",
    );
    let restored = restore_files(&cluster, "restored").join("backups");
    assert_eq!(names_in(&restored), [holdfast_store::MARKER, "upload.jpg"]);

    media.put("damaged.jpg", "the service stops sending this");
    media.intercept(|request, port| {
        let mut response = request.forward(port);
        if request.target().ends_with("/damaged.jpg") {
            response.truncate(response.len() - 4);
        }
        response
    });
    let backup = cluster.backup(SOURCE).expect_code(PARTIAL);
    let report = backup.text() + &backup.stderr;
    assert!(
        report.contains("damaged.jpg") && report.contains("was interrupted"),
        "{report}"
    );
}
