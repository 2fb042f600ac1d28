//! Tests the stream tail on a single controller: durability, fencing, trimming, damage and deletion.

pub(crate) mod client;

use client::{Client, DOCUMENT, SOURCE, stored_frames, tail_files};
use holdfast_integration::{
    harness::{Archiving, Cluster, Options, archiving::AGENT, entries},
    powercut::{Model, PowerCut, Survival},
    seed, wait,
};
use holdfast_repo::tail::TailFile;
use std::{collections::BTreeSet, fs};
use tonic::Code;

/// Stops the agent, which then stores its stream tail in a journal page. It has only a few seconds for that, so on an
/// overloaded machine it may have to be started and stopped again.
pub(crate) fn stop_agent_after_sealing(fixture: &mut Archiving) {
    wait::until("the stopping agent to store its last page", || {
        let agent = fixture.cluster.agent_process(AGENT);
        assert!(agent.terminate().success());
        let is_failure = |line: &str| line.contains("cannot finish writing the stream");
        if agent.wait_for_line(0, wait::TIMEOUT, is_failure).is_none() {
            return Some(());
        }
        fixture.cluster.start_agent(AGENT, None);
        fixture.wait_streamed();
        None
    });
}

/// Cuts the power during synchronous appends. If FUSE is unavailable, the controller is only killed.
#[test]
fn acknowledged_frames_survive_a_power_cut() {
    let dir = tempfile::tempdir().unwrap();
    let mut power = PowerCut::mount(Model::new(), dir.path()).ok();
    println!("power cuts are simulated: {}", power.is_some());
    let store = dir.path().join("store");
    fs::create_dir(&store).unwrap();
    fs::File::open(dir.path()).unwrap().sync_all().unwrap();
    let mut cluster = Cluster::start_with(Options {
        store_dir: Some(store),
        ..Options::default()
    });
    let client = Client::with_source(&mut cluster);
    let mut next_frame = 0;
    for round in 0..seed::kill_rounds(3, 4, 30) as u64 {
        let mut writer = client.open(cluster.address(), true).unwrap();
        writer.send(next_frame..next_frame + 600);
        let mut acknowledged = 0;
        // Each round cuts the power at a different point among the 600 frames.
        while acknowledged <= round * 150 % 600 {
            acknowledged = writer.next_acknowledgement().unwrap();
        }
        let disk = power
            .as_ref()
            .map(|power| power.with(|model| model.after_power_cut(Survival::Nothing)));
        cluster.kill_controller();
        if let Some(disk) = disk {
            drop(power.take());
            power = Some(PowerCut::mount(disk, dir.path()).unwrap());
        }
        cluster.start_controller(None);
        cluster.wait_ready();
        let (found, problem) = client.try_read(cluster.address(), None).unwrap();
        assert!(
            found.len() as u64 >= next_frame + acknowledged,
            "{} of {next_frame} + {acknowledged}",
            found.len()
        );
        next_frame = found.len() as u64;
        assert_eq!((found, problem), ((0..next_frame).collect(), String::new()));
    }
}

#[test]
fn only_the_current_writer_appends_and_a_reset_keeps_the_old_tail() {
    let mut cluster = Cluster::start();
    let (client, other_agent) = (
        Client::with_source(&mut cluster),
        Client::of_agent(&mut cluster, "web1"),
    );
    let address = cluster.address();
    client.assert_has(address, 0..0);
    let mut first = client.open(address, false).unwrap();
    first.append(0..10).unwrap();
    let mut second = first.open_competing_writer();
    assert_eq!(
        first.append(100..101).unwrap_err().code(),
        Code::FailedPrecondition
    );
    second.append(10..20).unwrap();
    second.send_bytes(vec![7; 10]);
    assert_eq!(
        second.next_acknowledgement().unwrap_err().code(),
        Code::InvalidArgument
    );
    client.assert_has(address, 0..20);
    assert_eq!(
        other_agent.try_read(address, None).unwrap_err().code(),
        Code::NotFound
    );
    assert!(other_agent.open(address, false).is_err());

    // A secondary store receives only journal pages, so a policy that waits for one cannot allow synchronous appends.
    let copy = cluster.dir().join("copy");
    fs::create_dir(&copy).unwrap();
    let mut third = client.open(address, true).unwrap();
    cluster.apply(&format!(
        "kind: Store\nname: copy\nsite: standby\nlocation: {}\n---\nkind: Policy\nname: both\nafter: [standby]\n---\n\
         {DOCUMENT}policy: both\n",
        copy.display()
    ));
    let refusal = third.append(100..101).unwrap_err();
    assert!(
        refusal.message().contains("cannot be streamed synchronously"),
        "{refusal}"
    );
    cluster.apply(DOCUMENT);

    // A journal reset fences the writer and starts a new journal generation. The stream tail of generation 0 stays
    // readable.
    let mut fourth = client.open(address, false).unwrap();
    let _ = cluster.ctl(["journal", "reset", SOURCE, "--no-backup"]).ok();
    assert_eq!(
        fourth.append(100..101).unwrap_err().code(),
        Code::FailedPrecondition
    );
    client.append(address, 20..30);
    client.assert_has(address, 20..30);
    let (closed, _) = client.try_read(address, Some(0)).unwrap();
    assert_eq!(closed, (0..20).collect::<BTreeSet<_>>());
}

