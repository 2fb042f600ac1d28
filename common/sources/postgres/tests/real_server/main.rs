//! Compares this crate's results with a real server and its tools: PostgreSQL 15 as packaged by Debian.
//!
//! Each test creates its own PostgreSQL cluster in a temporary directory. If the tests run as root, the servers run as
//! the user `postgres`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod data_dir;
mod recovery;
mod server;

use data_dir::{all_entries, check_pages, control_file, included_entries};
use holdfast_integration::harness::{Server, stdout_of};
use holdfast_postgres::{BackupLabel, BackupMethod, Lsn, PAGE_LEN, Place, Segment, TablespaceMap, Treatment};
use server::{Session, init_server, subdirectory};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// A directory name that must be escaped in `tablespace_map`.
const ODD_NAME: &str = "fast \\disk\nof two lines";

/// Creates relations of all kinds in the default tablespace and two others, one of which is inside the data directory.
/// Returns the location of the external one.
fn create_relations(session: &mut Session, directory: &Path) -> PathBuf {
    let location = subdirectory(directory, ODD_NAME);
    session.run(&format!(
        "CREATE TABLESPACE outside LOCATION '{}'",
        location.display()
    ));
    session.run("SET allow_in_place_tablespaces = on");
    session.run("CREATE TABLESPACE inside LOCATION ''");
    for (number, tablespace) in ["pg_default", "outside", "inside"].into_iter().enumerate() {
        session.run(&format!(
            "CREATE TABLE kept_{number} (id int PRIMARY KEY USING INDEX TABLESPACE {tablespace}, text text) TABLESPACE {tablespace};
             CREATE UNLOGGED TABLE reset_{number} (id int PRIMARY KEY USING INDEX TABLESPACE {tablespace}, text text) TABLESPACE {tablespace};
             INSERT INTO kept_{number} SELECT n, repeat('x', 100) FROM generate_series(1, 5000) n;
             INSERT INTO reset_{number} SELECT n, repeat('x', 100) FROM generate_series(1, 5000) n;"
        ));
        session.run(&format!("VACUUM kept_{number}, reset_{number}"));
    }
    session.run("CREATE SEQUENCE numbers; CREATE INDEX ON kept_0 USING gin (string_to_array(text, ' '));");
    session.run("CREATE INDEX ON kept_0 USING brin (id); CREATE INDEX ON kept_0 USING hash (id);");
    session.run("CHECKPOINT");
    location
}

