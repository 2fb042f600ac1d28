//! Tests backups that read only the pages that the WAL names, and the full reads that check them.

mod collection;
mod property;
mod replication;
mod standby;

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Output, Server, archiving::SOURCE, as_server, entries,
        exit_code::FINDINGS, managed::programs,
    },
    wait,
};
use holdfast_postgres::{Fork, PAGE_LEN, RelationFile};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

/// Settings under which an idle server writes no pages, so that its files equal those of the last backup. Old WAL is
/// removed, and must come from the journal.
const QUIET: &str = "autovacuum = off\nbgwriter_lru_maxpages = 0\ncheckpoint_timeout = '1d'\nmax_wal_size = '1GB'\n\
    min_wal_size = '2MB'\nwal_keep_size = 0";
/// The source setting with which every backup is a regular full read.
const FULL_READ_DUE: &str = "full_read: 1ms";
/// The method with which the server sends its files.
const REPLICATION: &str = "replication";
/// A file that changed less than two seconds before a backup is read again by the next one.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// The content of relation files, by their paths below the data directory or the tablespace.
type Files = BTreeMap<PathBuf, Vec<u8>>;

/// A server with the tablespace `other`, and the cluster that backs it up.
struct Fixture {
    world: Archiving,
    programs: PathBuf,
    /// The source's `method`.
    method: &'static str,
}

/// A finished backup.
struct Backup {
    id: String,
    /// The job's note, if it has one.
    note: String,
    bytes_read: u64,
    bytes_stored: u64,
    manifest: Value,
}

impl Backup {
    fn is_increment(&self) -> bool {
        self.manifest["reading"]["is_increment"] == true
    }
}

impl Fixture {
    fn start(major: u32, variables: &[(&str, &str)]) -> Self {
        Self::start_with(major, "local", variables)
    }

