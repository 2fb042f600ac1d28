//! Scans WAL before replay for corruption, new tablespaces and unlogged tables, raised limits, and commits.
//!
//! When a server replays `CREATE TABLESPACE`, it creates and fills the directory named in the record, whatever that
//! directory contains. On the host that produced the WAL, this is the original server's own directory. A caller that
//! replays WAL on that host must therefore look for such records first.

use crate::{
    control_file::StandbyLimits,
    segment::Segment,
    version::PgVersion,
    wal::{
        check::{WalBreak, WalCheck},
        minimal_wal::is_change_to_minimal,
        pages::Pages,
        records::{PARAMETER_CHANGE, Record, RecordKind, Records, TRANSACTIONS, u32_at},
        unlogged::UnloggedFiles,
    },
};
use holdfast_core::UnixMillis;
use holdfast_job::wal::Lsn;
use std::io::{self, Write};

/// Record types that commit an ordinary or a prepared transaction.
const COMMITS: [u8; 2] = [0x00, 0x30];
/// Number of bytes to capture from commit and parameter change records.
const SHORT_CAPTURE_LEN: usize = 64;
/// The record that creates a tablespace.
const CREATE_TABLESPACE: RecordKind = RecordKind { manager: 5, info: 0 };
/// Number of bytes to capture from such a record. A path has at most 1024.
const TABLESPACE_CAPTURE_LEN: usize = 2048;

/// A tablespace that the WAL creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MadeTablespace {
    /// The tablespace's OID.
    pub oid: u32,
    /// The location, which is empty for a tablespace inside the data directory. `None` if the record could not be
    /// parsed.
    pub location: Option<Vec<u8>>,
}

/// A committed transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commit {
    /// The start of the commit record.
    pub lsn: Lsn,
    /// The commit time, by the server's clock.
    pub at: UnixMillis,
}

/// Scans consecutive segments, whose bytes are passed in through `Write`.
#[derive(Debug, Default)]
pub struct WalSurvey {
    /// Records that start before `from` or after `until` are not replayed.
    from: u64,
    until: Option<Lsn>,
    pages: Pages,
    records: Records,
    /// Whether the end of the WAL in the current segment has been reached.
    has_ended: bool,
    /// The corruption check, if `checking` has enabled it.
    check: Option<WalCheck>,
    /// The start of the last record seen.
    last_record_start: Option<u64>,
    /// Whether the first replayed record points to the preceding record. `None` until that record has been seen.
    is_chained: Option<bool>,
    tablespaces: Vec<MadeTablespace>,
    /// Set by `finding_unlogged`.
    unlogged: Option<UnloggedFiles>,
    limits: Option<StandbyLimits>,
    last_before_minimal: Option<Lsn>,
    /// The first and the last commit.
    commits: Option<(Commit, Commit)>,
    last_chained_commit: Option<Lsn>,
}

impl WalSurvey {
    /// Creates a survey of the WAL from `position`, where replay starts. This is usually in the middle of a segment.
    pub fn replayed_from(position: Lsn) -> Self {
        Self {
            from: position.0,
            ..Self::default()
        }
    }

    /// Ignores records that start after `until`.
    #[must_use]
    pub fn until(self, until: Option<Lsn>) -> Self {
        Self { until, ..self }
    }

    /// Also checks that replay gets past the last record that starts at or before `until`, or past all records if it is
    /// `None`.
    #[must_use]
    pub fn checking(self, until: Option<Lsn>) -> Self {
        Self {
            records: Records::with_checksums(),
            check: Some(WalCheck::new(self.from, until)),
            ..self
        }
    }

    /// Also searches for new unlogged relations.
    #[must_use]
    pub fn finding_unlogged(self, version: PgVersion) -> Self {
        Self {
            unlogged: Some(UnloggedFiles::new(version)),
            ..self
        }
    }

    /// Whether the WAL creates an unlogged relation and does not drop it, if that search is enabled.
    pub fn leaves_unlogged(&self) -> bool {
        self.unlogged.as_ref().is_some_and(UnloggedFiles::remain)
    }

    /// Returns where replay would end early, if checking is enabled.
    pub fn wal_break(&self) -> Option<WalBreak> {
        self.check.as_ref()?.wal_break()
    }

    /// If the checked WAL has a start with `wal_level = minimal`, at which replay fails, returns the record before it.
    pub fn last_before_minimal(&self) -> Option<Lsn> {
        self.last_before_minimal
    }

    /// Returns the end of the last record that replay would apply, if checking is enabled.
    pub fn replayable_end(&self) -> Option<Lsn> {
        self.check.as_ref()?.replayable_end()
    }

    /// Whether checking has found the record at which replay would end.
    pub fn has_replay_ended(&self) -> bool {
        self.check.as_ref().is_some_and(WalCheck::has_chain_ended)
    }

    /// Starts the next segment.
    pub fn begin(&mut self, segment: Segment) {
        self.pages = Pages::new(segment);
        self.has_ended = false;
        if let Some(check) = &mut self.check {
            check.start_segment(segment);
        }
    }

    /// Whether no more WAL follows in the segment.
    pub fn is_at_end(&self) -> bool {
        self.pages.is_over()
    }

