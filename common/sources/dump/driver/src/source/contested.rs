//! Keeps the contested tables of each source from one attempt of a backup to the next.

use holdfast_core::SourceRef;
use holdfast_dump::backup::Contested;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// After a restart of the agent, the next yield finds a table again.
static BY_SOURCE: Mutex<BTreeMap<SourceRef, Contested>> = Mutex::new(BTreeMap::new());

/// The tables for which the source's dumps have yielded since the last one finished.
pub(super) fn of(source: &SourceRef) -> Contested {
    by_source().entry(source.clone()).or_default().clone()
}

/// Call this when a dump has finished.
pub(super) fn forget(source: &SourceRef) {
    by_source().remove(source);
}

/// The warning that `status` shows until a dump has finished.
pub(super) fn warning(source: &SourceRef, database: &str) -> Option<String> {
    let tables = of(source).tables(database);
    (!tables.is_empty()).then(|| {
        format!(
            "the dump yielded to a session that locks {}; its next attempt reads those rows first",
            tables.join(", ")
        )
    })
}

fn by_source() -> MutexGuard<'static, BTreeMap<SourceRef, Contested>> {
    BY_SOURCE.lock().unwrap_or_else(PoisonError::into_inner)
}
