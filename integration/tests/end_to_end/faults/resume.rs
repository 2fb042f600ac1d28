//! Tests that a resumed backup reuses the data that the interrupted attempt stored, and uploads little of it again.

use holdfast_core::limits::{CHUNK_MAX, PACK_TARGET, UPLOADS_IN_FLIGHT};
use holdfast_integration::{
    harness::{Cluster, Options, Trap},
    seed::{self, Rng},
    tree, wait,
};
use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
};

const AGENT: &str = "web1";
const SOURCE: &str = "web1/data";
const WORKERS: usize = 2;
/// Approximate number of packs that an uninterrupted backup uploads.
const PACKS: usize = 10;

/// Creates incompressible files of several sizes, so that the bytes uploaded equal the bytes read.
fn make_files(root: &Path, seed: u64) {
    fs::create_dir_all(root.join("small")).unwrap();
    let mut rng = Rng::new(seed);
    let mut write = |name: PathBuf, len: usize| {
        let mut file = fs::File::create(root.join(name)).unwrap();
        let mut bytes = vec![0; 1 << 20];
        for at in (0..len).step_by(bytes.len()) {
            rng.fill(&mut bytes);
            file.write_all(&bytes[..bytes.len().min(len - at)]).unwrap();
        }
    };
    write("large".into(), (PACKS - 4) * PACK_TARGET);
    (0..4).for_each(|n| write(format!("medium-{n}").into(), PACK_TARGET / 2));
    (0..2000).for_each(|n| write(format!("small/{n}").into(), PACK_TARGET / 1000));
}

fn start(root: &Path) -> Cluster {
    let mut cluster = Cluster::start_with(Options {
        pipeline: vec![("workers".into(), WORKERS as i64)],
        ..Options::default()
    });
    cluster.add_agent(AGENT, &[root]);
    cluster.apply_source(SOURCE, root);
    cluster
}

/// Waits for a job to succeed. Returns the number of bytes that its last attempt reports as uploaded.
fn bytes_uploaded(cluster: &Cluster, job: &str) -> u64 {
    let ended = cluster.wait_for_job(job, "succeeded", |job| job["state"] == "succeeded");
    ended["stats"]["bytes_stored"].as_u64().unwrap()
}

#[test]
fn killed_backup_resumes_without_resending_stored_data() {
    let seed = seed::of_run("resume_resends_little");
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("source");
    make_files(&root, seed);

    let uninterrupted = {
        let cluster = start(&root);
        let job = cluster.start_backup(SOURCE);
        bytes_uploaded(&cluster, &job)
    };
    assert!(
        uninterrupted > ((PACKS - 2) * PACK_TARGET) as u64,
        "{uninterrupted}"
    );

    let mut cluster = start(&root);
    // Kill the agent when it begins to upload a pack in the middle of the backup.
    let nth = PACKS / 2 + Rng::new(seed).index(3);
    cluster.agent_process(AGENT).arm(Trap {
        nth,
        ..Trap::at("upload")
    });
    let job = cluster.start_backup(SOURCE);
    wait::until("the agent to be killed", || cluster.agent_process(AGENT).exited());
    assert!(cluster.agent_process(AGENT).trap_triggered());
    let kept = cluster.pack_bytes();
    cluster.start_agent(AGENT, None);
    let second_attempt = bytes_uploaded(&cluster, &job);
    assert_eq!(cluster.job(&job)["attempt"], 2);

    let pack_len_max = (PACK_TARGET + CHUNK_MAX) as u64;
    // The first attempt sent the stored packs, plus at most the packs in flight.
    let first_attempt_max = kept + UPLOADS_IN_FLIGHT as u64 * pack_len_max;
    let resent = (first_attempt_max + second_attempt).saturating_sub(uninterrupted);
    println!(
        "uninterrupted {uninterrupted}, kept of the first attempt {kept}, second attempt {second_attempt}: sent again at most {resent}"
    );
    assert!(kept > 0, "the kill came before anything was stored");
    assert!(
        resent <= 2 * WORKERS as u64 * pack_len_max,
        "{resent} bytes were sent again, more than two packs for each of {WORKERS} workers"
    );
    // Data stored before the kill was not stored twice.
    assert!(
        second_attempt < uninterrupted - kept / 2,
        "{second_attempt} of {uninterrupted}, {kept} kept"
    );
    cluster.assert_restores(SOURCE, &root, &tree::read(&root));
    // An upload that was in flight when the agent died is deleted with its session.
    wait::until("the half-sent pack to be removed", || {
        cluster.uploads_in_progress().is_empty().then_some(())
    });
}