    /// Returns the tablespaces that the WAL creates.
    pub fn tablespaces(&self) -> &[MadeTablespace] {
        &self.tablespaces
    }

    /// Returns the highest limits with which the server was restarted, or `None` if they never changed.
    pub fn limits(&self) -> Option<StandbyLimits> {
        self.limits
    }

    /// The first and the last commit.
    pub fn commits(&self) -> Option<(Commit, Commit)> {
        self.commits
    }

    /// Returns the last commit that points to the preceding record. Leftovers in a recycled segment do not.
    pub fn last_chained_commit(&self) -> Option<Lsn> {
        self.last_chained_commit
    }

    /// Whether the first replayed record points to the preceding record.
    pub fn is_chained(&self) -> bool {
        self.is_chained == Some(true)
    }

    /// Scans one page. Returns `false` if no WAL follows in this segment.
    fn scan_page(&mut self, page: &[u8], position: u64) -> bool {
        let finds_unlogged = self.unlogged.is_some();
        let capture_len = |kind| match kind {
            kind if finds_unlogged && UnloggedFiles::capture_len(kind) > 0 => {
                UnloggedFiles::capture_len(kind)
            }
            CREATE_TABLESPACE => TABLESPACE_CAPTURE_LEN,
            kind if kind == PARAMETER_CHANGE || is_commit(kind) => SHORT_CAPTURE_LEN,
            _ => 0,
        };
        // The server does not read pages that end before the start of replay, so damage in them does not count.
        if self.check.is_some() && position.saturating_add(page.len() as u64) <= self.from {
            return true;
        }
        let mut records = std::mem::take(&mut self.records);
        let has_more = !self.has_ended
            && records.parse_page(page, position, capture_len, |record| self.scan_record(record));
        self.records = records;
        self.has_ended = !has_more;
        // The corruption check also reads beyond the apparent end of the WAL.
        let check_needs_more = self
            .check
            .as_mut()
            .is_some_and(|check| check.check_page(page, position, has_more));
        check_needs_more || has_more
    }

    /// Passes a record to the corruption check, and collects its facts if it is within the replayed range.
    fn scan_record(&mut self, record: &Record) {
        if let Some(check) = &mut self.check {
            check.check_record(record);
        }
        let previous = self.last_record_start.replace(record.at);
        if record.at < self.from || self.until.is_some_and(|until| record.at > until.0) {
            return;
        }
        self.is_chained
            .get_or_insert_with(|| record.previous() == previous);
        if let Some(unlogged) = &mut self.unlogged {
            unlogged.add(record);
        }
        if is_change_to_minimal(record) && self.check.as_ref().is_some_and(|check| check.needs(record)) {
            self.last_before_minimal = self.last_before_minimal.or(record.previous().map(Lsn));
        }
        match record.kind() {
            Some(CREATE_TABLESPACE) => self.tablespaces.push(parse_tablespace(record)),
            Some(PARAMETER_CHANGE) => {
                self.limits = self
                    .limits
                    .into_iter()
                    .chain(parse_limits(record))
                    .reduce(StandbyLimits::highest);
            }
            Some(kind) if is_commit(kind) => {
                if record.previous() == previous {
                    self.last_chained_commit = Some(Lsn(record.at));
                }
                if let Some(at) = record
                    .time_at(0)
                    .and_then(|micros| UnixMillis::try_from(micros / 1000).ok())
                {
                    let commit = Commit {
                        lsn: Lsn(record.at),
                        at,
                    };
                    self.commits = Some((self.commits.map_or(commit, |(first, _)| first), commit));
                }
            }
            _ => {}
        }
    }
}