#[test]
fn control_file_matches_pg_controldata() {
    let directory = Server::base();
    let mut server = init_server(
        directory.path(),
        "wal_log_hints = on\nmax_locks_per_transaction = 77\n",
    );
    for is_running in [false, true] {
        if is_running {
            server.start();
            Session::open(&server)
                .run("CREATE TABLE t (id int); CHECKPOINT; SELECT pg_switch_wal(); CHECKPOINT;");
        }
        let control = control_file(server.data());
        let output = stdout_of(Server::tool("pg_controldata").arg(server.data()).env("TZ", "UTC"));
        let output: BTreeMap<&str, &str> = output
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(key, value)| (key, value.trim()))
            .collect();
        let time = |unix_secs| {
            let time = jiff::Timestamp::from_second(unix_secs).unwrap();
            time.strftime("%a %b %e %H:%M:%S %Y").to_string()
        };
        let on_off = |flag| if flag { "on" } else { "off" }.to_owned();
        let size = control.wal_segment_size;
        let redo_file = size.segment_at(control.checkpoint.timeline, control.checkpoint.redo);
        for (key, decoded) in [
            (
                "pg_control version number",
                control.version.control_version().to_string(),
            ),
            (
                "Catalog version number",
                control.version.catalog_version().to_string(),
            ),
            ("Database system identifier", control.system_id.to_string()),
            ("Database cluster state", control.state.to_string()),
            ("pg_control last modified", time(control.written_unix_secs)),
            ("Latest checkpoint location", control.checkpoint.lsn.to_string()),
            (
                "Latest checkpoint's REDO location",
                control.checkpoint.redo.to_string(),
            ),
            ("Latest checkpoint's REDO WAL file", redo_file.to_string()),
            (
                "Latest checkpoint's TimeLineID",
                control.checkpoint.timeline.to_string(),
            ),
            (
                "Latest checkpoint's PrevTimeLineID",
                control.checkpoint.previous_timeline.to_string(),
            ),
            (
                "Latest checkpoint's full_page_writes",
                on_off(control.checkpoint.full_page_writes),
            ),
            (
                "Latest checkpoint's NextXID",
                format!(
                    "{}:{}",
                    control.checkpoint.next_xid >> 32,
                    control.checkpoint.next_xid as u32
                ),
            ),
            ("Time of latest checkpoint", time(control.checkpoint.unix_secs)),
            (
                "Fake LSN counter for unlogged rels",
                control.unlogged_lsn.to_string(),
            ),
            (
                "Minimum recovery ending location",
                control.recovery.min_lsn.to_string(),
            ),
            ("Backup start location", control.recovery.backup_start.to_string()),
            ("Backup end location", control.recovery.backup_end.to_string()),
            (
                "End-of-backup record required",
                if control.recovery.backup_end_required {
                    "yes"
                } else {
                    "no"
                }
                .to_owned(),
            ),
            (
                "wal_level setting",
                format!("{:?}", control.wal_level).to_lowercase(),
            ),
            ("wal_log_hints setting", on_off(control.wal_log_hints)),
            (
                "max_connections setting",
                control.limits.max_connections.to_string(),
            ),
            (
                "max_worker_processes setting",
                control.limits.max_worker_processes.to_string(),
            ),
            (
                "max_wal_senders setting",
                control.limits.max_wal_senders.to_string(),
            ),
            (
                "max_prepared_xacts setting",
                control.limits.max_prepared_transactions.to_string(),
            ),
            (
                "max_locks_per_xact setting",
                control.limits.max_locks_per_transaction.to_string(),
            ),
            (
                "track_commit_timestamp setting",
                on_off(control.track_commit_timestamp),
            ),
            ("Database block size", control.block_len.to_string()),
            (
                "Blocks per segment of large relation",
                control.blocks_per_file.to_string(),
            ),
            ("WAL block size", control.wal_block_len.to_string()),
            ("Bytes per WAL segment", size.bytes().to_string()),
            (
                "Data page checksum version",
                u8::from(control.data_checksums).to_string(),
            ),
        ] {
            assert_eq!(output.get(key), Some(&decoded.as_str()), "{key}");
        }
        if is_running {
            assert_eq!(
                (control.limits.max_locks_per_transaction, control.wal_log_hints),
                (77, true)
            );
        }
    }
}

#[test]
fn valid_pages_pass_and_flipped_bytes_are_located() {
    let directory = Server::base();
    let mut server = init_server(directory.path(), "");
    server.start();
    let mut session = Session::open(&server);
    let location = create_relations(&mut session, directory.path());
    let table = session.value("SELECT pg_relation_filepath('kept_0')");
    let outside = session.value("SELECT pg_relation_filepath('kept_1')");
    drop(session);
    server.stop();

    let found = check_pages(server.data());
    assert_eq!(found.bad, []);
    let report = stdout_of(
        Server::tool("pg_checksums")
            .args(["--check", "-D"])
            .arg(server.data()),
    );
    let counted = |key: &str| -> u64 {
        let line = report.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim().parse().unwrap()
    };
    assert_eq!(
        (found.files, found.pages),
        (counted("Files scanned:"), counted("Blocks scanned:")),
        "{report}"
    );

    let mut expected = Vec::new();
    for (path, block, at) in [
        (&table, 3_u32, 8191),
        (&table, 7, 100),
        (&outside, 0, 9),
        (&outside, 2, 20),
    ] {
        let file = server.data().join(path);
        let mut bytes = fs::read(&file).unwrap();
        bytes[block as usize * PAGE_LEN + at] ^= 0x10;
        fs::write(&file, bytes).unwrap();
        expected.push((PathBuf::from(path), block));
    }
    assert!(
        server
            .data()
            .join(&outside)
            .canonicalize()
            .unwrap()
            .starts_with(location)
    );
    assert_eq!(check_pages(server.data()).bad, expected);
    // `pg_checksums` finds the same number of bad pages.
    let output = Server::tool("pg_checksums")
        .args(["--check", "-D"])
        .arg(server.data())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        !output.status.success() && report.contains("Bad checksums:  4"),
        "{report}"
    );
}

