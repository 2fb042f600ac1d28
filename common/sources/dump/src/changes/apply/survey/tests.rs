//! Tests which changes, copies and definitions lead to a target.

use super::*;
use crate::changes::{
    Cut,
    note::{ChangedTable, CopyOrder},
};
use holdfast_core::{StreamId, StreamPosition};

const BEGIN: Entry<'_> = Entry::Begin { xid: 1 };
const CHANGE: Entry<'_> = Entry::Change(b"");

/// A commit whose LSN and time are both `point`.
const fn commit(point: u64) -> Entry<'static> {
    Entry::Commit {
        lsn: point,
        time_us: point as i64,
    }
}

const fn vouch(point: u64, fingerprint: &str) -> Entry<'_> {
    Entry::Vouch {
        lsn: point,
        time_us: point as i64,
        fingerprint,
    }
}

/// The index of an entry is its offset. The base is at 10.
#[rustfmt::skip]
const STREAM: [Entry<'_>; 19] = [
    BEGIN, CHANGE, commit(10),
    BEGIN, CHANGE, commit(20),
    BEGIN, CHANGE,
    Entry::Sequences(br#"[["s", 1, true]]"#), vouch(30, "base"),
    BEGIN, CHANGE, commit(40),
    Entry::Sequences(br#"[["s", 2, true]]"#), vouch(50, "base"),
    BEGIN, CHANGE, commit(60),
    vouch(70, "other"),
];

fn base() -> Base {
    let base = r#"{"position": POSITION, "lsn": 10, "time_us": 10, "fingerprint": "base", "from_dump": []}"#;
    let position = StreamPosition {
        stream: StreamId(1),
        offset: 0,
    };
    let base = base.replace("POSITION", &serde_json::to_string(&position).unwrap());
    Base::parse(base.as_bytes()).unwrap().unwrap()
}

fn select(target: Target, len: usize) -> Result<Option<Selection>> {
    let base = base();
    let mut survey = Survey::new(&base, target);
    for (offset, entry) in (0..).zip(&STREAM[..len]) {
        survey.push(offset, *entry)?;
    }
    Ok(survey.finish())
}

#[test]
fn only_complete_and_vouched_transactions_after_the_base_are_selected() {
    for (target, expected, time_us, is_target) in [
        (Target::Newest, &[4, 11][..], 50, true),
        (Target::Time(19), &[], 19, true),
        (Target::Time(20), &[4], 20, true),
        (Target::Time(39), &[4], 39, true),
        (Target::Time(50), &[4, 11], 50, true),
        (Target::Time(55), &[4, 11], 50, false),
        (Target::Before(12), &[4], 39, true),
        (Target::Before(17), &[4, 11], 50, false),
        (Target::Lsn(40), &[4, 11], 50, true),
    ] {
        let selection = select(target, STREAM.len()).unwrap().unwrap();
        let changes = (0..).zip(STREAM).filter(|(_, entry)| *entry == CHANGE);
        let offsets = changes.map(|(offset, _)| offset);
        let selected: Vec<u64> = offsets.filter(|offset| selection.contains(*offset)).collect();
        assert_eq!(selected, expected, "{target:?}");
        assert_eq!(selection.stop.changes, expected.len() as u64, "{target:?}");
        let outcome = (selection.stop.time_us, selection.is_target);
        assert_eq!(outcome, (time_us, is_target), "{target:?}");
    }
    assert!(select(Target::Newest, 9).unwrap().is_none());
    // The base contains the first of these events, and the second is not a commit.
    assert!(select(Target::Before(2), 19).is_err() && select(Target::Before(4), 19).is_err());
}

#[test]
fn a_time_after_a_schema_change_is_exact_from_the_snapshot_of_its_finished_copy() {
    let table = TableName::from_key(b"public\0t");
    let tables = vec![ChangedTable {
        table: table.clone(),
        needs_copy: true,
        since_lsn: None,
        layout: None,
    }];
    let order = CopyOrder {
        id: 1,
        fingerprint: Some("other".into()),
        tables: vec![table.clone()],
    };
    let cut = Cut {
        lsn: 45,
        time_us: 45,
        ..Cut::default()
    };
    let entries = |entries: &[Entry<'static>]| Vec::from_iter(entries.iter().copied().map(Item::Entry));
    let stream = [
        entries(&[vouch(20, "base"), BEGIN, CHANGE, commit(30)]),
        vec![Item::Note(Note::Changed {
            fingerprint: "other".into(),
            tables,
        })],
        entries(&[vouch(40, "other")]),
        vec![Item::Note(Note::CopyStarted(order))],
        entries(&[BEGIN, CHANGE, commit(50), vouch(60, "other")]),
        vec![Item::Note(Note::CopyFinished { id: 1, cut })],
    ]
    .concat();
    let (base, mut exact) = (base(), [Vec::new(), Vec::new()]);
    for (len, exact) in (stream.len() - 1..).zip(&mut exact) {
        for time in [20, 21, 35, 44, 45, 60] {
            let mut survey = Survey::new(&base, Target::Time(time));
            for (offset, item) in (0..).zip(&stream[..len]) {
                survey.push_item(offset, item.clone()).unwrap();
            }
            let findings = survey.findings();
            match findings.exact {
                Some(selection) => exact.push((time, selection.sources.rows.contains_key(&table))),
                None => assert!(
                    findings.exact_until_us == Some(20)
                        && findings.unverified.unwrap().definitions_offset() == 0
                ),
            }
        }
    }
    assert_eq!(
        exact,
        [vec![(20, false)], vec![(20, false), (45, true), (60, true)]]
    );
}