/// Writes never fail. Data that is not WAL yields no results.
impl Write for WalSurvey {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut pages = std::mem::take(&mut self.pages);
        pages.feed(bytes, |page, position| self.scan_page(page, position));
        self.pages = pages;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_commit(kind: RecordKind) -> bool {
    kind.manager == TRANSACTIONS && COMMITS.contains(&(kind.info & 0x70))
}

fn parse_limits(record: &Record) -> Option<StandbyLimits> {
    let data = record.data()?;
    Some(StandbyLimits {
        max_connections: u32_at(data, 0)?,
        max_worker_processes: u32_at(data, 4)?,
        max_wal_senders: u32_at(data, 8)?,
        max_prepared_transactions: u32_at(data, 12)?,
        max_locks_per_transaction: u32_at(data, 16)?,
    })
}

fn parse_tablespace(record: &Record) -> MadeTablespace {
    let data = record.data().unwrap_or_default();
    let location = data.get(4..).and_then(|text| {
        let end = text.iter().position(|byte| *byte == 0)?;
        Some(text[..end].to_vec())
    });
    MadeTablespace {
        oid: u32_at(data, 0).unwrap_or(0),
        location,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::records::{
        LONG_PAGE_HEADER,
        test_wal::{PAGE, START, pages, record},
    };
    use proptest::prelude::*;

    const TABLESPACES: u8 = CREATE_TABLESPACE.manager;

    fn create(oid: u32, path: &str) -> Vec<u8> {
        let mut data = oid.to_le_bytes().to_vec();
        data.extend(path.as_bytes());
        data.push(0);
        record(TABLESPACES, 0, &data)
    }

    fn scan(pages: &[Vec<u8>]) -> Vec<MadeTablespace> {
        let mut scan = WalSurvey::default();
        for (number, page) in pages.iter().enumerate() {
            if !scan.scan_page(page, START + (number * PAGE) as u64) {
                break;
            }
        }
        scan.tablespaces().to_vec()
    }

    fn tablespace(oid: u32, path: &str) -> MadeTablespace {
        MadeTablespace {
            oid,
            location: Some(path.into()),
        }
    }

    #[test]
    fn only_create_tablespace_records_are_found() {
        let records = [
            record(10, 0, b"heap"),
            create(16384, "/srv/a"),
            record(TABLESPACES, 0x10, &16384_u32.to_le_bytes()),
            create(16385, ""),
            record(4, 0, b"/srv/database"),
        ];
        assert_eq!(
            scan(&pages(&records)),
            [tablespace(16384, "/srv/a"), tablespace(16385, "")]
        );
    }

    #[test]
    fn records_before_the_replay_start_are_ignored() {
        let records = [create(1, "/srv/before"), create(2, "/srv/behind")];
        let second = START + (LONG_PAGE_HEADER + records[0].len().next_multiple_of(8)) as u64;
        let found = |from| {
            let mut scan = WalSurvey::replayed_from(Lsn(from));
            assert!(!scan.scan_page(&pages(&records)[0], START));
            scan.tablespaces().to_vec()
        };
        assert_eq!(found(second), [tablespace(2, "/srv/behind")]);
        assert_eq!(found(second - 8), [tablespace(2, "/srv/behind")]);
        assert_eq!(found(second + 8), []);
        assert_eq!(found(START).len(), 2);
    }

    #[test]
    fn the_highest_of_each_limit_up_to_the_target_counts() {
        let change = |values: [u32; 5]| record(0, 0x60, &values.map(u32::to_le_bytes).concat());
        let page = pages(&[change([300, 8, 10, 0, 64]), change([100, 9, 10, 5, 64])]).remove(0);
        for (until, highest) in [
            (None, [300, 9, 10, 5, 64]),
            (Some(Lsn(START + 40)), [300, 8, 10, 0, 64]),
        ] {
            let mut survey = WalSurvey::default().until(until);
            survey.scan_page(&page, START);
            assert_eq!(
                survey.limits().unwrap().by_name().map(|(_, value)| value),
                highest
            );
        }
    }

    #[test]
    fn wal_is_chained_if_a_record_points_to_its_predecessor() {
        // The first record starts at offset 40. `previous` is the offset to which the second record points.
        for (previous, from, is_chained) in
            [(40, 41, true), (48, 41, false), (40, 0, false), (40, 999, false)]
        {
            let mut second = record(10, 0, b"second");
            second[8..16].copy_from_slice(&(START + previous).to_le_bytes());
            let mut survey = WalSurvey::replayed_from(Lsn(START + from));
            survey.scan_page(&pages(&[record(10, 0, b"first"), second])[0], START);
            assert_eq!(survey.is_chained(), is_chained, "{previous} {from}");
        }
    }

    #[test]
    fn data_after_the_end_of_the_wal_is_ignored() {
        let mut all = pages(&[record(10, 0, &vec![1; 9000]), create(1, "/srv/a")]);
        assert_eq!(scan(&all), [tablespace(1, "/srv/a")]);
        // Make the second page look like a leftover from a recycled segment.
        all[1][8] ^= 1;
        assert_eq!(scan(&all), []);
        let zeros = pages(&[record(0, 0x40, b"")]);
        assert_eq!(scan(&zeros), []);
    }

    #[test]
    fn an_unparsable_location_is_reported_as_unknown() {
        let broken = record(TABLESPACES, 0, &[1, 0, 0, 0, b'/', b'x']);
        let found = scan(&pages(&[broken]));
        assert_eq!((found[0].oid, found[0].location.clone()), (1, None));
    }

    proptest! {
        #[test]
        fn records_are_found_wherever_pages_end(lens in proptest::collection::vec(0..20_000_usize, 0..8), long in 1..1000_usize) {
            let path = format!("/{}", "x".repeat(long));
            let mut records: Vec<Vec<u8>> = lens.iter().map(|len| record(10, 0, &vec![7; *len])).collect();
            records.push(create(5, &path));
            records.push(record(10, 0, b"after"));
            records.push(create(6, "/b"));
            prop_assert_eq!(scan(&pages(&records)), [tablespace(5, &path), tablespace(6, "/b")]);
        }

        #[test]
        fn any_bytes_are_read_without_panic(bytes: Vec<u8>, page in proptest::collection::vec(any::<u8>(), 0..100)) {
            let mut scan = WalSurvey::default();
            let _ = scan.scan_page(&bytes, 0);
            let mut whole = pages(&[create(1, "/a")]).remove(0);
            whole[40..40 + page.len()].copy_from_slice(&page);
            let _ = scan.scan_page(&whole, START);
        }
    }
}