/// Runs `pg_basebackup` and returns the paths that it wrote for the data directory and for the tablespace.
fn base_backup(server: &Server, directory: &Path, location: &Path) -> (BTreeSet<PathBuf>, BTreeSet<PathBuf>) {
    let (copy, tablespace_copy) = (directory.join("copy"), directory.join("copied space"));
    let mapping = format!("{}={}", location.display(), tablespace_copy.display());
    stdout_of(
        server
            .client("pg_basebackup")
            .args([
                "-c",
                "fast",
                "-X",
                "none",
                "--no-manifest",
                "-N",
                "-T",
                &mapping,
                "-D",
            ])
            .arg(&copy),
    );
    let data = all_entries(&copy).into_iter();
    // Through its link, the tablespace also appears in the data directory.
    let link = fs::read_dir(copy.join("pg_tblspc")).unwrap().find_map(|entry| {
        let entry = entry.unwrap();
        entry
            .file_type()
            .unwrap()
            .is_symlink()
            .then(|| Path::new("pg_tblspc").join(entry.file_name()))
    });
    let link = link.unwrap();
    let data = data
        .filter(|path| *path == link || !path.starts_with(&link))
        .collect();
    (data, all_entries(&tablespace_copy).into_iter().collect())
}

fn paths(entries: data_dir::IncludedEntries) -> BTreeSet<PathBuf> {
    entries.into_keys().collect()
}

