//! Tests the scan with generated WAL, and with mutations of it. Real servers are tested end to end.

use super::*;
use crate::wal::image::{Compression, Image};
use crate::{
    Lsn, PgVersion, SegmentSize, TimelineId,
    wal::records::{
        LONG_PAGE_HEADER,
        test_wal::{self, PAGE, START},
    },
};
use holdfast_integration::seed::{self, Rng};
use holdfast_job::wal::Mark;
use std::{convert::Infallible, io::Write};

const DATABASE: u32 = 5;
const TABLE: u32 = 20_000;

fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn class_row(oid: u32, name: &str, file: u32) -> Vec<u8> {
    let mut row = vec![0; 140];
    row[..4].copy_from_slice(&oid.to_le_bytes());
    row[4..4 + name.len()].copy_from_slice(name.as_bytes());
    row[68..72].copy_from_slice(&2200_u32.to_le_bytes());
    row[88..92].copy_from_slice(&file.to_le_bytes());
    row[114..116].copy_from_slice(b"pr");
    row
}

/// A page of committed tuples.
fn page(rows: &[Vec<u8>]) -> Vec<u8> {
    let (mut page, mut upper) = (vec![0; PAGE], PAGE);
    page[12..14].copy_from_slice(&(24 + 4 * rows.len() as u16).to_le_bytes());
    for (index, row) in rows.iter().enumerate() {
        let len = 24 + row.len();
        upper -= len;
        page[upper] = 2;
        page[upper + 22] = 24;
        page[upper + 24..upper + len].copy_from_slice(row);
        let pointer = upper as u32 | (1 << 15) | ((len as u32) << 17);
        page[24 + 4 * index..][..4].copy_from_slice(&pointer.to_le_bytes());
    }
    page
}

struct Files(Vec<u8>);

impl BackupFiles for Files {
    type Error = Infallible;

    fn read(&mut self, _: Option<&[u8]>, name: &str, out: &mut dyn Write) -> Result<(), Infallible> {
        match name {
            "pg_filenode.map" => out.write_all(&words(&[0, 1, 1259, 1259])).unwrap(),
            "1259" => out.write_all(&self.0).unwrap(),
            _ => {}
        }
        Ok(())
    }
}

fn catalog() -> Vec<u8> {
    page(&[
        class_row(TABLE, "orders", TABLE),
        class_row(2611, "pg_inherits", 2611),
        class_row(2615, "pg_namespace", 2615),
    ])
}

/// A heap record that changes block 0 of a file.
fn heap(xid: u32, operation: u8, file: u32, data: &[u8], main: &[u8]) -> Vec<u8> {
    let mut record = vec![0; 24];
    record[4..8].copy_from_slice(&xid.to_le_bytes());
    (record[16], record[17]) = (operation, 10);
    record.extend([0, 0x20]);
    record.extend((data.len() as u16).to_le_bytes());
    record.extend(words(&[1663, DATABASE, file, 0]));
    record.extend([255, main.len() as u8]);
    record.extend(data.iter().chain(main));
    record
}

fn delete(xid: u32, file: u32, line: u32) -> Vec<u8> {
    heap(xid, 0x10, file, &[], &words(&[xid, line]))
}

fn logged(row: &[u8]) -> Vec<u8> {
    [&[0, 0, 0, 0, 24, 0], row].concat()
}

fn update_class(xid: u32, old_line: u32, new_line: u32, row: &[u8]) -> Vec<u8> {
    heap(
        xid,
        0x20,
        1259,
        &logged(row),
        &words(&[xid, old_line, 0, new_line]),
    )
}

fn end(xid: u32, operation: u8, children: &[u32]) -> Vec<u8> {
    let data = [words(&[0, 0, 2, children.len() as u32]), words(children)].concat();
    let mut record = test_wal::record(1, operation | 0x80, &data);
    record[4..8].copy_from_slice(&xid.to_le_bytes());
    record
}

/// Deletes, some of them rolled back; a rename; a rewrite; a truncation; and a drop.
fn workload() -> Vec<Vec<u8>> {
    let transient = class_row(20_001, "pg_temp_20000", 20_001);
    vec![
        delete(10, TABLE, 1),
        delete(11, TABLE, 2),
        delete(12, TABLE, 3),
        end(12, 0x20, &[]),
        end(10, 0, &[11]),
        update_class(13, 1, 4, &class_row(TABLE, "sales", TABLE)),
        end(13, 0, &[]),
        heap(14, 0, 1259, &logged(&transient), &[5, 0, 0]),
        update_class(14, 4, 6, &class_row(TABLE, "sales", 20_001)),
        delete(14, 1259, 5),
        end(14, 0, &[]),
        update_class(15, 6, 7, &class_row(TABLE, "sales", 20_002)),
        end(15, 0, &[]),
        delete(16, 1259, 7),
        end(16, 0x20, &[]),
        delete(17, 1259, 7),
        end(17, 0, &[]),
    ]
}

/// Links the records, adds their checksums, and lays them out in one page.
fn wal(mut records: Vec<Vec<u8>>) -> Vec<u8> {
    let (mut previous, mut at) = (0_u64, START + LONG_PAGE_HEADER as u64);
    for record in &mut records {
        let len = record.len() as u32;
        record[..4].copy_from_slice(&len.to_le_bytes());
        record[8..16].copy_from_slice(&previous.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&record[24..]), &record[..20]);
        record[20..24].copy_from_slice(&crc.to_le_bytes());
        (previous, at) = (at, at + u64::from(len).next_multiple_of(8));
    }
    let mut wal = test_wal::pages(&records).concat();
    wal[4] = 1;
    wal[32..40].copy_from_slice(&words(&[1 << 20, PAGE as u32]));
    wal
}

