//! Kills the agent, the leader and the database host while a finished segment is being archived.

use super::{
    CLIENTS, COMMITS_MAX, assert_contains_commits, create_tables, logged_commits, pgbench, remove,
    restart_synchronous, start_copy, wait_synchronous,
};
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Members, Output,
        archiving::{AGENT, SOURCE},
    },
    seed::{self, Rng},
    wait,
};
use holdfast_postgres::{Segment, SegmentSize};
use std::{collections::BTreeSet, thread, time::Duration};

/// Archiving a segment takes about this long, so that kills land in each of its steps.
const DELAY_MAX_MS: u64 = 60;

#[test]
fn kills_around_segment_ends_lose_no_commit_and_leave_no_hole() {
    kill_around_segment_ends("sync");
}

#[test]
fn kills_of_an_asynchronous_stream_lose_nothing_that_was_stored_and_leave_no_hole() {
    kill_around_segment_ends("async");
}

fn kill_around_segment_ends(mode: &str) {
    let mut rng = Rng::new(seed::of_run("segment_ends"));
    let mut cluster = Cluster::start();
    let mut members = Members::three(&mut cluster);
    let mut world = Archiving::start_streaming(cluster, mode, "wal_keep_size = 512MB");
    create_tables(&world.server);
    let is_synchronous = mode == "sync";
    if is_synchronous {
        restart_synchronous(&mut world.server);
        wait_synchronous(&world.server);
    }
    wait::until("a backup", || {
        (world.cluster.backup(SOURCE).code == 0).then_some(())
    });

    let (rounds, mut acknowledged) = (seed::count(1, 17) as u64, BTreeSet::new());
    for round in 0..rounds {
        let leader = world.cluster.wait_in_sync();
        let (logs, first_id) = (
            world.path(&format!("pgbench{round}")),
            round * CLIENTS * COMMITS_MAX,
        );
        let load = pgbench(&world.server, &logs, first_id, &mut rng);
        let load = thread::spawn(move || Output::of(load));

        wait_for_segment_end(&world.cluster, &mut rng);
        world.cluster.kill_agent(AGENT);
        world.cluster.start_agent(AGENT, None);

        wait_for_segment_end(&world.cluster, &mut rng);
        members.process(&leader).kill();
        members.start(&world.cluster, &leader);
        let _ = world.cluster.wait_in_sync();

        // An asynchronous stream vouches only for the commits before the position that it reports.
        let stored = (!is_synchronous).then(|| {
            let ids = world.server.query("SELECT id FROM commits");
            world.wait_streamed();
            Vec::from_iter(ids.lines().map(|id| id.parse::<u64>().unwrap()))
        });
        wait_for_segment_end(&world.cluster, &mut rng);
        world.cluster.kill_agent(AGENT);
        world.server.kill();
        let _ = load.join().unwrap();
        let committed = stored.unwrap_or_else(|| logged_commits(&logs, first_id));
        assert!(!committed.is_empty(), "round {round} acknowledged nothing");
        acknowledged.extend(committed);
        let copy = start_copy(&world.cluster, world.base.path(), "copy", &["restore", SOURCE]);
        assert_contains_commits(&copy, &acknowledged, round);
        drop(copy);
        remove(&world.path("copy"));

        world.server.start();
        world.cluster.start_agent(AGENT, None);
        match is_synchronous {
            true => wait_synchronous(&world.server),
            false => world.wait_streamed(),
        }
    }
    let segments = count_contiguous_segments(&world);
    println!(
        "{} kills: {} acknowledged commits restored, {segments} contiguous segments",
        3 * rounds,
        acknowledged.len()
    );
}

fn wait_for_segment_end(cluster: &Cluster, rng: &mut Rng) {
    let agent = cluster.agent_process(AGENT);
    agent.wait_for_phase(agent.mark(), "stream-archive");
    wait::pause_for(Duration::from_millis(rng.below(DELAY_MAX_MS)));
}

/// Finishes the current segment, and asserts that every segment up to it is a file of the journal.
fn count_contiguous_segments(world: &Archiving) -> usize {
    let last = world.server.query("SELECT pg_walfile_name(pg_switch_wal())");
    let names = wait::until("the last segment", || {
        Some(world.archived_names()).filter(|names| names.contains(&last))
    });
    let segments = names
        .iter()
        .filter_map(|name| Segment::parse(name, SegmentSize::MIN).ok());
    let numbers = Vec::from_iter(segments.map(Segment::number));
    assert!(
        numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]),
        "{numbers:?}"
    );
    numbers.len()
}