    fn start_with(major: u32, method: &'static str, variables: &[(&str, &str)]) -> Self {
        let programs = programs(major);
        let path = format!("{}:{}", programs.display(), env::var("PATH").unwrap());
        let variables = variables
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()));
        let cluster = Cluster::start_with(Options {
            env: variables.chain([("PATH".to_owned(), path)]).collect(),
            ..Options::default()
        });
        let base = Server::base();
        let server = Server::init_with(base.path(), "main", &programs, &["--wal-segsize=1"]);
        let summaries = if major >= 17 { "summarize_wal = on" } else { "" };
        let settings = format!("{NO_FSYNC}\n{QUIET}\n{summaries}");
        let mut world = Archiving::start_on(cluster, base, server, &settings, "");
        let (data, tablespace) = (world.path("main"), world.path("other"));
        Server::make_dir(&tablespace);
        world
            .reconfigure(|text| text.replacen(&format!("{data:?}"), &format!("{data:?}, {tablespace:?}"), 1));
        let create = format!("CREATE TABLESPACE other LOCATION '{}'", tablespace.display());
        world.server.execute(&create);
        let fixture = Self {
            world,
            programs,
            method,
        };
        fixture.configure("");
        fixture
    }

    /// Applies the source with these additional settings.
    fn configure(&self, settings: &str) {
        self.world.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true, method: {}, {settings}}}\n",
            self.method
        ));
    }

    /// Creates the table `t`, which has 27 rows in each page, and enough space to update them there.
    fn create_table(&self, pages: u32) {
        self.world.server.execute(&format!(
            "CREATE TABLE t (id int PRIMARY KEY, n int, pad text) WITH (fillfactor = 80);
             INSERT INTO t SELECT i, 0, md5(i::text) || repeat('x', 160) FROM generate_series(0, {pages} * 27 - 1) i"
        ));
    }

    fn change_page(&self, page: u32) {
        let update = format!("UPDATE t SET n = n + 1 WHERE id = {page} * 27 RETURNING ctid");
        let place = self.world.server.query(&update);
        assert!(place.starts_with(&format!("({page},")), "{place}");
    }

    fn back_up(&self) -> Backup {
        self.back_up_with_code(0)
    }

    fn back_up_with_code(&self, code: i32) -> Backup {
        let cluster = &self.world.cluster;
        let job = cluster
            .ctl(["backup", "run", SOURCE, "--wait", "-o", "json"])
            .expect_code(code)
            .json();
        let id = job["snapshot"].as_str().unwrap().to_owned();
        let manifest = cluster.ctl(["cat", &format!("{SOURCE}@{id}"), "/postgresql/backup/backup.json"]);
        let findings = job["findings"].as_array().into_iter().flatten();
        Backup {
            id,
            note: findings.filter_map(|finding| finding["why"].as_str()).collect(),
            bytes_read: job["stats"]["bytes_read"].as_u64().unwrap(),
            bytes_stored: job["stats"]["bytes_stored"].as_u64().unwrap(),
            manifest: manifest.ok().json(),
        }
    }

    /// Restores a snapshot as a data directory, in place of the previous copy.
    fn restore(&self, id: &str) -> Server {
        let (data, tablespace) = (self.world.path("copy"), self.world.path("copy.other"));
        for dir in [&data, &tablespace] {
            let _ = fs::remove_dir_all(dir);
        }
        let (selector, mapping) = (
            format!("{SOURCE}@{id}"),
            format!("other={}", tablespace.display()),
        );
        let command = [
            "restore",
            &selector,
            "--tablespace",
            &mapping,
            "--to",
            data.to_str().unwrap(),
        ];
        let _ = self.world.cluster.ctl(command).ok();
        Server::at(&data, &self.world.path("copy.socket")).with_programs(&self.programs)
    }

    /// Reads the relation files of the data directory `name` and of its tablespace, except those of unlogged relations.
    fn files(&self, name: &str, tablespace: &str) -> Files {
        let (data, tablespace) = (self.world.path(name), self.world.path(tablespace));
        let in_tablespace = entries(&tablespace).into_iter().flat_map(|dir| entries(&dir));
        let dirs = entries(&data.join("base"))
            .into_iter()
            .chain([data.join("global")])
            .chain(in_tablespace);
        let mut files = Files::new();
        for path in dirs.flat_map(|dir| entries(&dir)) {
            let Some(file) = relation_file(&path) else {
                continue;
            };
            if file.fork == Fork::Init || !path.with_file_name(format!("{}_init", file.relation)).exists() {
                let relative = path
                    .strip_prefix(&data)
                    .or_else(|_| path.strip_prefix(&tablespace));
                files.insert(relative.unwrap().into(), fs::read(&path).unwrap());
            }
        }
        files
    }

    fn live_files(&self) -> Files {
        self.files("main", "other")
    }

    /// Lists the pages in which the restored copy differs from `expected`.
    fn differences(&self, expected: &Files) -> Vec<String> {
        let restored = self.files("copy", "copy.other");
        assert_eq!(Vec::from_iter(restored.keys()), Vec::from_iter(expected.keys()));
        let mut found = Vec::new();
        for (path, bytes) in &restored {
            assert_eq!(bytes.len(), expected[path].len(), "{}", path.display());
            let pages = bytes.chunks(PAGE_LEN).zip(expected[path].chunks(PAGE_LEN));
            let differing = pages.enumerate().filter(|(_, (one, other))| one != other);
            found.extend(differing.map(|(page, _)| format!("page {page} of {}", path.display())));
        }
        found
    }

    /// Asserts that the last backup, during which the server was idle, restores the server's files.
    fn assert_equals_server(&self, backup: &Backup) {
        let expected = self.live_files();
        let _ = self.restore(&backup.id);
        assert_eq!(self.differences(&expected), Vec::<String>::new());
    }

    /// Runs `pg_checksums` on a stopped server.
    fn checksums(&self, server: &Server, action: &str) {
        let mut command = as_server(server, &self.programs.join("pg_checksums"));
        command.args([action, "--no-sync", "-D"]).arg(server.data());
        let _ = Output::of(command).ok();
    }

    fn suspects(&self) -> Vec<String> {
        let rows = self
            .world
            .cluster
            .ctl(["get", "snapshots", "-o", "json"])
            .ok()
            .rows();
        let suspects = rows.iter().filter(|row| row["anomaly"].is_string());
        suspects
            .map(|row| row["id"].as_str().unwrap().to_owned())
            .collect()
    }
}

fn relation_file(path: &Path) -> Option<RelationFile> {
    RelationFile::parse(path.file_name()?.as_encoded_bytes())
}

#[test]
fn a_missed_page_is_found_by_the_next_full_read() {
    check_missed_page(15, "local", 4000);
}

