//! Tests which messages are stored, which tables need a copy, and which markers are vouched for.

use super::{
    super::{Decoder, Item, schema::Table},
    *,
};

const INSERT: &str = "table public.keyed: INSERT: id[integer]:1";

fn schema() -> Schema {
    let table = |name: &str| Table {
        quoted: name.into(),
        key: hex::encode(format!("public\0{name}")),
        has_key: name == "keyed",
        has_rows: true,
        is_ignored: name == "excluded_",
        is_unlogged: name == "unlogged",
        oid: name.len() as u32,
        file: (name == "keyed").then_some(100),
        columns: [(1, "id".into()), (2, "note".into())].into(),
        ..Table::default()
    };
    Schema {
        fingerprint: "f".into(),
        sequences: vec!["a".into(), "b".into()],
        tables: ["keyed", "keyless", "excluded_", "unlogged"].map(table).into(),
        ..Schema::default()
    }
}

fn tracker() -> Tracker {
    Tracker::new(schema(), "nonce")
}

/// Feeds a transaction that commits at the LSN `xid`, two seconds after the epoch.
fn commit(tracker: &mut Tracker, xid: u32, messages: &[&str]) -> Result<Option<Marker>, End> {
    tracker.feed(0, format!("BEGIN {xid}").as_bytes(), true)?;
    for message in messages {
        tracker.feed(0, message.as_bytes(), !message.ends_with("..."))?;
    }
    let text = format!("COMMIT {xid} (at 1970-01-01 00:00:02+00)");
    tracker.feed(xid.into(), text.as_bytes(), true)
}

fn mark(tracker: &mut Tracker, xid: u32, content: &str) -> Option<Marker> {
    let len = content.len();
    let text = format!("message: transactional: 1 prefix: holdfast, sz: {len} content:{content}");
    commit(tracker, xid, &[&text]).unwrap()
}

fn probe(number: u64, xmax: u32, running: &[u32]) -> Probe {
    Probe {
        number,
        sequences: Some(vec![None, Some(number.cast_signed())]),
        visible: Visible {
            xmax,
            running: running.iter().copied().collect(),
        },
        ..Probe::default()
    }
}

fn stored(tracker: &mut Tracker) -> Vec<String> {
    let (mut decoder, mut entries) = (Decoder::new(), Vec::new());
    while let Some(record) = tracker.encoder.take_record() {
        let fed = decoder.feed_items(0, &record, |_, item| {
            let names = |names: Vec<&str>| names.join(",");
            entries.push(match item {
                Item::Entry(Entry::Begin { .. }) => "begin".into(),
                Item::Entry(Entry::Change(text) | Entry::Sequences(text)) => {
                    String::from_utf8_lossy(text).into_owned()
                }
                Item::Entry(Entry::Commit { lsn, .. }) => format!("commit {lsn}"),
                Item::Entry(Entry::Vouch { lsn, .. }) => format!("vouch {lsn}"),
                Item::Note(Note::Skipped { table, reason }) => format!("skipped {} {reason:?}", table.quoted),
                Item::Note(Note::Omitted(table)) => format!("omitted {}", table.quoted),
                Item::Note(Note::Undone(id)) => format!("undone {id}"),
                Item::Note(Note::Dropped(objects)) => {
                    format!(
                        "dropped {}",
                        names(
                            objects
                                .iter()
                                .map(|object| object.column.as_deref().unwrap_or(&object.table.quoted))
                                .collect()
                        )
                    )
                }
                Item::Note(Note::Changed { tables, .. }) => {
                    format!(
                        "changed {}",
                        names(tables.iter().map(|changed| changed.table.quoted()).collect())
                    )
                }
                Item::Note(Note::CopyStarted(order)) if order.fingerprint.is_some() => {
                    "copy definitions".into()
                }
                Item::Note(Note::CopyStarted(order)) => format!(
                    "copy {}",
                    names(order.tables.iter().map(|table| table.quoted()).collect())
                ),
                _ => return Ok(()),
            });
            Ok(())
        });
        fed.unwrap();
    }
    entries
}

