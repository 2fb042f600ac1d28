//! A WAL stream continues without a hole after the controller's store was full.

use crate::full_disk::SmallDisk;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options,
        archiving::{AGENT, SOURCE},
    },
    wait,
};
use std::{fs, io};

/// Writes more segments than can wait in the stream.
const FILL: &str = "INSERT INTO t SELECT md5(i::text) FROM generate_series(1, 100000) i";

#[test]
fn an_asynchronous_stream_outlasts_a_full_store() {
    stream_into_full_store("async");
}

#[test]
fn a_synchronous_stream_outlasts_a_full_store() {
    stream_into_full_store("sync");
}

fn stream_into_full_store(mode: &str) {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let _disk = SmallDisk::new(&store, 96);
    let cluster = Cluster::start_with(Options {
        store_dir: Some(store.clone()),
        reserve: Some("4MiB".into()),
        ..Options::default()
    });
    let fixture = Archiving::start_streaming(cluster, mode, "fsync = off\nwal_keep_size = 1MB");
    let server = &fixture.server;
    server.execute("CREATE TABLE t (word text)");
    let _ = fixture.cluster.backup(SOURCE).ok();

    let filler = store.join("filler");
    io::copy(&mut io::repeat(1), &mut fs::File::create(&filler).unwrap()).unwrap_err();
    server.execute(FILL);
    // Either a page or the stream tail is the first to fail.
    wait::until("a write to fail", || {
        let log = fixture.cluster.agent_process(AGENT).lines();
        let is_failure = |line: &String| line.contains("the store is full") || line.contains("No space left");
        log.iter().any(is_failure).then_some(())
    });
    // Only the slot retains the WAL that is not stored.
    server.execute("CHECKPOINT");
    fs::remove_file(filler).unwrap();
    server.execute(FILL);
    fixture.wait_streamed();

    let (copy, _) = fixture.restore_and_start("copy", &["restore", SOURCE]);
    assert_eq!(copy.number("SELECT count(*) FROM t"), 200_000);
    assert_eq!(fixture.cluster.snapshots(SOURCE).len(), 1);
}