/// Makes increments skip one page of a table that has `pages` pages, and checks the consequences.
fn check_missed_page(major: u32, method: &'static str, pages: u32) {
    let fixture = Fixture::start_with(major, method, &[("HOLDFAST_TEST_MISSED_PAGE", "700")]);
    let cluster = &fixture.world.cluster;
    fixture.create_table(pages);
    fixture.world.server.execute("VACUUM FREEZE");
    wait::pause_for(SETTLING_TIME);
    let full = fixture.back_up();
    assert_eq!(full.note, "");

    // An increment reads little more than the changed pages and its WAL.
    [5, 2000, 3999]
        .into_iter()
        .for_each(|page| fixture.change_page(page));
    let good = fixture.back_up();
    assert!(good.is_increment(), "{}", good.note);
    assert!(good.bytes_read < full.bytes_read / 10, "{}", good.bytes_read);
    fixture.assert_equals_server(&good);

    [700, 701].into_iter().for_each(|page| fixture.change_page(page));
    let bad = fixture.back_up();
    let expected = fixture.live_files();
    let _ = fixture.restore(&bad.id);
    let differences = fixture.differences(&expected);
    assert!(
        matches!(&differences[..], [page] if page.starts_with("page 700 ")),
        "{differences:?}"
    );
    let later = fixture.back_up();
    assert!(later.is_increment() && fixture.suspects().is_empty());
    let target = fixture.world.server.query("SELECT now()");
    fixture.change_page(1);

    fixture.configure(FULL_READ_DUE);
    let audit = fixture.back_up_with_code(FINDINGS);
    assert!(
        audit.note.contains("missed a change: block 700 of data/base/"),
        "{}",
        audit.note
    );
    fixture.assert_equals_server(&audit);
    assert_eq!(fixture.suspects(), [later.id, bad.id, good.id]);
    let status = cluster.ctl(["status", "-o", "json"]).text();
    assert!(status.contains("increments had missed"), "{status}");
    assert!(status.contains("to turn increments on again"), "{status}");

    // A recovery to a time in the affected period starts from the earlier full read.
    fixture.world.archive_all();
    let mapping = format!("other={}", fixture.world.path("earlier.other").display());
    let command = ["restore", SOURCE, "--at", &target, "--tablespace", &mapping];
    let (earlier, _) = fixture.world.restore_and_start("earlier", &command);
    assert_eq!(earlier.number("SELECT sum(n) FROM t"), 5);
    drop(earlier);

    // Increments stay off until the operator turns them on, which does not clear the marks.
    fixture.configure("");
    let refused = fixture.back_up();
    assert!(
        !refused.is_increment() && refused.note.contains("retention accept"),
        "{}",
        refused.note
    );
    let _ = cluster.ctl(["retention", "accept", SOURCE]).ok();
    assert!(fixture.back_up().is_increment());
    assert_eq!(fixture.suspects().len(), 3);
    fixture.configure("increments: false");
    let disabled = fixture.back_up();
    assert!(
        !disabled.is_increment() && disabled.note.is_empty(),
        "{}",
        disabled.note
    );
}

#[test]
fn hint_bits_that_are_not_logged_cause_no_alarm() {
    let mut fixture = Fixture::start(15, &[]);
    fixture.world.server.stop_with("fast");
    fixture.checksums(&fixture.world.server, "--disable");
    fixture.world.server.start();
    let _ = fixture.back_up();
    fixture.create_table(500);
    assert!(fixture.back_up().is_increment());
    // The query sets hint bits in all pages, of which the next increment reads only one.
    assert_eq!(fixture.world.server.number("SELECT sum(n) FROM t"), 0);
    fixture.change_page(400);
    let stale = fixture.back_up();
    let expected = fixture.live_files();
    let _ = fixture.restore(&stale.id);
    let differences = fixture.differences(&expected);
    assert!(
        differences.iter().any(|page| page.starts_with("page 100 ")),
        "{differences:?}"
    );

    fixture.configure(FULL_READ_DUE);
    let audit = fixture.back_up();
    assert_eq!(
        audit.note,
        "all files were read in full: the regular full read is due"
    );
    fixture.assert_equals_server(&audit);
    assert!(fixture.suspects().is_empty());
}

/// Prints the times; the goal is a ratio of at most 1.3. `HOLDFAST_BIN_DIR` should name release builds.
#[test]
#[ignore = "takes 500 backups: integration/run.sh --long"]
fn restore_time_after_500_increments() {
    const PAGES: u32 = 64_000;
    let fixture = Fixture::start(15, &[]);
    fixture.create_table(PAGES);
    fixture.world.server.execute("VACUUM FREEZE");
    let first = fixture.back_up();
    // Each increment follows a change of 0.1% of the pages.
    let update = format!(
        "UPDATE t SET n = n + 1 WHERE id IN (SELECT (random() * {PAGES} * 27)::int FROM generate_series(1, {PAGES} / 1000))"
    );
    let (mut last, mut stored) = (None, 0);
    for _ in 0..500 {
        fixture.world.server.execute(&update);
        let backup = fixture.back_up();
        assert!(backup.is_increment(), "{}", backup.note);
        stored += backup.bytes_stored;
        last = Some(backup);
    }
    let last = last.unwrap();
    fixture.assert_equals_server(&last);
    let time = |backup: &Backup| {
        let _ = fs::remove_dir_all(fixture.world.path("copy"));
        let started = Instant::now();
        let _ = fixture.restore(&backup.id);
        started.elapsed().as_secs_f64()
    };
    let (mut before, mut after): (Vec<f64>, Vec<f64>) = (0..5).map(|_| (time(&first), time(&last))).unzip();
    before.sort_by(f64::total_cmp);
    after.sort_by(f64::total_cmp);
    println!(
        "median restore: {:.2} s for the first backup, {:.2} s after 500 increments, {:.2} times as long; \
         stored: {} bytes, then {} for each increment",
        before[2],
        after[2],
        after[2] / before[2],
        first.bytes_stored,
        stored / 500
    );
}
