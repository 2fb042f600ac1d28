//! Retains the snapshots from which known damage can be repaired.

use super::RetentionDecision;
use crate::{
    catalog::{Queries, model::Verdict},
    error::Result,
    selection::gaps::read_evidence,
};
use holdfast_core::SourceRef;
use holdfast_job::gap::{Cause, Gap};
use holdfast_policy::selection::gaps::Gaps;

/// While the source has known damage, retains the last copy without it, and the snapshot whose test found it.
pub(super) fn keep(
    view: &impl Queries,
    source: &SourceRef,
    newest_first: &mut [RetentionDecision],
) -> Result<()> {
    if newest_first.iter().all(|decision| !decision.stays.is_empty()) {
        return Ok(());
    }
    let newest = newest_first[0].snapshot.id;
    let mut reasons = Vec::new();
    let is_damage = |gap: &Gap| gap.cause != Cause::Unreadable;
    for damage in Gaps::of(source, newest, &read_evidence(view, source)?, is_damage).open {
        reasons.extend(
            damage
                .last_intact
                .map(|id| (id, "last intact copy of damaged data")),
        );
        reasons.extend(
            (damage.found_in != newest).then_some((damage.found_in, "its test restore found damage")),
        );
    }
    // The tested snapshot may have been deleted, or the last one that passed may have expired before the test.
    if has_open_findings(view, source)? {
        let snapshots = || newest_first.iter().map(|decision| &decision.snapshot);
        let passed = snapshots().find(|snapshot| {
            (snapshot.last_test.as_ref())
                .is_some_and(|test| test.verdict == Verdict::Ok || test.is_data_intact)
        });
        let best = passed.or(snapshots().rfind(|snapshot| snapshot.last_test.is_none()));
        reasons
            .extend(best.map(|snapshot| (snapshot.id, "may precede the damage that a test restore found")));
    }
    for decision in newest_first
        .iter_mut()
        .filter(|decision| decision.stays.is_empty())
    {
        let found = reasons.iter().find(|(id, _)| *id == decision.snapshot.id);
        decision
            .stays
            .extend(found.map(|(_, reason)| (*reason).to_owned()));
    }
    Ok(())
}

fn has_open_findings(view: &impl Queries, source: &SourceRef) -> Result<bool> {
    Ok(view.source(source)?.is_some_and(|source| {
        let mut tests = source.last_test.iter().chain(source.newer_failed_test.as_deref());
        tests.any(|test| !test.damage.is_empty())
    }))
}
