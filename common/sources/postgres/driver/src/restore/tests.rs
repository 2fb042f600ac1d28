//! Tests of physical PostgreSQL restores: the resulting layout, the order of the steps, and which targets may be
//! overwritten.

mod refusals;

use crate::restore::{Backup, PostgresReport, Request, StartMode, error::PostgresError, restore};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile};
use holdfast_restore::{AllowedTargets, RestoreError, RestoreOptions, Snapshot, testing::*};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

/// A real server's control file, without its zero padding.
const CONTROL: &[u8] = include_bytes!("../../../tests/golden/pg_control-15.bin");
const SEGMENT: u64 = 4 << 20;

/// A snapshot's trees by path.
type Trees = Vec<(&'static str, Item)>;

fn control() -> Vec<u8> {
    let mut control = CONTROL.to_vec();
    control.resize(CONTROL_FILE_LEN, 0);
    control
}

fn decoded_control() -> ControlFile {
    ControlFile::decode(&control()).unwrap()
}

fn label() -> String {
    let checkpoint = decoded_control().checkpoint;
    format!(
        "START WAL LOCATION: {} (file {})\nCHECKPOINT LOCATION: {}\nBACKUP METHOD: streamed\nBACKUP FROM: primary\n\
         START TIME: 2026-11-27 14:00:00 UTC\nLABEL: holdfast\nSTART TIMELINE: 1\n",
        checkpoint.redo,
        segment_name(),
        checkpoint.lsn
    )
}

fn manifest(location: &Path) -> Value {
    let control = decoded_control();
    let start = control.checkpoint.redo.0;
    json!({
        "holdfast_postgres_backup": 1,
        "system_id": control.system_id.to_string(),
        "version": 15,
        "server_version": "15.1",
        "wal_segment_size": SEGMENT,
        "data_checksums": true,
        "timeline": 1,
        "start_lsn": format!("0/{start:X}"),
        "stop_lsn": format!("0/{:X}", start + 16),
        "started_at_ms": 1,
        "tablespaces": [{"oid": 16384, "name": "x", "location": location}],
        "damaged": [],
        "damaged_count": 0,
    })
}

fn segment_name() -> String {
    let number = decoded_control().checkpoint.redo.0 / SEGMENT;
    let per_four_gib = (1_u64 << 32) / SEGMENT;
    format!(
        "00000001{:08X}{:08X}",
        number / per_four_gib,
        number % per_four_gib
    )
}

/// The trees of a backup whose tablespace was at `location`, in this order: data directory, tablespace, WAL and backup
/// metadata. `content` is stored in `base/5/1259`.
fn trees(manifest: &Value, location: &Path, content: &str) -> Trees {
    let private = |item: Item| match item {
        Item::Dir(_, items) => Item::Dir(0o700, items),
        other => other,
    };
    let data = private(dir([
        ("PG_VERSION", file("15\n")),
        (
            "base",
            private(dir([("5", private(dir([("1259", file(content))])))])),
        ),
        ("global", private(dir([("1262", file("databases"))]))),
        ("pg_wal", private(dir([("archive_status", private(dir([])))]))),
        (
            "pg_tblspc",
            private(dir([
                ("16384", link(location.to_str().unwrap())),
                ("99", link("/etc")),
            ])),
        ),
        (
            "postgresql.auto.conf",
            file(
                "# By ALTER SYSTEM\narchive_mode = 'on'\nwork_mem = '8MB'\nrecovery_end_command = 'rm /old'\n",
            ),
        ),
        (
            "postgresql.conf",
            file("port = 5432\narchive_cleanup_command = 'pg_archivecleanup /mnt/wal %r'\n"),
        ),
    ]));
    let wal = Item::Dir(
        0o755,
        BTreeMap::from([(segment_name().into_bytes(), file(noise(1, SEGMENT as usize)))]),
    );
    vec![
        ("/postgresql/data", data),
        (
            "/postgresql/tablespaces/16384",
            private(dir([(
                "PG_15_202209061",
                private(dir([("5", private(dir([("16390", file("rows"))])))])),
            )])),
        ),
        ("/postgresql/wal", wal),
        (
            "/postgresql/backup",
            dir([
                ("backup.json", file(manifest.to_string())),
                ("backup_label", file(label())),
                ("tablespace_map", file(format!("16384 {}\n", location.display()))),
                ("pg_control", file(control())),
            ]),
        ),
    ]
}

/// A request to restore a whole cluster into an empty directory.
fn request(dir: PathBuf) -> Request {
    Request {
        dir,
        tablespaces: Vec::new(),
        in_place: false,
        recover_to: None,
        guards_tablespaces: true,
        accept_loss: false,
        checks_space: true,
        allowed: None,
        role: holdfast_postgres::ServerRole::Copy,
    }
}

/// A backup with one tablespace, and a temporary directory to restore it in.
struct Fixture {
    _dir: tempfile::TempDir,
    dir: PathBuf,
    original_location: PathBuf,
    snapshot: Snapshot,
    backup: Backup,
}

impl Fixture {
    async fn new() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        let original_location = dir.join("own");
        let manifest = manifest(&original_location);
        let (snapshot, _) = snapshot(&mut Repo::new(), &trees(&manifest, &original_location, "pages")).await;
        let backup = Backup::find(&snapshot).await.unwrap().unwrap();
        Self {
            _dir: temporary,
            dir,
            original_location,
            snapshot,
            backup,
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.join("pg")
    }

    /// A request that maps the tablespace to the directory `mapped` in the fixture, or keeps its original location.
    fn request(&self, mapped: Option<&str>, in_place: bool) -> Request {
        let mapping = mapped.map(|name| format!("x={}", self.dir.join(name).display()).into());
        Request {
            tablespaces: mapping.into_iter().collect(),
            in_place,
            ..request(self.data_dir())
        }
    }

    /// Restores the backup. `mapped` is the tablespace's new directory, if any.
    async fn run(&self, mapped: Option<&str>, in_place: bool) -> holdfast_restore::Result<PostgresReport> {
        let request = self.request(mapped, in_place);
        restore(&self.snapshot, &self.backup, request, RestoreOptions::default()).await
    }

    async fn expect_refusal(&self, mapped: Option<&str>, in_place: bool) -> RestoreError {
        self.run(mapped, in_place).await.unwrap_err()
    }

    fn read(&self, path: &str) -> Vec<u8> {
        fs::read(self.data_dir().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    fn has(&self, path: &str) -> bool {
        self.data_dir().join(path).symlink_metadata().is_ok()
    }

    /// Asserts that the restore is complete, with its tablespace in `tablespace`.
    fn assert_complete(&self, tablespace: &Path) {
        assert_eq!(self.read("global/pg_control"), control());
        assert_eq!(self.read("base/5/1259"), b"pages");
        assert_eq!(self.read("backup_label"), label().as_bytes());
        // The restored PostgreSQL cluster must not touch the original's archives or subscriptions.
        let settings = "# By ALTER SYSTEM\nwork_mem = '8MB'\narchive_mode = 'off'\nmax_logical_replication_workers = '0'\n\
                        holdfast.saved_listen_addresses = ''\nlisten_addresses = ''\n\
                        holdfast.saved_unix_socket_directories = ''\nunix_socket_directories = '.'\n\
                        holdfast.restored = 'on'\narchive_cleanup_command = ''\n";
        assert_eq!(self.read("postgresql.auto.conf"), settings.as_bytes());
        let map = format!("16384 {}\n", tablespace.display());
        assert_eq!(self.read("tablespace_map"), map.as_bytes());
        let link = fs::read_link(self.data_dir().join("pg_tblspc/16384")).unwrap();
        assert_eq!(link, tablespace);
        assert_eq!(self.read("pg_tblspc/16384/PG_15_202209061/5/16390"), b"rows");
        let wal = format!("pg_wal/{}", segment_name());
        assert_eq!(self.read(&wal), noise(1, SEGMENT as usize));
        for (path, mode) in [
            ("", 0o700),
            ("pg_wal", 0o700),
            ("pg_wal/archive_status", 0o700),
            (&wal[..], 0o600),
            ("global/pg_control", 0o600),
            ("backup_label", 0o600),
        ] {
            let actual = fs::metadata(self.data_dir().join(path)).unwrap().mode() & 0o7777;
            assert_eq!(actual, mode, "{path}");
        }
        for absent in [
            ".holdfast-restore",
            "global/pg_control.before-restore",
            "pg_tblspc/99",
            "postmaster.pid",
        ] {
            assert!(!self.has(absent), "{absent}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_restored_with_original_or_mapped_tablespaces() {
    let fixture = Fixture::new().await;
    let result = fixture.run(None, false).await.unwrap();
    assert!(result.complete && result.plan.begin == StartMode::Fresh && result.wal_aside.is_none());
    assert_eq!(result.report.problems.listed, []);
    fixture.assert_complete(&fixture.original_location);

    // Both targets are now occupied.
    assert!(matches!(
        fixture.expect_refusal(None, false).await.downcast(),
        Some(PostgresError::NotEmpty { .. })
    ));
    fs::remove_dir_all(fixture.data_dir()).unwrap();
    let error = fixture.expect_refusal(None, false).await;
    assert!(
        matches!(error.downcast(), Some(PostgresError::TablespaceNotEmpty { .. })),
        "{error}"
    );
    assert!(
        !fixture.data_dir().exists(),
        "something was written before it was refused"
    );
    assert!(fixture.run(Some("moved"), false).await.unwrap().complete);
    fixture.assert_complete(&fixture.dir.join("moved"));
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_targets_are_refused_before_anything_is_written() {
    let fixture = Fixture::new().await;
    fs::create_dir(fixture.data_dir()).unwrap();
    symlink(fixture.data_dir(), fixture.dir.join("link")).unwrap();
    for inside in ["pg/ts", "pg", "link/ts", ""] {
        let refused = fixture.expect_refusal(Some(inside), false).await;
        assert_eq!(refused.kind(), ErrorKind::Invalid, "{inside}: {refused}");
    }
    assert_eq!(fs::read_dir(fixture.data_dir()).unwrap().count(), 0);
}

/// Writes the marker of an unfinished restore.
fn write_marker(fixture: &Fixture, phase: &str) {
    let id = fixture.backup.manifest.system_id.to_string();
    let marker = json!({"holdfast_postgres_restore": 1, "system_id": id, "phase": phase});
    fs::write(fixture.data_dir().join(".holdfast-restore"), marker.to_string()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_restore_has_no_control_file_and_resumes() {
    let fixture = Fixture::new().await;
    let cancelled = RestoreOptions {
        cancel: Arc::new(AtomicBool::new(true)),
        ..RestoreOptions::default()
    };
    // A restore that is cancelled during the space check has written nothing.
    let request = fixture.request(Some("moved"), false);
    let outcome = restore(&fixture.snapshot, &fixture.backup, request, cancelled).await;
    assert!(matches!(outcome, Err(RestoreError::Interrupted)));
    assert!(!fixture.has(".holdfast-restore"));
    // Simulate the state after a kill in the middle of a restore.
    let tablespace = fixture.dir.join("moved/PG_15_202209061");
    fs::create_dir_all(tablespace.join("5")).unwrap();
    fs::write(tablespace.join("5/16390"), "ro").unwrap();
    fs::write(tablespace.join("5/extra"), "of another backup").unwrap();
    fs::create_dir_all(fixture.data_dir().join("base/7")).unwrap();
    fs::create_dir_all(fixture.data_dir().join("pg_tblspc")).unwrap();
    symlink(
        fixture.dir.join("moved"),
        fixture.data_dir().join("pg_tblspc/16384"),
    )
    .unwrap();
    write_marker(&fixture, "place");
    fs::create_dir_all(fixture.data_dir().join("pg_wal")).unwrap();
    fs::write(fixture.data_dir().join("base/7/1259"), "of another backup").unwrap();
    fs::write(
        fixture.data_dir().join("pg_wal/000000010000000000000001"),
        "of another backup",
    )
    .unwrap();

    assert!(matches!(
        fixture.expect_refusal(Some("moved"), false).await.downcast(),
        Some(PostgresError::NotEmpty { .. })
    ));
    // Resuming with a different tablespace directory is refused unless that is empty.
    let other = fixture.dir.join("other");
    fs::create_dir_all(&other).unwrap();
    fs::write(other.join("precious"), "precious").unwrap();
    assert!(matches!(
        fixture.expect_refusal(Some("other"), true).await.downcast(),
        Some(PostgresError::TablespaceNotEmpty { .. })
    ));
    let result = fixture.run(Some("moved"), true).await.unwrap();
    assert!(result.complete && result.plan.begin == StartMode::Resume && result.wal_aside.is_none());
    fixture.assert_complete(&fixture.dir.join("moved"));
    for gone in [
        "base/7",
        "pg_wal/000000010000000000000001",
        "pg_tblspc/16384/PG_15_202209061/5/extra",
    ] {
        assert!(!fixture.has(gone), "{gone}");
    }
    assert_eq!(fs::read(other.join("precious")).unwrap(), b"precious");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_state_of_the_same_cluster_is_replaced() {
    let fixture = Fixture::new().await;
    assert!(fixture.run(None, false).await.unwrap().complete);
    let to = fixture.data_dir();
    fs::write(to.join("base/5/1259"), "other").unwrap();
    fs::write(to.join("base/5/1259_vm"), "stale").unwrap();
    fs::write(to.join("standby.signal"), "").unwrap();
    fs::write(to.join("pg_wal/000000010000000000000042"), "newer").unwrap();
    // Another version's directory in the same location does not belong to the snapshot, and is kept.
    fs::create_dir(fixture.original_location.join("PG_16_202307071")).unwrap();
    fs::write(fixture.original_location.join("PG_15_202209061/5/77"), "stale").unwrap();

    fs::write(
        to.join("postmaster.pid"),
        format!("{}\n{}\n", std::process::id(), to.display()),
    )
    .unwrap();
    assert!(matches!(
        fixture.expect_refusal(None, true).await.downcast(),
        Some(PostgresError::Running { .. })
    ));
    assert!(fixture.has("global/pg_control"));
    // No process has this PID.
    fs::write(to.join("postmaster.pid"), "99999999\n").unwrap();

    let result = fixture.run(None, true).await.unwrap();
    assert!(result.complete && result.plan.begin == StartMode::Replace);
    fixture.assert_complete(&fixture.original_location);
    let aside = result.wal_aside.unwrap();
    assert_eq!(aside, to.join("pg_wal.before-restore-1"));
    assert_eq!(
        fs::read(aside.join("000000010000000000000042")).unwrap(),
        b"newer"
    );
    for gone in [
        "base/5/1259_vm",
        "standby.signal",
        "pg_wal/000000010000000000000042",
    ] {
        assert!(!fixture.has(gone), "{gone}");
    }
    assert!(
        fixture.original_location.join("PG_16_202307071").exists()
            && !fixture.original_location.join("PG_15_202209061/5/77").exists()
    );

    // A second restore keeps the WAL that the first one moved aside.
    let again = fixture.run(None, true).await.unwrap();
    assert_eq!(again.wal_aside.unwrap(), to.join("pg_wal.before-restore-2"));
    assert!(fixture.has("pg_wal.before-restore-1/000000010000000000000042"));
    fixture.assert_complete(&fixture.original_location);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_wal_is_moved_aside_after_an_early_crash() {
    let fixture = Fixture::new().await;
    assert!(fixture.run(None, false).await.unwrap().complete);
    let to = fixture.data_dir();
    rustix::fs::rename(
        to.join("global/pg_control"),
        to.join("global/pg_control.before-restore"),
    )
    .unwrap();
    write_marker(&fixture, "aside");
    fs::write(to.join("pg_wal/000000010000000000000042"), "newer").unwrap();
    let result = fixture.run(None, true).await.unwrap();
    assert!(result.complete && result.plan.begin == StartMode::Resume);
    assert!(fixture.has("pg_wal.before-restore-1/000000010000000000000042"));
    assert!(!fixture.has("pg_wal/000000010000000000000042"));
    fixture.assert_complete(&fixture.original_location);
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_directories_are_never_overwritten() {
    let fixture = Fixture::new().await;
    let to = fixture.data_dir();
    fs::create_dir_all(to.join("global")).unwrap();
    fs::write(to.join("letters"), "precious").unwrap();
    assert!(matches!(
        fixture.expect_refusal(None, true).await.downcast(),
        Some(PostgresError::Foreign { .. })
    ));
    // Another PostgreSQL cluster's control file: change the system ID, and update the checksum at offset 288.
    let mut other = control();
    other[0] ^= 1;
    let sum = crc32c_of(&other[..288]);
    other[288..292].copy_from_slice(&sum.to_le_bytes());
    fs::write(to.join("global/pg_control"), &other).unwrap();
    assert!(matches!(
        fixture.expect_refusal(None, true).await.downcast(),
        Some(PostgresError::OtherCluster { .. })
    ));
    // A directory with an unreadable control file is refused too.
    fs::write(to.join("global/pg_control"), &control()[..8000]).unwrap();
    assert!(fixture.run(None, true).await.is_err());
    assert_eq!(fs::read(to.join("letters")).unwrap(), b"precious");
    assert!(!to.join(".holdfast-restore").exists() && !to.join("base").exists());
}

/// A bitwise CRC-32C, because this crate does not depend on `crc32c`.
fn crc32c_of(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0_u32, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            (crc >> 1) ^ (0x82f6_3b78 & (crc & 1).wrapping_neg())
        })
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_content_leaves_no_startable_cluster() {
    let temporary = tempfile::tempdir().unwrap();
    let original_location = temporary.path().join("own");
    let manifest = manifest(&original_location);
    let mut trees = trees(&manifest, &original_location, "pages");
    if let Item::Dir(_, items) = &mut trees[0].1 {
        items.insert(b"lost".to_vec(), missing_file());
    }
    let (snapshot, _) = snapshot(&mut Repo::new(), &trees).await;
    let backup = Backup::find(&snapshot).await.unwrap().unwrap();
    let request = request(temporary.path().join("pg"));
    let result = restore(&snapshot, &backup, request.clone(), RestoreOptions::default())
        .await
        .unwrap();
    assert!(!result.complete && result.report.problems.count == 1);
    assert!(!request.dir.join("global/pg_control").exists() && !request.dir.join("backup_label").exists());
    assert!(request.dir.join(".holdfast-restore").exists());

    // A working cluster is not replaced by the incomplete backup.
    let mut fixture = Fixture::new().await;
    fixture.run(Some("x"), false).await.unwrap();
    (fixture.snapshot, fixture.backup) = (snapshot, backup);
    let refusal = fixture.run(Some("x"), true).await.unwrap_err().to_string();
    assert!(refusal.contains("is missing from the store"), "{refusal}");
    assert!(fixture.has("global/pg_control"));
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_reports_and_changes_nothing() {
    let fixture = Fixture::new().await;
    let dry = || RestoreOptions {
        dry_run: true,
        ..RestoreOptions::default()
    };
    let request = fixture.request(Some("moved"), false);
    let result = restore(&fixture.snapshot, &fixture.backup, request, dry())
        .await
        .unwrap();
    assert!(
        !result.complete && result.report.files == 7,
        "{:?}",
        result.report
    );
    assert!(!fixture.data_dir().exists() && !fixture.dir.join("moved").exists());

    assert!(fixture.run(None, false).await.unwrap().complete);
    fs::write(fixture.data_dir().join("base/5/1259_vm"), "stale").unwrap();
    let request = fixture.request(None, true);
    let result = restore(&fixture.snapshot, &fixture.backup, request, dry())
        .await
        .unwrap();
    assert_eq!(result.plan.begin, StartMode::Replace);
    // The count includes the label files, which a running server would have renamed.
    assert_eq!(result.report.removed, 3);
    assert!(
        fixture.has("base/5/1259_vm")
            && fixture.has("global/pg_control")
            && !fixture.has(".holdfast-restore")
    );
}