#[test]
fn a_change_is_stored_or_ignored_or_noted_as_skipped() {
    let (is_stored, is_ignored) = (None, Some(""));
    for (text, note) in [
        (INSERT, is_stored),
        ("table public.keyed: UPDATE: id[integer]:1", is_stored),
        ("table public.keyless: INSERT: id[integer]:1", is_stored),
        (
            "table public.keyless: UPDATE: old-key: id[integer]:1 new-tuple: id[integer]:2",
            is_stored,
        ),
        (
            "table public.excluded_, public.keyed: TRUNCATE: (no-flags)",
            Some("table public.excluded_, public.keyed: TRUNCATE: (no-flags)|omitted public.excluded_"),
        ),
        ("table public.excluded_: DELETE: (no-tuple-data)", is_ignored),
        ("table public.excluded_: INSERT: v[text]:'...", is_ignored),
        (
            "message: transactional: 1 prefix: holdfast, sz: 99999999 content:...",
            is_ignored,
        ),
        (
            "message: transactional: 1 prefix: holdfast.undo, sz: 2 content:id",
            Some("undone id"),
        ),
        (
            "table public.keyless: UPDATE: id[integer]:1",
            Some("skipped keyless NoKey"),
        ),
        (
            "table public.keyless: DELETE: (no-tuple-data)",
            Some("skipped keyless NoKey"),
        ),
        (
            "table public.keyed: INSERT: v[text]:'...",
            Some("skipped keyed TooLarge"),
        ),
        (
            "table renamed.keyed: INSERT: id[integer]:1",
            Some("skipped keyed Unknown|omitted renamed.keyed"),
        ),
        (
            "table public.new: INSERT: id[integer]:1",
            Some("omitted public.new"),
        ),
        (
            "table public.unlogged: INSERT: id[integer]:1",
            Some("omitted public.unlogged"),
        ),
    ] {
        let mut tracker = tracker();
        commit(&mut tracker, 7, &[text]).unwrap();
        let expected = format!("begin|{}|commit 7", note.unwrap_or(text));
        assert_eq!(
            stored(&mut tracker).join("|"),
            expected.repeat((note != is_ignored).into()),
            "{text}"
        );
    }
    assert_eq!(commit(&mut tracker(), 7, &["BEGIN 8"]), Err(End::Unreadable));
}

/// The items after the transaction 7, which is empty, when a probe finds a changed schema.
fn after_change(change: impl FnOnce(&mut Vec<Table>)) -> String {
    after_insertion("excluded_", change)
}

/// As [`after_change`], and the transaction 6 inserts into this table.
fn after_insertion(table: &str, change: impl FnOnce(&mut Vec<Table>)) -> String {
    let (mut tracker, mut later) = (tracker(), schema());
    later.fingerprint = "later".into();
    change(&mut later.tables);
    let insertion = format!("table public.{table}: INSERT: id[integer]:1");
    commit(&mut tracker, 6, &[&insertion]).unwrap();
    commit(&mut tracker, 7, &[]).unwrap();
    let marker = mark(&mut tracker, 9, "nonce 1 1").unwrap();
    tracker.observe(&Arc::new(
        probe(1, 99, &[]).with_schema(Arc::new(later), &[None, None]),
    ));
    assert_eq!(tracker.try_vouch(marker), Ok(true));
    stored(&mut tracker).join("|").replace("|[]|vouch 9", "")
}

#[test]
fn a_schema_change_copies_only_the_affected_tables_and_dates_the_drops() {
    assert_eq!(after_change(|_| ()), "changed |copy definitions");
    assert_eq!(
        after_change(|tables| tables[1].xids = [7].into()),
        "changed keyless|copy keyless|copy definitions"
    );
    assert_eq!(
        after_change(|tables| drop(tables.remove(0))),
        "changed keyed|begin|dropped keyed|commit 7|copy definitions"
    );
    let drop_column = |tables: &mut Vec<Table>| {
        tables[0].columns.remove(&2);
        tables[0].dropped_by = [(2, 6)].into();
        tables[0].xids = [6].into();
    };
    assert_eq!(
        after_change(drop_column),
        "changed keyed|begin|dropped note|commit 6|copy keyed|copy definitions"
    );
}

#[test]
fn a_drop_notes_the_names_that_its_table_may_have_had() {
    let is_noted = |change: &dyn Fn(&mut Table)| {
        let items = after_insertion("new", |tables| change(&mut tables[0]));
        let (_, drop) = items.split_once("|dropped ").unwrap();
        drop.contains("omitted public.new")
    };
    let replace = |table: &mut Table| {
        table.oid = 100;
        table.schema = "public".into();
    };
    let rename = |table: &mut Table, xid: u32| {
        table.key = hex::encode("public\0new");
        table.named_by = Some(xid);
    };
    let drop_column = |table: &mut Table| {
        table.columns.remove(&2);
        table.dropped_by = [(2, 7)].into();
        table.xids = [7].into();
    };
    assert!(is_noted(&replace));
    assert!(!is_noted(&|table: &mut Table| {
        replace(table);
        table.first_name = Some("new".into());
    }));
    for (xid, is_later) in [(6, false), (7, true)] {
        let is_alias = is_noted(&|table: &mut Table| {
            replace(table);
            rename(table, xid);
        });
        assert_eq!(is_alias, is_later);
    }
    assert!(!is_noted(&drop_column));
    assert!(is_noted(&|table: &mut Table| {
        rename(table, 6);
        drop_column(table);
    }));
}

