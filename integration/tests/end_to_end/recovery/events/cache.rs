//! A repeated search continues where the last one stopped, and finds the same as a search without a cache.

use super::Listing;
use holdfast_integration::harness::{Archiving, Cluster, Output, archiving::SOURCE, entries};
use std::fs;

/// Searches with the cache in this directory. Also returns the number of segments that were read.
fn search(world: &Archiving, cache: &str, options: &[&str]) -> (Listing, usize) {
    let mut command = world.cluster.command(&world.cluster.binaries().ctl());
    command.args(["events", SOURCE, "-o", "json"]).args(options);
    command.env("XDG_CACHE_HOME", world.cluster.dir().join(cache));
    command.env("HOLDFAST_LOG", "holdfast_driver_postgres::events=debug");
    let output = Output::of(command).ok();
    (
        Listing(output.json()),
        output.stderr.matches("scanning WAL").count(),
    )
}

fn assert_agrees_with_a_full_scan(world: &Archiving, options: &[&str]) -> Listing {
    let _ = fs::remove_dir_all(world.cluster.dir().join("empty"));
    let [(cached, _), (full, _)] = ["cache", "empty"].map(|cache| search(world, cache, options));
    for key in ["items", "incidents", "not_scanned"] {
        assert!(full.0[key].is_array(), "{key}");
        assert_eq!(cached.0[key], full.0[key], "{key} with {options:?}");
    }
    cached
}

#[test]
fn a_repeated_search_reads_only_new_wal() {
    let settings = "fsync = off\nautovacuum = off\nmax_prepared_transactions = 1";
    let world = Archiving::start_streaming(Cluster::start(), "async", settings);
    let run = |statements: &str| {
        world.server.execute(statements);
        world.wait_streamed();
    };
    run(
        "CREATE TABLE customers AS SELECT generate_series(1, 60000) id; CREATE TABLE notes AS SELECT 1 id; ANALYZE",
    );
    let _ = world.cluster.backup(SOURCE).ok();
    run("DROP TABLE notes");
    // The saved scan has an open transaction, and a name that the backup lacks.
    run("ALTER TABLE customers RENAME TO clients");
    run("BEGIN; DELETE FROM clients WHERE id > 100; PREPARE TRANSACTION 'open'");
    let (first, all_segments) = search(&world, "cache", &[]);
    assert_eq!(first.summary(), ["drop-table postgres.public.notes"]);
    assert!(all_segments > 3, "{all_segments}");
    assert_eq!(
        search(&world, "cache", &[]).1,
        1,
        "only the unfinished segment is read again"
    );

    run("COMMIT PREPARED 'open'");
    let second = assert_agrees_with_a_full_scan(&world, &[]);
    assert_eq!(second.summary()[1], "mass-delete postgres.public.clients");
    assert_eq!(second.items()[1]["count"], 59_900);
    run("SELECT pg_switch_wal(); INSERT INTO clients VALUES (1)");
    for options in [
        &[][..],
        &["--threshold", "100000"],
        &["--all"],
        &["--table", "notes"],
        &[],
    ] {
        assert_agrees_with_a_full_scan(&world, options);
    }

    // A period after a newer backup is scanned from that backup, and not from the saved position.
    run("CREATE TABLE filler AS SELECT generate_series(1, 60000) id");
    let _ = world.cluster.backup(SOURCE).ok();
    let since = world.server.query("SELECT to_json(now()) #>> '{}'");
    run("INSERT INTO clients VALUES (2)");
    let [cached, full] = ["cache", "other"].map(|cache| search(&world, cache, &["--since", &since]).1);
    assert_eq!(cached, full);

    for path in entries(&world.cluster.dir().join("cache/holdfast/events")) {
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, &bytes[1..]).unwrap();
    }
    assert_agrees_with_a_full_scan(&world, &[]);
    fs::write(world.cluster.dir().join("file"), "").unwrap();
    assert_eq!(
        search(&world, "file", &[]).0.summary(),
        second.summary(),
        "a cache that cannot be written is ignored"
    );
}