fn segment() -> crate::Segment {
    SegmentSize::MIN.segment_at(TimelineId::FIRST, Lsn(START))
}

fn scan(catalog: Vec<u8>, wal: &[u8]) -> AccidentScan {
    let mut scan = AccidentScan::new(PgVersion::V15, Lsn(START)..=Lsn(START), Some(2));
    let mut listing = DatabaseFiles::default();
    listing.add(b"base/5", b"pg_filenode.map", 512);
    listing.add(b"base/5", b"1259", PAGE as u64);
    scan.load(&mut Files(catalog), DATABASE, listing).unwrap();
    scan.begin(segment());
    scan.write_all(wal).unwrap();
    scan
}

#[test]
fn committed_damage_is_reported_under_the_name_of_its_time() {
    let wal = wal(workload());
    let mut scan = scan(catalog(), &wal);
    assert_eq!((scan.end(), scan.has_lost_names()), (None, false));
    let accidents = scan.take_accidents();
    let found = accidents.iter().map(|accident| {
        let [damage] = &accident.damage[..] else {
            panic!("{accident:?}")
        };
        let name = str::from_utf8(&damage.name).unwrap();
        let table = name.strip_prefix("(database 5).(schema 2200).").unwrap();
        (accident.xid, damage.kind, table, damage.rows)
    });
    assert_eq!(
        found.collect::<Vec<_>>(),
        [
            (10, DamageKind::Delete, "orders", Some(2)),
            (15, DamageKind::Truncate, "sales", None),
            (17, DamageKind::DropTable, "sales", None),
        ]
    );
    let stop = accidents[1].stop;
    let other_check = Mark {
        check: !stop.check,
        ..stop
    };
    let other_position = Mark {
        lsn: Lsn(stop.lsn.0 - 8),
        ..stop
    };
    for (mark, is_found) in [(stop, true), (other_check, false), (other_position, false)] {
        let mut search = MarkScan::new(mark);
        search.begin(segment());
        search.write_all(&wal).unwrap();
        assert_eq!(search.is_found(), Some(is_found));
    }
}

#[test]
fn a_missed_catalog_change_removes_names_instead_of_keeping_old_ones() {
    let rename = update_class(9, 99, 4, &class_row(TABLE, "sales", TABLE));
    let records = vec![
        rename,
        end(9, 0, &[]),
        delete(10, TABLE, 1),
        delete(10, TABLE, 2),
        end(10, 0, &[]),
    ];
    let mut scan = scan(catalog(), &wal(records));
    assert!(scan.has_lost_names());
    assert_eq!(
        scan.take_accidents()[0].damage[0].name,
        b"(database 5).(file 20000)"
    );
}

#[test]
fn nothing_after_a_damaged_record_is_reported() {
    let mut wal = wal(workload());
    wal[LONG_PAGE_HEADER + 30] ^= 1;
    let mut scan = scan(catalog(), &wal);
    assert!(scan.has_invalid_record());
    assert_eq!(scan.take_accidents(), []);
}

fn mutate(rng: &mut Rng, bytes: &mut [u8]) {
    let index = rng.index(bytes.len());
    bytes[index] = [0, 1, 0x10, 0x80, 0xff, rng.bits() as u8][rng.index(6)];
}

/// Records are mutated before their checksums are computed, so that the decoders see them.
#[test]
fn mutated_records_and_pages_cause_no_panic() {
    let mut rng = Rng::new(seed::of_run("mutated_records_and_pages_cause_no_panic"));
    let mut reported = 0;
    for _ in 0..seed::count(3000, 300_000) {
        let (mut records, mut catalog) = (workload(), catalog());
        for _ in 0..=rng.index(4) {
            let index = rng.index(records.len());
            let record = &mut records[index];
            match rng.index(6) {
                0 => record.truncate(24.max(rng.index(record.len()))),
                1 => (record[16], record[17]) = (rng.bits() as u8, rng.index(11) as u8),
                2 => mutate(&mut rng, &mut catalog[..40]),
                3 => mutate(&mut rng, &mut catalog[PAGE - 500..]),
                _ => mutate(&mut rng, record),
            }
        }
        let accidents = scan(catalog, &wal(records)).take_accidents();
        assert!(accidents.iter().all(|accident| !accident.damage.is_empty()));
        reported += accidents.len();
    }
    assert!(reported > 0);
}

#[test]
fn mutated_images_yield_a_whole_page_or_none() {
    let mut rng = Rng::new(seed::of_run("mutated_images_yield_a_whole_page_or_none"));
    // One literal and a match of 31 more bytes.
    let pglz = vec![0b10, 7, 0x0f, 1, 13];
    let lz4 = vec![0x1f, 7, 1, 0, 7, 0x50, 7, 7, 7, 7, 7];
    let zstd = zstd::bulk::compress(&[7; 32], 1).unwrap();
    let page_of = |bytes: &[u8], compression| {
        let image = Image {
            bytes,
            hole_offset: 16,
            hole_len: PAGE - 32,
            compression: Some(compression),
        };
        image.page()
    };
    for (bytes, compression) in [
        (pglz, Compression::Pglz),
        (lz4, Compression::Lz4),
        (zstd, Compression::Zstd),
    ] {
        let expected = [&[7; 16][..], &[0; PAGE - 32], &[7; 16]].concat();
        assert_eq!(page_of(&bytes, compression), Some(expected));
        for _ in 0..seed::count(1000, 100_000) {
            let mut mutated = bytes.clone();
            mutate(&mut rng, &mut mutated);
            assert!(page_of(&mutated, compression).is_none_or(|page| page.len() == PAGE));
        }
    }
}
