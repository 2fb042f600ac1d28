//! End-to-end test: takes a backup by this crate's rules, archives WAL, and recovers a server from both to a restore
//! point.

use crate::{
    create_relations,
    data_dir::{IncludedEntries, check_pages, included_entries},
    server::{Session, init_server, subdirectory},
};
use holdfast_integration::{
    harness::{Server, stdout_of},
    wait,
};
use holdfast_postgres::{
    BackupLabel, Lsn, MappedTablespace, Place, Recovery, RecoveryMode, RecoveryTarget, Segment, SegmentSize,
    SettingsFile, TablespaceMap, TargetAction, TargetScan, TargetTimeline, Treatment, archive_command,
    restore_command,
};
use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    os::unix::{
        ffi::OsStrExt,
        fs::{PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
    process::Command,
};

pub fn unhex(digits: &str) -> Vec<u8> {
    let pairs = digits.as_bytes().chunks(2);
    pairs
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

/// A value that needs every kind of quoting.
const ODD_VALUE: &str = "it's \"50%\" \\ \\n #x = ";

/// Copies the included entries, with the `KeepLast` entries at the end.
fn copy(from: &Path, to: &Path, entries: &IncludedEntries) {
    let mut last = Vec::new();
    for (path, treatment) in entries {
        let (source, target) = (from.join(path), to.join(path));
        match treatment {
            Treatment::KeepEmpty => fs::create_dir(target).unwrap(),
            Treatment::Keep if source.is_dir() => fs::create_dir(target).unwrap(),
            Treatment::Keep => drop(fs::copy(source, target).unwrap()),
            Treatment::KeepLast => last.push((source, target)),
            // Tablespace links are recreated later for a new location.
            Treatment::Tablespace(_) | Treatment::Omit => {}
        }
    }
    for (source, target) in last {
        fs::copy(source, target).unwrap();
    }
}

/// Writes a shell script to a path that needs quoting for both the shell and the server. The tests use it to copy WAL
/// to and from the archive.
fn write_script(directory: &Path, name: &str, script: &str) -> PathBuf {
    let path = subdirectory(directory, "100% it's \"odd\" $HOME").join(name);
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

/// Returns the position in the archived WAL at which recovery to `target` would stop.
fn find_target(archive: &Path, size: SegmentSize, target: &RecoveryTarget) -> Option<Lsn> {
    let names = fs::read_dir(archive)
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let segments = names.filter_map(|name| Segment::parse(name.to_str()?, size).ok());
    let segments: BTreeSet<Segment> = segments.collect();
    let mut scan = TargetScan::new(target, true, Lsn::ZERO, *segments.first()?)?;
    for segment in segments {
        scan.begin(segment);
        let file = fs::read(archive.join(segment.to_string())).unwrap();
        scan.write_all(&file).unwrap();
    }
    assert!(scan.is_sure());
    scan.reached()
}

#[test]
fn a_backup_recovers_to_its_target() {
    let directory = Server::base();
    let top = directory.path();
    let archive = subdirectory(top, "archive & %f %%");
    let archive_name = archive.to_str().unwrap();
    let push = write_script(
        top,
        "push",
        r#"[ ! -e "$1/$3" ] && cp "$2" "$1/$3.new" && mv "$1/$3.new" "$1/$3""#,
    );
    let pull = write_script(top, "pull", r#"[ -e "$1/$2" ] && cp "$1/$2" "$3""#);
    let push = archive_command(push.to_str().unwrap(), &[archive_name]).unwrap();
    let pull = restore_command(pull.to_str().unwrap(), &[archive_name]).unwrap();

    let mut server = init_server(top, "archive_mode = on\nallow_in_place_tablespaces = on\n");
    // Write the settings with this crate, and check that the server reads them unchanged.
    let file = server.data().join("postgresql.auto.conf");
    let mut settings = SettingsFile::parse(&fs::read(&file).unwrap()).unwrap();
    settings.set("archive_command", &push).unwrap();
    settings.set("cluster_name", "first").unwrap();
    fs::write(&file, settings.render()).unwrap();
    server.start();
    let mut session = Session::open(&server);
    assert_eq!(session.value("SHOW archive_command"), push);
    let location = create_relations(&mut session, top);
    let quoted = ODD_VALUE.replace('\'', "''");
    session.run(&format!("ALTER SYSTEM SET log_line_prefix = '{quoted}'"));
    session.run(
        "ALTER SYSTEM SET recovery_target_xid = '12345'; ALTER SYSTEM SET search_path = \"$user\", public;",
    );
    session.run("CREATE TABLE history (event text); INSERT INTO history VALUES ('in the backup');");

    session.run("SELECT pg_backup_start('holdfast', true)");
    let (data, tablespace_copy) = (subdirectory(top, "restored"), subdirectory(top, "restored space"));
    copy(
        server.data(),
        &data,
        &included_entries(server.data(), Place::DataDirectory),
    );
    copy(
        &location,
        &tablespace_copy,
        &included_entries(&location, Place::Tablespace),
    );
    let row = session.value(
        "SELECT encode(convert_to(labelfile, 'UTF8'), 'hex'), encode(convert_to(spcmapfile, 'UTF8'), 'hex')
         FROM pg_backup_stop(true)",
    );
    let (label, map) = row.split_once('|').unwrap();
    session.run("INSERT INTO history VALUES ('before the point')");
    let point: Lsn = session
        .value("SELECT pg_create_restore_point('it''s here')")
        .parse()
        .unwrap();
    let time = session
        .value("SELECT to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')");
    let before: Lsn = session
        .value("SELECT pg_current_wal_insert_lsn()")
        .parse()
        .unwrap();
    let xid = session.value("INSERT INTO history VALUES ('after the point') RETURNING pg_current_xact_id()");
    let after: Lsn = session
        .value("SELECT pg_current_wal_insert_lsn()")
        .parse()
        .unwrap();
    let last = session.value("SELECT pg_walfile_name(pg_switch_wal())");
    wait::until("the last segment to be archived", || {
        archive.join(&last).exists().then_some(())
    });
    let label_file = unhex(label);
    let control = crate::data_dir::control_file(server.data());
    let label = BackupLabel::parse(&label_file, control.wal_segment_size).unwrap();
    assert!(archive.join(label.segment.to_string()).exists());

    let locate = |target| find_target(&archive, control.wal_segment_size, &target);
    assert!(
        locate(RecoveryTarget::Name("it's here".into())).is_some_and(|at| at < point && at >= label.start)
    );
    assert_eq!(locate(RecoveryTarget::Name("elsewhere".into())), None);
    for target in [
        RecoveryTarget::Time(time.parse().unwrap()),
        RecoveryTarget::Xid(xid.parse().unwrap()),
    ] {
        let at = locate(target.clone());
        assert!(
            at.is_some_and(|at| at >= before && at < after),
            "{target:?}: {at:?}, {before} to {after}"
        );
    }
    assert_eq!(
        locate(RecoveryTarget::Time("2999-01-01T00:00:00Z".parse().unwrap())),
        None
    );

    // Write the backup label, relocate the tablespace and configure the recovery target.
    fs::write(data.join("backup_label"), label_file).unwrap();
    let map = TablespaceMap::parse(&unhex(map)).unwrap();
    let moved = map.tablespaces().iter().map(|tablespace| {
        symlink(
            &tablespace_copy,
            data.join(format!("pg_tblspc/{}", tablespace.oid)),
        )
        .unwrap();
        MappedTablespace {
            oid: tablespace.oid,
            path: tablespace_copy.as_os_str().as_bytes().to_vec(),
        }
    });
    fs::write(
        data.join("tablespace_map"),
        TablespaceMap::new(moved.collect()).unwrap().render(),
    )
    .unwrap();
    let recovery = Recovery {
        mode: RecoveryMode::Primary,
        primary: None,
        restore_command: pull.clone(),
        target: RecoveryTarget::Name("it's here".to_owned()),
        inclusive: true,
        action: TargetAction::Promote,
        timeline: TargetTimeline::Latest,
        keeps_archiving: false,
    };
    let file = data.join("postgresql.auto.conf");
    let mut settings = SettingsFile::parse(&fs::read(&file).unwrap()).unwrap();
    assert_eq!(settings.get("log_line_prefix").as_deref(), Some(ODD_VALUE));
    assert_eq!(settings.get("archive_command"), Some(push));
    recovery.write_to(&mut settings, &[]).unwrap();
    fs::write(&file, settings.render()).unwrap();
    fs::write(data.join(recovery.mode.signal_file()), "").unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();
    Server::chown_all(&data);
    Server::chown_all(&tablespace_copy);

    let mut restored = Server::at(&data, &top.join("restored.socket"));
    restored.start();
    let mut session = Session::open(&restored);
    wait::until("the restored server to be promoted", || {
        (session.value("SELECT pg_is_in_recovery()") == "f").then_some(())
    });
    assert_eq!(
        session.run("SELECT event FROM history ORDER BY 1"),
        ["before the point", "in the backup"]
    );
    for number in 0..3 {
        assert_eq!(
            session.value(&format!("SELECT count(*) FROM kept_{number}")),
            "5000"
        );
        assert_eq!(
            session.value(&format!("SELECT count(*) FROM reset_{number}")),
            "0"
        );
    }
    assert_eq!(session.value("SHOW log_line_prefix"), ODD_VALUE);
    assert_eq!(session.value("SHOW search_path"), "\"$user\", public");
    assert_eq!(session.value("SHOW restore_command"), pull);
    assert_eq!(session.value("SHOW archive_mode"), "off");
    assert_eq!(session.value("SHOW cluster_name"), "first");
    // The server can still update the rewritten file.
    session.run("ALTER SYSTEM RESET log_line_prefix; ALTER SYSTEM SET work_mem = '3MB';");
    let settings = SettingsFile::parse(&fs::read(&file).unwrap()).unwrap();
    assert_eq!(settings.get("work_mem").as_deref(), Some("3MB"));
    assert_eq!(settings.get("log_line_prefix"), None);
    assert_eq!(settings.get("restore_command"), Some(pull));
    drop(session);
    restored.stop();
    assert_eq!(check_pages(restored.data()).bad, []);
    // A quoted word passes through the shell unchanged.
    let word = holdfast_postgres::command_word(ODD_VALUE)
        .unwrap()
        .replace("%%", "%");
    let output = stdout_of(Command::new("/bin/sh").args(["-c", &format!("printf %s {word}")]));
    assert_eq!(output, ODD_VALUE);
}
