//! Fuzzes the parsers of PostgreSQL's files, such as configuration files that include themselves, timeline histories,
//! backup labels, incremental files and WAL segments.

#![no_main]

use holdfast_postgres::{
    BackupLabel, ConfigFiles, ConfigSyntax, ControlFile, FlatConfig, IncrementalFile, Lineage, Lsn, PAGE_LEN,
    PgVersion, RecoveryTarget, SegmentSize, SettingsFile, TablespaceMap, TargetScan, TimelineHistory,
    TimelineId, WalSurvey,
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

/// Parses `bytes` as a header, and as the numbers in a header whose other fields and length are valid.
fn check_incremental_file(bytes: &[u8]) {
    const BLOCKS_PER_FILE: u32 = 1 << 17;
    let _ = IncrementalFile::original_path(bytes);
    let _ = IncrementalFile::parse(bytes, bytes.len() as u64, BLOCKS_PER_FILE);
    let count = (bytes.len() / 4).saturating_sub(1);
    let mut header = [0xd3ae_1f0d, count as u32].map(u32::to_le_bytes).concat();
    header.extend(&bytes[..bytes.len() / 4 * 4]);
    if count > 0 {
        header.resize(header.len().next_multiple_of(PAGE_LEN), 0);
    }
    let file_len = (header.len() + count * PAGE_LEN) as u64;
    if let Ok(file) = IncrementalFile::parse(&header, file_len, BLOCKS_PER_FILE) {
        let end = file.block_count();
        assert!(end <= BLOCKS_PER_FILE && file.blocks.len() == count);
        assert!(file.blocks.iter().all(|block| *block < end));
        let first = end.saturating_sub(3);
        let has_all = (first..end).all(|block| file.blocks.binary_search(&block).is_ok());
        assert_eq!(file.has_all_from(first), has_all);
    }
}

/// Reads each line as the name of a record, without its prefix. A server with the surviving history never contradicts them.
fn check_lineage(text: &str) {
    let names = Vec::from_iter(text.lines().map(|line| format!("branch.{line}")));
    let lineage = Lineage::new(names.iter().map(|name| (name.as_str(), 0)));
    if let Some(history) = lineage
        .newest()
        .and_then(|(record, _)| lineage.history(record.timeline))
    {
        assert_eq!(lineage.replacement(&history, None), None);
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
    check_lineage(&String::from_utf8_lossy(bytes));
    if let Ok(map) = TablespaceMap::parse(bytes) {
        assert_eq!(TablespaceMap::parse(&map.render()).unwrap(), map);
    }
    let _ = BackupLabel::parse(bytes, SegmentSize::MIN);
    let _ = ControlFile::decode(bytes);
    check_incremental_file(bytes);

    let from = Lsn(1 << 20);
    let segment = SegmentSize::MIN.segment_at(timeline, from);
    // A WAL survey must give the same result whether it gets the bytes at once or in small pieces.
    let [whole, in_pieces] = [usize::MAX, 37].map(|piece| {
        let mut survey = WalSurvey::replayed_from(from)
            .checking(None)
            .finding_unlogged(PgVersion::V15);
        survey.begin(segment);
        bytes
            .chunks(piece)
            .for_each(|part| survey.write_all(part).unwrap());
        (survey.wal_break(), survey.commits(), survey.tablespaces().len())
    });
    assert_eq!(whole, in_pieces);
    let [whole, in_pieces] = [usize::MAX, 37].map(|piece| {
        let mut watch = holdfast_postgres::WalWatch::default();
        watch.begin(segment);
        bytes.chunks(piece).for_each(|part| watch.add(part));
        (watch.unlogged_databases(), watch.becomes_minimal())
    });
    assert_eq!(whole, in_pieces);
    if let Some(mut scan) = TargetScan::new(&RecoveryTarget::Name("point".into()), true, from, segment) {
        let _ = scan.write_all(bytes);
    }
});