#[test]
fn a_damaged_tail_is_reported_and_a_deleted_source_leaves_none() {
    let mut cluster = Cluster::start();
    let client = Client::with_source(&mut cluster);
    let (address, store) = (&cluster.address().to_owned(), cluster.store_dir());
    let mut writer = client.open(address, false).unwrap();
    for number in 0..10 {
        writer.append(number..number + 1).unwrap();
    }
    cluster.kill_controller();
    let path = tail_files(&store).remove(0);
    let mut bytes = fs::read(&path).unwrap();
    let end = TailFile::decode(&bytes).unwrap().len as usize;
    bytes[end * 3 / 4] ^= 1;
    fs::write(&path, bytes).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    let (found, problem) = client.try_read(address, None).unwrap();
    let kept = found.len() as u64;
    assert!(
        (1..10).contains(&kept) && problem.contains("damaged"),
        "{found:?}: {problem}"
    );
    let status = cluster.ctl(["status"]).text();
    assert!(status.contains(&problem), "{status}");
    client.append(address, kept..20);
    client.assert_has(address, 0..20);

    fs::remove_file(&path).unwrap();
    let (found, problem) = client.try_read(address, None).unwrap();
    assert!(
        found.is_empty() && problem.contains("damaged"),
        "{found:?}: {problem}"
    );

    client.append(address, 0..5);
    assert_eq!(stored_frames(&store).len(), 5);
    let _ = cluster.ctl(["delete", "source", SOURCE]).ok();
    wait::until("the tail to be deleted", || {
        tail_files(&store).is_empty().then_some(())
    });
}

#[test]
fn a_finished_segment_and_a_range_entry_trim_the_tail() {
    let mut fixture = Archiving::start_streaming(Cluster::start(), "async", "");
    let (server, store) = (&fixture.server, fixture.cluster.store_dir());
    let has_bytes_before = |end: u64| {
        let file = TailFile::decode(&fs::read(tail_files(&store).remove(0)).unwrap()).unwrap();
        file.frames
            .iter()
            .any(|frame| !frame.range.is_empty() && frame.range.start < end)
    };
    // Writes until WAL is in the stream tail, and returns its end position. A write that happens to finish a segment
    // leaves none there.
    let write = || {
        wait::until("WAL in the tail", || {
            server.execute("CREATE TABLE t (); DROP TABLE t");
            fixture.wait_streamed();
            let end = server.number("SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint") as u64;
            has_bytes_before(end).then_some(end)
        })
    };
    let end = write();
    server.execute("SELECT pg_switch_wal()");
    wait::until("the segment to trim the tail", || {
        (!has_bytes_before(end)).then_some(())
    });

    // The stream keeps a session open, which must not hide unknown packs from `verify`.
    let mut packs = entries(&store.join("packs"))
        .into_iter()
        .flat_map(|dir| entries(&dir));
    let pack = packs.next().unwrap();
    let mut name = pack.file_name().unwrap().to_str().unwrap().to_owned();
    name.replace_range(8..16, "01234567");
    fs::copy(&pack, pack.with_file_name(&name)).unwrap();
    let found = fixture.cluster.ctl(["verify", "-o", "json"]).text();
    assert!(
        found.contains(&name) && found.contains("not in the catalog"),
        "{found}"
    );

    write();
    stop_agent_after_sealing(&mut fixture);
    wait::until("the last page to trim the tail", || {
        (!has_bytes_before(u64::MAX)).then_some(())
    });
}
