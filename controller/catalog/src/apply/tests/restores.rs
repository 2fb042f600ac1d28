//! Tests of the size limits of restore jobs.

use super::*;
use crate::model::RestoreSpec;

#[test]
fn paths_are_bounded_in_number_and_length() {
    let mut world = World::new();
    let snapshot = world.commit(1);
    let restore = |target_len: usize, path_count: usize, path_len: usize| {
        let spec = RestoreSpec {
            snapshot,
            target: "/".repeat(target_len),
            paths: vec!["p".repeat(path_len); path_count],
            in_place: false,
            numeric_owner: false,
            options: None,
        };
        Command::CreateJob {
            job: JobId([2; 16]),
            work: JobWork::Restore(spec),
            source: source(),
            agent: name("web1"),
            label: None,
        }
    };
    for oversized in [restore(1, 1001, 1), restore(1, 2, 4097), restore(4097, 0, 0)] {
        world.refused(ErrorKind::TooLarge, oversized);
    }
    world.ok(restore(4096, 1000, 4096));
}
