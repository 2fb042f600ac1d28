//! Services that change the encoding of a download, report a failure late, or reject conditions.

use super::{PREFIX, SOURCE, is_listing, setup};
use crate::sources::{commands::random_bytes, redis::assert_reports};
use holdfast_integration::harness::{
    ObjectServer,
    exit_code::PARTIAL,
    http_mock::{Request, response, with_header},
};
use holdfast_store::objects::{ObjectBucket, ObjectMetadata, PART_LEN, RANGE_LEN, Written};
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Decompresses the objects named `*.gz` unless the request accepts gzip, and compresses the others if it does. Both
/// are only imitated. `stuck.gz` is always decompressed, and `same.gz` keeps its length.
fn transcode(request: &Request, port: u16) -> Vec<u8> {
    let (target, accepts_gzip) = (request.target(), request.header("accept-encoding").is_some());
    assert!(
        !request
            .header("authorization")
            .unwrap()
            .contains("accept-encoding")
    );
    let is_changed = target.ends_with(".gz") != accepts_gzip || target.ends_with("stuck.gz");
    if is_listing(request) || !is_changed {
        return request.forward(port);
    }
    let body = if target.ends_with("same.gz") {
        "SAME"
    } else {
        "other bytes"
    };
    with_header(response(200, body), "etag: W/\"1\"")
}

#[test]
fn encoded_objects_keep_their_stored_bytes() {
    let (cluster, media) = setup(ObjectServer::s3());
    let mut gzip = ObjectMetadata::default();
    gzip.headers.insert("content-encoding".into(), "gzip".into());
    media.put("plain", "plain");
    media.put_in(PREFIX, "small.gz", "small", &gzip);
    media.put_in(PREFIX, "same.gz", "same", &gzip);
    media.put_in(PREFIX, "large.gz", random_bytes(1, RANGE_LEN + 10), &gzip);
    media.intercept(transcode);
    let _ = cluster.backup(SOURCE).ok();
    let _ = media.restore_into(&cluster, "copy", &[]).ok();
    assert_eq!(media.contents("copy"), media.contents(PREFIX));

    let downloads = media.count_downloads();
    let _ = cluster.backup(SOURCE).ok();
    assert_eq!(downloads.load(Ordering::SeqCst), 0);

    media.put_in(PREFIX, "stuck.gz", "stuck", &gzip);
    media.intercept(transcode);
    assert_reports(cluster.backup(SOURCE), PARTIAL, "listed 5 bytes, but returned 11");

    // A restore into such a service compares the stored object.
    let head = async {
        let bucket = ObjectBucket::new(&media.server.location(PREFIX), &media.credentials).await;
        bucket.unwrap().head("small.gz").await
    };
    assert_eq!(media.runtime.block_on(head).unwrap().unwrap().size, 5);
}

#[test]
fn a_late_error_is_retried_and_a_rejected_condition_is_not_sent_again() {
    let (_cluster, media) = setup(ObjectServer::s3());
    let (conditions, completions) = (Arc::new(AtomicUsize::new(0)), AtomicUsize::new(0));
    let counter = Arc::clone(&conditions);
    media.intercept(move |request, port| {
        if request.header("if-none-match").is_some() {
            counter.fetch_add(1, Ordering::SeqCst);
            return response(501, "<Error><Code>NotImplemented</Code></Error>");
        }
        let is_completion = request.method() == "POST" && request.target().contains("uploadId");
        if is_completion && completions.fetch_add(1, Ordering::SeqCst) == 0 {
            return response(200, "<Error><Code>InternalError</Code></Error>");
        }
        request.forward(port)
    });
    media.runtime.block_on(async {
        let (location, metadata) = (media.server.location(PREFIX), ObjectMetadata::default());
        let bucket = ObjectBucket::new(&location, &media.credentials).await.unwrap();
        for (key, expected) in [
            ("a", Written::Stored),
            ("b", Written::Stored),
            ("a", Written::Exists),
        ] {
            let written = bucket.put(key, &metadata, "data".into(), false).await;
            assert_eq!(written.unwrap(), expected);
        }
        let mut upload = bucket
            .begin_upload("c", &metadata, PART_LEN as u64)
            .await
            .unwrap();
        upload.put_part("data".into()).await.unwrap();
        assert_eq!(upload.complete(false).await.unwrap(), Written::Stored);
    });
    assert_eq!(conditions.load(Ordering::SeqCst), 1);
}
