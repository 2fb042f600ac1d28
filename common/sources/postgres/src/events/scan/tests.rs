//! Tests of the memory bound of a scan.

use super::*;
use crate::events::versions::RowChange;

#[test]
fn the_row_changes_of_open_transactions_count_as_memory() {
    let mut state = AccidentScan::new(PgVersion::V15, Lsn(0)..=Lsn(0), None).state;
    let change = RowChange {
        at: 0,
        old: Some((0, 1)),
        new: None,
    };
    for (xid, rows) in [(1, 10_000), (2, 10)] {
        let written = state.written.entry((xid, FileId::default())).or_default();
        written.add(Some(vec![change; rows].as_slice()));
    }
    let memory = state.memory();
    assert!(memory > 10_000 * size_of::<RowChange>());

    state.limit_memory(memory - 1);
    let known = Vec::from_iter(state.written.values().map(|written| written.in_order().is_some()));
    assert_eq!(known, [false, true]);
    assert_eq!(state.end, None);

    state.limit_memory(0);
    assert_eq!(state.end, Some(ScanEnd::OutOfMemory));
}
