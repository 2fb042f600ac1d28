//! Tests that `verify` and offline log reads check both the journal pages of a stream and its stream tail.

use super::{AGENT, SOURCE, append, apply, logs, wait_for};
use crate::streams::tail::client::tail_files;
use holdfast_core::StreamId;
use holdfast_integration::{
    harness::{
        Cluster, Options,
        exit_code::{FINDINGS, PARTIAL},
    },
    wait,
};
use holdfast_repo::{
    VaultKeys,
    stream::{Batch, FrameCodec},
    tail::{TailFile, encode_tail_frame},
};
use std::{fs, sync::Arc};

/// Appends a frame that has valid checksums but is encrypted with another key.
fn append_foreign_frame(bytes: &mut Vec<u8>) {
    let file = TailFile::decode(bytes).unwrap();
    let keys = Arc::new(VaultKeys::generate(file.id.vault).unwrap());
    // The position is far beyond the real frames, so that the new frame follows them.
    let mut batch = Batch::new(StreamId(1 << 43), 0);
    batch.push(1 << 43, b"foreign").unwrap();
    let mut codec = FrameCodec::new(keys, &file.id.source, file.id.generation).unwrap();
    let frame = codec.seal(&batch).unwrap();
    bytes.truncate(file.len as usize);
    encode_tail_frame(bytes, &frame.range, &frame.sealed, file.len);
}

#[test]
fn verify_reports_a_foreign_frame_and_a_corrupt_tail() {
    let mut cluster = Cluster::start_with(Options {
        env: [("HOLDFAST_TEST_PAGE_INTERVAL_MS".into(), "300".into())].into(),
        ..Options::default()
    });
    cluster.add_agent_with(AGENT, Some("log"), "");
    let path = cluster.dir().join("log/app.log");
    append(&path, b"first\n");
    apply(&cluster, &format!("files: ['{}']", path.display()));
    wait_for(&cluster, "", "first");
    wait::until("a page with the line", || {
        let report = cluster.ctl(["verify", SOURCE, "--read-data", "-o", "json"]).ok();
        let report: serde_json::Value = serde_json::from_str(&report.text()).unwrap();
        // The line's record contains the file's path, so the line is in a page once the chunks are longer than that
        // path.
        (report["chunk_bytes"].as_u64().unwrap() > path.as_os_str().len() as u64).then_some(())
    });
    cluster.kill_agent(AGENT);
    let _ = cluster.ctl(["verify", "--read-data"]).ok();

    let from_store = format!(
        "--from {} --kit {}",
        cluster.store_dir().display(),
        cluster.kit().display()
    );
    // Damages the stream tail. An offline read must then be partial (exit code 3), and `verify` must report it (4).
    let mut check = |damage: fn(&mut Vec<u8>), expected: &str| {
        cluster.kill_controller();
        let tail = tail_files(&cluster.store_dir()).remove(0);
        let mut bytes = fs::read(&tail).unwrap();
        damage(&mut bytes);
        fs::write(&tail, bytes).unwrap();
        let read = logs(&cluster, &from_store);
        assert!(read.code == PARTIAL && read.stderr.contains(expected), "{read:?}");
        cluster.start_controller(None);
        cluster.wait_ready();
        let verified = cluster.ctl(["verify", SOURCE]).expect_code(FINDINGS);
        assert!(verified.stderr.contains(expected), "{verified:?}");
    };
    check(append_foreign_frame, "cannot be decrypted");
    check(|bytes| bytes[100] ^= 1, "is damaged");
}
