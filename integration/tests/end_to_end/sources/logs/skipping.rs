//! Tests that `logs --file` fetches only the journal pages that concern the selected logs.

use super::{AGENT, append, apply, logs, wait_for};
use crate::streams::tail::client::tail_files;
use holdfast_integration::{
    harness::{Cluster, DelayProxy, Options, exit_code::PARTIAL, free_port},
    seed::Rng,
    wait,
};
use holdfast_repo::tail::TailFile;
use std::{fs, path::Path, time::Duration};

/// The number of random bytes in the large log.
const RANDOM_LEN: u64 = 1 << 20;

/// Waits until `logs` prints `text`, and until all records are in pages. Later records are then stored in another page.
fn wait_for_page(cluster: &Cluster, text: &str) {
    wait_for(cluster, "", text);
    let has_only_heartbeats = |path: &Path| {
        let tail = fs::read(path)
            .ok()
            .and_then(|bytes| TailFile::decode(&bytes).ok());
        tail.is_some_and(|tail| tail.frames.iter().all(|frame| frame.range.is_empty()))
    };
    wait::until("all records in pages", || {
        let tails = tail_files(&cluster.store_dir());
        tails.iter().all(|path| has_only_heartbeats(path)).then_some(())
    });
}

#[test]
fn reading_one_log_fetches_only_its_pages_and_reports_its_gaps_and_pauses() {
    let port = free_port();
    let proxy = DelayProxy::to(port, Duration::ZERO);
    let options = Options {
        env: [("HOLDFAST_TEST_PAGE_INTERVAL_MS".into(), "300".into())].into(),
        ..Options::default()
    };
    let mut cluster = Cluster::start_behind(proxy.port, port, options);
    cluster.add_agent_with(AGENT, Some("log"), "");
    let dir = cluster.dir().join("log");
    append(&dir.join("cron.log"), b"first job\n");
    append(&dir.join("deleted.log"), b"stored line\n");
    apply(&cluster, &format!("files: ['{}/*.log']", dir.display()));
    wait_for_page(&cluster, "stored line");

    let mut rng = Rng::new(1);
    let mut large: Vec<u8> = (0..RANDOM_LEN / 8)
        .flat_map(|_| format!("{:016x}\n", rng.bits()).into_bytes())
        .collect();
    large.extend_from_slice(b"last request\n");
    append(&dir.join("app.log"), &large);
    wait_for_page(&cluster, "last request");

    // The next page has a pause and a gap, and no lines.
    cluster.kill_agent(AGENT);
    append(&dir.join("deleted.log"), b"lost line\n");
    fs::remove_file(dir.join("deleted.log")).unwrap();
    let during_outage = jiff::Timestamp::try_from(holdfast_core::now() + Duration::from_millis(1)).unwrap();
    cluster.start_agent(AGENT, None);
    wait_for_page(&cluster, "gap: ");
    append(&dir.join("cron.log"), b"second job\n");
    wait_for_page(&cluster, "second job");
    cluster.kill_agent(AGENT);

    let _ = proxy.take_bytes();
    assert!(logs(&cluster, "--file app.log").ok().stdout == large);
    let bytes = proxy.take_bytes();
    assert!(bytes > RANDOM_LEN, "{bytes} bytes for the large log");
    let small = logs(&cluster, "--file cron.log").ok();
    assert_eq!(small.text(), "first job\nsecond job\n");
    let bytes = proxy.take_bytes();
    assert!(bytes < RANDOM_LEN / 4, "{bytes} bytes for the small log");

    let deleted = logs(&cluster, "--file deleted.log").expect_code(PARTIAL);
    assert_eq!(deleted.text(), "stored line\n");
    let after = logs(&cluster, &format!("--file cron.log --since {during_outage}")).ok();
    assert_eq!(after.text(), "second job\n");
    assert!(after.stderr.contains("was not reading"), "{after:?}");
}
