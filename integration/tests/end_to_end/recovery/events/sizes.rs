//! The sizes of tables, by which a search judges deletions.

use super::Listing;
use holdfast_integration::harness::{Archiving, archiving::SOURCE};

#[test]
fn the_size_of_a_table_that_was_indexed_before_its_first_commit_is_known() {
    let world = Archiving::start("fsync = off\nautovacuum = off");
    let _ = world.cluster.backup(SOURCE).ok();
    world.server.execute(
        "CREATE TABLE t (n int) PARTITION BY RANGE (n); CREATE TABLE part PARTITION OF t DEFAULT;
         INSERT INTO t SELECT generate_series(1, 400); CREATE INDEX ON t (n)",
    );
    world.server.execute("ANALYZE t");
    world.server.execute("DELETE FROM t WHERE n > 100");
    world.archive_all();
    assert_eq!(
        Listing::of(&world.cluster, SOURCE, &[]).summary(),
        ["mass-delete postgres.public.t"]
    );
}