#[test]
fn layout_includes_the_same_files_as_pg_basebackup() {
    let directory = Server::base();
    let mut server = init_server(directory.path(), "");
    server.start();
    let mut session = Session::open(&server);
    let location = create_relations(&mut session, directory.path());
    // Create temporary relations, and temporary files of an unfinished sort.
    session.run("CREATE TEMP TABLE gone_0 AS SELECT n FROM generate_series(1, 5000) n");
    session.run("CREATE TEMP TABLE gone_1 TABLESPACE outside AS SELECT n FROM generate_series(1, 5000) n");
    session.run("SET work_mem = '64kB'; SET temp_tablespaces = pg_default, outside;");
    session.run(
        "BEGIN; DECLARE a CURSOR FOR SELECT n FROM generate_series(1, 100000) n ORDER BY -n; FETCH 1 FROM a;",
    );
    session
        .run("DECLARE b CURSOR FOR SELECT n FROM generate_series(1, 100000) n ORDER BY -n; FETCH 1 FROM b;");
    let omitted = [
        "postgresql.auto.conf.tmp",
        "current_logfiles.tmp",
        "backup_manifest",
        "backup_label",
        "tablespace_map",
        "base/1/pg_internal.init.77",
        "base/1/t5_1234_fsm",
        "pg_notify/x",
        "pg_stat_tmp/x",
        "pg_replslot/x",
    ];
    for path in omitted {
        fs::write(server.data().join(path), "").unwrap();
    }
    Server::chown_all(server.data());
    let other_version = subdirectory(&location, "PG_14_202107181/5");
    fs::write(other_version.join("16384"), "").unwrap();

    let (data, tablespace_paths) = base_backup(&server, directory.path(), &location);
    let included = included_entries(server.data(), Place::DataDirectory);
    let tablespaces = included
        .values()
        .filter(|treatment| matches!(treatment, Treatment::Tablespace(_)))
        .count();
    assert_eq!(tablespaces, 1);
    assert_eq!(
        included.get(Path::new("global/pg_control")),
        Some(&Treatment::KeepLast)
    );
    let included = paths(included);
    let only_in_basebackup: Vec<_> = data
        .difference(&included)
        .map(|path| path.to_str().unwrap())
        .collect();
    let only_in_layout: Vec<_> = included.difference(&data).collect();
    // `pg_basebackup` writes its own `backup_label`, and the server recreates `archive_status` at startup.
    assert_eq!(only_in_basebackup, ["backup_label", "pg_wal/archive_status"]);
    assert_eq!(only_in_layout, [] as [&PathBuf; 0]);
    assert_eq!(
        paths(included_entries(&location, Place::Tablespace)),
        tablespace_paths
    );

    // Make sure that the files under test really existed.
    let all = all_entries(server.data());
    let exists = |part: &str| all.iter().any(|path| path.to_string_lossy().contains(part));
    for part in [
        "base/5/t",
        "base/5/pg_internal.init",
        "postmaster.pid",
        "pg_wal/0",
        "_init",
    ] {
        assert!(exists(part), "{part}");
    }
    let temporary = all
        .iter()
        .filter(|path| path.to_string_lossy().contains("/pgsql_tmp/"))
        .count();
    assert!(temporary >= 2, "{all:?}");
    let is_unlogged = |path: &&PathBuf| path.to_string_lossy().ends_with("_init");
    // In each of three tablespaces: a table, its index, its TOAST table and the TOAST index.
    assert_eq!(all.iter().filter(is_unlogged).count(), 12);
    // Remove the files that were planted at the top of the data directory.
    for path in omitted.iter().take(5) {
        fs::remove_file(server.data().join(path)).unwrap();
    }
}

#[test]
fn labels_and_maps_of_a_real_backup_are_read() {
    let directory = Server::base();
    let mut server = init_server(directory.path(), "");
    server.start();
    let mut session = Session::open(&server);
    let location = create_relations(&mut session, directory.path());
    let start: Lsn = session
        .value("SELECT pg_backup_start('it''s: \"nightly\"', true)")
        .parse()
        .unwrap();
    let control = control_file(server.data());
    let row = session.value(
        "SELECT lsn, encode(convert_to(labelfile, 'UTF8'), 'hex'), encode(convert_to(spcmapfile, 'UTF8'), 'hex')
         FROM pg_backup_stop(false)",
    );
    let columns: Vec<&str> = row.split('|').collect();
    let (label_file, map_file) = (recovery::unhex(columns[1]), recovery::unhex(columns[2]));

    let size = control.wal_segment_size;
    let label = BackupLabel::parse(&label_file, size).unwrap();
    assert_eq!((label.start, label.checkpoint), (start, control.checkpoint.lsn));
    assert_eq!(control.checkpoint.redo, start);
    let name = session.value(&format!("SELECT pg_walfile_name('{start}')"));
    assert_eq!(label.segment, Segment::parse(&name, size).unwrap());
    assert_eq!(
        (label.method, label.from_standby),
        (BackupMethod::Streamed, false)
    );
    assert_eq!(label.label, "it's: \"nightly\"");
    assert!(label.start_time.ends_with(" UTC") && label.incremental.is_none());
    assert!(columns[0].parse::<Lsn>().unwrap() > label.checkpoint);

    let map = TablespaceMap::parse(&map_file).unwrap();
    let oid = session
        .value("SELECT oid FROM pg_tablespace WHERE spcname = 'outside'")
        .parse()
        .unwrap();
    assert_eq!(map.tablespaces().len(), 1, "{map:?}");
    assert_eq!(map.path(oid), Some(location.to_str().unwrap().as_bytes()));
    assert_eq!(map.render(), map_file);
}
