//! Fuzzes the search for accidents in WAL. The input is a version, then a catalog page, then records. The records are
//! given valid headers and checksums, so that they reach the decoders.

#![no_main]

use holdfast_postgres::{
    AccidentScan, BackupFiles, DatabaseFiles, Lsn, MarkScan, PAGE_LEN, PgVersion, SegmentSize, TimelineId,
};
use libfuzzer_sys::fuzz_target;
use std::{convert::Infallible, io::Write};

const START: u64 = 1 << 20;
/// The WAL is one page of the largest size, so that no record has to be split.
const WAL_PAGE_LEN: usize = 64 * 1024;

/// A backup in which `pg_class` and `pg_database` are in file 0, `pg_attribute` is in file 1, and every file has the
/// same page.
struct UniformFiles<'a>(&'a [u8]);

impl BackupFiles for UniformFiles<'_> {
    type Error = Infallible;

    fn read(&mut self, _: Option<&[u8]>, name: &str, out: &mut dyn Write) -> Result<(), Infallible> {
        let map = [0_u32, 3, 1259, 0, 1262, 0, 1249, 1]
            .map(u32::to_le_bytes)
            .concat();
        let content = if name == "pg_filenode.map" { &map } else { self.0 };
        out.write_all(content).unwrap();
        Ok(())
    }
}

/// Splits off a part that its length precedes.
fn part<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (len, rest) = input.split_first_chunk()?;
    let found;
    (found, *input) = rest.split_at(usize::from(u16::from_le_bytes(*len)).min(rest.len()));
    Some(found)
}

/// Each part is a transaction ID, a record type, a resource manager and the record's body.
fn wal(version: PgVersion, mut input: &[u8]) -> Vec<u8> {
    let mut page = version.wal_magic().to_le_bytes().to_vec();
    page.extend([2, 0, 1, 0, 0, 0]);
    page.extend([START, 0, 0].map(u64::to_le_bytes).concat());
    page.extend([1 << 20, WAL_PAGE_LEN as u32].map(u32::to_le_bytes).concat());
    let mut previous = 0_u64;
    while let Some([xid, info, manager, body @ ..]) = part(&mut input) {
        let mut header = [24 + body.len() as u32, u32::from(*xid)]
            .map(u32::to_le_bytes)
            .concat();
        header.extend(previous.to_le_bytes());
        header.extend([*info, *manager, 0, 0]);
        header.extend(crc32c::crc32c_append(crc32c::crc32c(body), &header).to_le_bytes());
        previous = START + page.len() as u64;
        page.extend(header.iter().chain(body));
        page.resize(page.len().next_multiple_of(8), 0);
    }
    page.resize(WAL_PAGE_LEN, 0);
    page
}

fuzz_target!(|bytes: &[u8]| {
    let Some((version, mut input)) = bytes.split_first() else {
        return;
    };
    let version = PgVersion::ALL[usize::from(*version) % PgVersion::ALL.len()];
    let mut catalog = part(&mut input).unwrap_or_default().to_vec();
    catalog.resize(PAGE_LEN, 0);
    let (wal, segment) = (
        wal(version, input),
        SegmentSize::MIN.segment_at(TimelineId::FIRST, Lsn(START)),
    );

    let scan = |tracked| {
        let mut scan = AccidentScan::new(version, Lsn(START)..=Lsn(START), Some(1));
        for database in [0, 1] {
            let mut listing = DatabaseFiles::default();
            listing.add(b"dir", b"pg_filenode.map", 0);
            listing.add(b"dir", b"0", PAGE_LEN as u64);
            listing.add(b"dir", b"1", PAGE_LEN as u64);
            let Ok(()) = scan.load(&mut UniformFiles(&catalog), database, listing);
        }
        scan.report_all(0..=u64::MAX);
        if let Some(commit) = tracked {
            scan.track(commit, false);
        }
        scan.begin(segment);
        scan.write_all(&wal).unwrap();
        scan.finish();
        scan
    };
    let summaries = scan(None).take_summaries();
    // A restore must find the record of every listed transaction again.
    for summary in &summaries {
        assert!(!summary.damage.is_empty() || !summary.lesser.is_empty());
        let mut search = MarkScan::new(summary.stop);
        search.begin(segment);
        search.write_all(&wal).unwrap();
        assert_eq!(search.is_found(), Some(true));
    }
    if let Some(last) = summaries.last()
        && let Ok(incident) = scan(Some(last.stop)).take_incident(TimelineId::FIRST, 0)
    {
        assert!(incident.steps.is_sorted_by(|one, next| one.last < next.first));
    }
});
