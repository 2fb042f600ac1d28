//! Tests when copies start, and which periods they leave unrecoverable.

use super::*;

fn name(name: &str) -> TableName {
    TableName::from_key(format!("public\0{name}").as_bytes())
}

fn alter(backlog: &mut Backlog, period: [UnixMillis; 2], table: &str) {
    let changed = ChangedTable {
        table: name(table),
        needs_copy: true,
        since_lsn: None,
        layout: None,
    };
    backlog.note_change(period, "altered".into(), true, &[changed]);
}

fn finish(backlog: &mut Backlog, orders: &[CopyOrder], millis: i64) {
    let cut = Cut {
        time_us: millis * 1000,
        ..Cut::default()
    };
    orders
        .iter()
        .for_each(|order| backlog.end_copy(order.id, Some(&cut)));
}

fn closed(backlog: &mut Backlog) -> Vec<[UnixMillis; 2]> {
    backlog
        .take_closed()
        .iter()
        .map(|gap| [gap.from, gap.to])
        .collect()
}

#[test]
fn a_gap_ends_at_the_snapshot_of_a_copy_that_no_later_change_has_outdated() {
    let (mut backlog, schema) = (Backlog::default(), Schema::default());
    alter(&mut backlog, [10, 20], "a");
    let first = backlog.start_copies(&schema, 100);
    alter(&mut backlog, [20, 30], "a");
    finish(&mut backlog, &first, 21);
    assert!(closed(&mut backlog).is_empty());
    assert_eq!(backlog.missing().as_deref(), Some("table public.a"));
    let second = backlog.start_copies(&schema, 200);
    assert!(backlog.start_copies(&schema, 300).is_empty());
    finish(&mut backlog, &second, 31);
    assert_eq!(closed(&mut backlog), [[10, 32], [20, 32]]);
    assert_eq!(backlog.missing(), None);
}

#[test]
fn failed_copies_are_retried_after_growing_pauses() {
    let (mut backlog, schema) = (Backlog::default(), Schema::default());
    alter(&mut backlog, [10, 20], "a");
    let mut is_attempt = |vouch: &u64| {
        let orders = backlog.start_copies(&schema, vouch * 2);
        orders.iter().for_each(|order| backlog.end_copy(order.id, None));
        !orders.is_empty()
    };
    assert_eq!(
        Vec::from_iter((1..200).filter(&mut is_attempt)),
        [1, 2, 4, 8, 16, 32, 64, 128, 192]
    );
}

#[test]
fn only_a_small_table_without_a_key_is_copied_and_at_most_once_in_a_pause() {
    let table = |table: &str, bytes| Table {
        key: name(table).key,
        bytes,
        ..Table::default()
    };
    let schema = Schema {
        tables: vec![table("small", 8192), table("large", 1 << 30)],
        ..Schema::default()
    };
    let (mut backlog, mut copies) = (Backlog::default(), Vec::new());
    for vouch in 1..=STALE_PAUSE + 1 {
        for table in ["small", "large"] {
            backlog.note_skip(&name(table), SkipReason::NoKey, vouch * 4);
        }
        let orders = backlog.start_copies(&schema, vouch * 4 + 2);
        finish(&mut backlog, &orders, 0);
        copies.extend(orders.into_iter().map(|order| (vouch, order.tables)));
    }
    assert_eq!(
        copies,
        [1, STALE_PAUSE + 1].map(|vouch| (vouch, vec![name("small")]))
    );
    assert!(backlog.gaps().is_empty() && backlog.problems().count() == 1);
    backlog.note_base(u64::MAX);
    assert_eq!(backlog.problems().count(), 0);
}

#[test]
fn an_outdated_table_is_a_problem_unless_its_copy_has_just_started() {
    let (mut backlog, schema) = (Backlog::default(), Schema::default());
    backlog.note_skip(&name("a"), SkipReason::TooLarge, 1);
    assert_eq!(backlog.problems().count(), 0);
    let orders = backlog.start_copies(&schema, 2);
    for vouch in 1..=STALE_PATIENCE {
        assert_eq!(backlog.problems().count(), 0);
        backlog.start_copies(&schema, 2 + vouch * 2);
    }
    assert_eq!(backlog.problems().count(), 1);
    finish(&mut backlog, &orders, 0);
    assert_eq!(backlog.problems().count(), 0);

    // The next copy waits for the pause.
    backlog.note_skip(&name("a"), SkipReason::TooLarge, 99);
    assert!(backlog.start_copies(&schema, 100).is_empty());
    assert_eq!(backlog.problems().count(), 1);
}

#[test]
fn a_failed_copy_is_divided_and_endless_failures_end_the_range() {
    let (mut backlog, schema, mut sizes) = (Backlog::default(), Schema::default(), Vec::new());
    for table in ["a", "b", "c", "d"] {
        alter(&mut backlog, [10, 20], table);
    }
    for vouch in 1..1000 {
        for order in backlog.start_copies(&schema, vouch * 2) {
            sizes.extend(order.fingerprint.is_none().then_some(order.tables.len()));
            backlog.end_copy(order.id, None);
        }
        if backlog.is_stuck() {
            break;
        }
    }
    assert_eq!(sizes, [4, 2, 1, 1, 1, 1, 1, 1, 1, 1]);
}