#[test]
fn a_column_is_dropped_by_its_own_transaction_and_not_by_an_earlier_alteration() {
    let items = after_change(|tables| {
        tables[0].columns.remove(&2);
        tables[0].dropped_by = [(2, 7)].into();
        tables[0].xids = [6, 7].into();
    });
    assert!(items.contains("dropped note|commit 7"), "{items}");
}

#[test]
fn a_column_that_a_subtransaction_dropped_is_not_dated_before_its_parent() {
    let items = after_change(|tables| {
        tables[0].columns.remove(&2);
        tables[0].dropped_by = [(2, 8)].into();
        tables[0].xids = [6, 8].into();
    });
    assert!(items.contains("dropped note|commit 7"), "{items}");
}

#[test]
fn a_marker_needs_a_later_probe_that_saw_every_earlier_commit() {
    let mut tracker = tracker();
    assert_eq!(mark(&mut tracker, u32::MAX, "other 1 1500"), None);
    let first = mark(&mut tracker, 5, "nonce 1 1500").unwrap();
    assert!(!tracker.vouch(first));
    tracker.observe(&Arc::new(probe(1, 6, &[u32::MAX])));
    assert!(!tracker.vouch(first));

    let second = mark(&mut tracker, 6, "nonce 2 2500").unwrap();
    assert_eq!((first.time, second.time), (1500, 2000));
    let mut locked = probe(2, 7, &[]);
    locked.sequences = None;
    tracker.observe(&Arc::new(locked));
    assert!(!tracker.vouch(second));
    assert!(stored(&mut tracker).is_empty());

    // A probe that is ahead of the stream covers earlier markers, but not later ones.
    tracker.observe(&Arc::new(probe(4, 99, &[])));
    for number in 3..=5 {
        let marker = mark(&mut tracker, 10 + number, &format!("nonce {number} 1")).unwrap();
        assert_eq!(tracker.vouch(marker), number <= 4);
    }
    assert_eq!(
        stored(&mut tracker),
        [r#"[["a",null,false],["b",4,true]]"#, "vouch 13", "[]", "vouch 14"]
    );
}

#[test]
fn a_new_file_needs_a_truncation_by_the_same_transaction() {
    let truncate = "table public.keyed: TRUNCATE: (no-flags)";
    for (messages, xid, command, is_explained) in [
        (&[truncate][..], 7, 50, true),
        (&[truncate, INSERT][..], 7, 0, true),
        (&[truncate, INSERT, INSERT][..], 7, 8, false),
        (&[truncate][..], 8, 1, false),
        (&[INSERT][..], 7, 1, false),
        (&[][..], 7, 1, false),
    ] {
        let mut rewritten = probe(1, 99, &[]);
        rewritten.files.push(File {
            table: "keyed".len() as u32,
            number: 101,
            xid,
            command: Some(command),
        });
        let rewritten = Arc::new(rewritten);
        for is_before_marker in [true, false] {
            let mut tracker = tracker();
            if is_before_marker {
                commit(&mut tracker, 7, messages).unwrap();
            }
            let first = mark(&mut tracker, 9, "nonce 1 1").unwrap();
            tracker.observe(&rewritten);
            assert_eq!(tracker.vouch(first), is_explained && is_before_marker);
            if !is_before_marker {
                commit(&mut tracker, 7, messages).unwrap();
            }
            let second = mark(&mut tracker, 10, "nonce 2 1").unwrap();
            let files = rewritten.files.clone();
            tracker.observe(&Arc::new(Probe {
                files,
                ..probe(2, 99, &[])
            }));
            assert!(tracker.vouch(second));
            let is_copied = stored(&mut tracker).contains(&"copy keyed".into());
            assert_eq!(is_copied, !is_explained, "{messages:?}");
            assert_eq!(tracker.file_sum(), 101);
        }
    }
}
