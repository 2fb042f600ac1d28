//! Fuzzes the parsers of PostgreSQL's files, such as configuration files that include themselves, timeline histories,
//! backup labels and WAL segments.

#![no_main]

use holdfast_postgres::{
    BackupLabel, ConfigFiles, ConfigSyntax, ControlFile, FlatConfig, Lsn, RecoveryTarget, SegmentSize,
    SettingsFile, TablespaceMap, TargetScan, TimelineHistory, TimelineId, WalSurvey,
};
use libfuzzer_sys::fuzz_target;
use std::{
    ffi::OsString,
    io::{self, Write as _},
    path::Path,
};

/// A fake file system in which every file has this content and every directory has two files.
struct UniformFiles<'a>(&'a [u8]);

impl ConfigFiles for UniformFiles<'_> {
    fn read(&self, _: &Path) -> io::Result<Vec<u8>> {
        Ok(self.0.to_vec())
    }

    fn list(&self, _: &Path) -> io::Result<Vec<OsString>> {
        Ok(vec!["a.conf".into(), "b.conf".into()])
    }
}

fuzz_target!(|bytes: &[u8]| {
    let timeline = TimelineId::new(9).unwrap();
    for syntax in [ConfigSyntax::Settings, ConfigSyntax::Access] {
        let _ = FlatConfig::read(Path::new("/etc/main.conf"), syntax, &UniformFiles(bytes));
    }
    if let Ok(mut settings) = SettingsFile::parse(bytes) {
        settings.set("archive_mode", "it's off").unwrap();
        assert_eq!(settings.get("archive_mode").as_deref(), Some("it's off"));
    }
    if let Ok(history) = TimelineHistory::parse(timeline, bytes) {
        let again = TimelineHistory::parse(timeline, history.render().as_bytes()).unwrap();
        assert!(again.switches().eq(history.switches()));
    }
    if let Ok(map) = TablespaceMap::parse(bytes) {
        assert_eq!(TablespaceMap::parse(&map.render()).unwrap(), map);
    }
    let _ = BackupLabel::parse(bytes, SegmentSize::MIN);
    let _ = ControlFile::decode(bytes);

    let from = Lsn(1 << 20);
    let segment = SegmentSize::MIN.segment_at(timeline, from);
    // A WAL survey must give the same result whether it gets the bytes at once or in small pieces.
    let [whole, in_pieces] = [usize::MAX, 37].map(|piece| {
        let mut survey = WalSurvey::replayed_from(from).checking(None);
        survey.begin(segment);
        bytes
            .chunks(piece)
            .for_each(|part| survey.write_all(part).unwrap());
        (survey.wal_break(), survey.commits(), survey.tablespaces().len())
    });
    assert_eq!(whole, in_pieces);
    if let Some(mut scan) = TargetScan::new(&RecoveryTarget::Name("point".into()), true, from, segment) {
        let _ = scan.write_all(bytes);
    }
});
