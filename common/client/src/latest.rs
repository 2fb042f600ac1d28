//! Selects a snapshot when the user specifies no ID, and explains the choice.
//!
//! The [`planner`] makes the choice. A [`Flaw`] is a reason to distrust a snapshot, and a [`Rule`] specifies which flaws
//! are tolerated. This module converts the controller's snapshot rows for the planner, and its result into messages.

pub(crate) mod gaps;

use crate::{
    Notice, Notices,
    address::At,
    format::{count_of, short_time},
    losses,
    rows::SnapshotRow,
};
use holdfast_core::{
    Fault, Result, SnapshotId, SourceRef,
    fault::{conflict, not_found},
};
use holdfast_restore::latest::{
    LatestRule, Scope,
    selection::{
        Candidate, Counts, Flaw, Measure, Rule, Selection,
        planner::{self, Facts, Plan, Request},
    },
};

/// The consequence of skipping a snapshot that lacks an item.
const ALL_DATA_IS_OLDER: &str = "any other data is also taken from the older snapshot";

/// The snapshot that was chosen.
#[derive(Debug)]
pub struct Choice {
    pub snapshot: SnapshotRow,
    /// A message for the user, if the snapshot has flaws or a newer one was skipped. Callers print "using " before it,
    /// as in "using snapshot ID from TIME, which failed its test restore".
    pub note: Option<String>,
}

/// Whether a partial snapshot can be the latest one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completeness {
    /// Partial snapshots are skipped.
    Required,
    /// Partial snapshots are accepted.
    Optional,
}

/// Why a snapshot is selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To restore its data.
    Restore,
    /// To test or compare it. A snapshot with a failed test restore or an anomaly is not skipped, because it is worth
    /// examining.
    Examine,
}

/// Chooses the snapshot to restore from `all`, a source's snapshots sorted newest first. A [`LatestRule`] is a name for
/// one of the commonly used [`Rule`]s.
pub fn choose(source: &SourceRef, at: At, latest_rule: LatestRule, all: &[SnapshotRow]) -> Result<Choice> {
    choose_by(source, at, latest_rule.rule(), Purpose::Restore, all)
}

/// Like [`choose`], for any rule and purpose.
pub(crate) fn choose_by(
    source: &SourceRef,
    at: At,
    rule: Rule,
    purpose: Purpose,
    all: &[SnapshotRow],
) -> Result<Choice> {
    let visible = || all.iter().filter(|row| row.is_visible());
    let (eligible, time): (Vec<&SnapshotRow>, _) = match at {
        At::Time(time) => (visible().collect(), Some(time)),
        _ => (visible().filter(|row| matches_address(row, at)).collect(), None),
    };
    let selection = plan(eligible.iter().copied(), Request::new(rule, time), purpose).selection;
    if let Some(index) = selection.chosen {
        let damage = gaps::describe_damage(eligible[index], all).filter(|_| purpose == Purpose::Restore);
        return Ok(Choice {
            snapshot: eligible[index].clone(),
            note: explain_choice(&eligible, index, &selection, rule, damage),
        });
    }
    Err(match visible().next() {
        Some(other) => not_found(format!("no complete snapshot of {source} matches")).with_hint(format!(
            "choose one: holdfastctl get snapshots {source}, for example {source}@{}",
            other.id
        )),
        None => not_found(format!("{source} has no snapshot")).with_hint(format!(
            "holdfastctl get sources, then: holdfastctl backup run {source} --wait"
        )),
    })
}

/// Whether a snapshot satisfies `at`, the part of an address after the `@`.
pub(crate) fn matches_address(row: &SnapshotRow, at: At) -> bool {
    match at {
        At::Latest => true,
        At::Time(time) => row.finished_millis <= time,
        At::Snapshot(id) => row.id == id,
    }
}

/// Refuses to overwrite data with the snapshot `chosen` if a newer one was skipped because of an anomaly, a failed
/// test restore or lost chunks. The restore could replace good, newer data. After the loss of
/// one item, it would replace the newer data of the other items in `scope`.
pub(crate) fn refuse_rollback(at: At, chosen: SnapshotId, all: &[SnapshotRow], scope: &Scope) -> Result<()> {
    // Nothing was skipped if the user specified the snapshot by ID.
    if matches!(at, At::Snapshot(_)) {
        return Ok(());
    }
    let newer_rows = all.iter().take_while(|row| row.id != chosen);
    // A snapshot without files has no newer data to lose.
    let is_empty = |row: &SnapshotRow| row.stats.as_ref().is_some_and(|stats| stats.files == 0);
    let has_newer_data = |row: &SnapshotRow| match losses::lacking(row) {
        Some(_) => row.is_visible() && !row.findings.damaged_root && losses::has_newer_data(row, scope),
        None => is_base(row),
    };
    let mut skipped =
        newer_rows.filter(|row| matches_address(row, at) && has_newer_data(row) && !is_empty(row));
    match skipped.find_map(|row| Some((row, describe_avoided_flaw(row)?))) {
        None => Ok(()),
        Some((newer, flaw_text)) => Err(rollback_refusal(&flaw_text)
        .with_hint(format!(
            "name the snapshot: {0}@{chosen} for the older one, or {0}@{1} for the newer one{2}",
            newer.source,
            newer.id,
            if newer.lost_items.is_empty() {
                ""
            } else {
                "; to restore only the lost data, also select it with --path, --volume, --namespace, --database or --repository"
            }
        ))),
    }
}

/// The error for a restore that would overwrite newer data. `reason` explains why the newer snapshot is not used.
pub fn rollback_refusal(reason: &str) -> Fault {
    conflict(format!(
        "{reason}, and this restore would overwrite data with an older snapshot; nothing was restored"
    ))
}

/// Whether a snapshot can be the base from which a journal is replayed.
pub fn is_base(row: &SnapshotRow) -> bool {
    row.is_visible() && candidate(row, Purpose::Restore).is_usable(Rule::complete(Measure::None))
}

/// Returns the base snapshots to try for a replay: the one that `rule` selects, then the older usable ones that lack
/// no changes. `rows` must be visible and sorted newest first.
pub(crate) fn bases(rows: &[SnapshotRow], rule: Rule, purpose: Purpose) -> Vec<SnapshotRow> {
    let bases = plan(rows, Request::new(rule, None), purpose).bases;
    bases.into_iter().map(|index| rows[index].clone()).collect()
}

/// Chooses the oldest good snapshot of files that is complete until `time`. `all` is sorted newest first.
pub fn first_covering(
    all: &[SnapshotRow],
    complete_until: fn(&SnapshotRow) -> u64,
    time: u64,
) -> Option<&SnapshotRow> {
    let visible = Vec::from_iter(all.iter().filter(|row| row.is_visible()));
    let mut known = facts(visible.iter().copied(), Purpose::Restore);
    for (facts, row) in known.iter_mut().zip(&visible) {
        facts.complete_until = complete_until(row);
    }
    planner::first_covering(&known, LatestRule::WholeFiles.rule(), time).map(|index| visible[index])
}

/// The planner's input, as far as the rows show it.
pub(crate) fn facts<'r>(rows: impl IntoIterator<Item = &'r SnapshotRow>, purpose: Purpose) -> Vec<Facts> {
    rows.into_iter()
        .map(|row| Facts::from(candidate(row, purpose)))
        .collect()
}

fn plan<'r>(rows: impl IntoIterator<Item = &'r SnapshotRow>, request: Request, purpose: Purpose) -> Plan {
    planner::plan(&facts(rows, purpose), request)
}

/// Notes the flaws of `used`, one of the [`bases`] of `rows`. If it is the first, also notes why newer rows were skipped.
pub(crate) fn explain_base(
    rows: &[SnapshotRow],
    used: SnapshotId,
    rule: Rule,
    purpose: Purpose,
    notices: &Notices,
) {
    if let Some(row) = rows
        .iter()
        .find(|row| row.id == used && purpose == Purpose::Restore)
    {
        warn_of_damage(row, rows, notices);
    }
    let is_first = bases(rows, rule, purpose)
        .first()
        .is_some_and(|row| row.id == used);
    let rows: Vec<&SnapshotRow> = rows.iter().filter(|row| is_first || row.id == used).collect();
    let selection = plan(rows.iter().copied(), Request::new(rule, None), purpose).selection;
    let chosen = selection.chosen.filter(|index| rows[*index].id == used);
    if let Some(note) = chosen.and_then(|index| explain_choice(&rows, index, &selection, rule, None)) {
        notices.once(Notice::Choice(format!("using {note}")));
    }
}

/// Returns a sentence such as "snapshot ID of SOURCE failed its test restore" if the snapshot has an anomaly, a
/// failed test restore or lost chunks. Automatic selection avoids such a snapshot.
fn describe_avoided_flaw(row: &SnapshotRow) -> Option<String> {
    let selection = plan(
        [row],
        Request::new(Rule::interactive(Measure::Files), None),
        Purpose::Restore,
    )
    .selection;
    let mut flaws = selection.doubts.into_iter();
    let flaw = flaws.find(|flaw| {
        matches!(
            flaw,
            Flaw::FailedTest | Flaw::Anomaly | Flaw::MissedChanges | Flaw::LostChunks
        )
    })?;
    let flaws = describe_flaws(row, &[flaw])?;
    Some(format!("snapshot {} of {} {flaws}", row.id, row.source))
}

/// Warns about all that is known against a snapshot that the planner has not chosen. `all` has the snapshots of its source.
pub(crate) fn warn_of_doubts(row: &SnapshotRow, all: &[SnapshotRow], notices: &Notices) {
    let refilled = || {
        Some(format!(
            "snapshot {} of {} {}",
            row.id,
            row.source,
            losses::delivered(row)?
        ))
    };
    if let Some(mut warning) = describe_avoided_flaw(row).or_else(refilled) {
        // The description of a lost item names its last copy.
        if row.lost_items.is_empty() {
            warning = format!("{warning} ({})", gaps::describe_last_intact(row, all));
        }
        notices.once(Notice::Warning(warning));
    }
    warn_of_damage(row, all, notices);
}

/// Warns about the known damage within a snapshot. `all` has the snapshots of its source.
fn warn_of_damage(row: &SnapshotRow, all: &[SnapshotRow], notices: &Notices) {
    if let Some(damage) = gaps::describe_damage(row, all) {
        notices.once(Notice::Warning(format!(
            "snapshot {} of {} {damage}",
            row.id, row.source
        )));
    }
}

/// Converts a row into the input of the planner. Flaws that matter only for a restore are omitted for
/// `Purpose::Examine`.
fn candidate(row: &SnapshotRow, purpose: Purpose) -> Candidate {
    let is_restore = purpose == Purpose::Restore;
    let last_test = if is_restore { row.last_test.as_ref() } else { None };
    Candidate {
        finished_at: row.finished_millis,
        counts: row.stats.as_ref().map(|stats| Counts {
            files: stats.files,
            bytes: stats.bytes,
        }),
        loss_accepted: row.findings.loss_accepted,
        restored_in_test: last_test.map(|test| test.verdict != "failed"),
        partial: row.partial,
        damaged_root: row.findings.damaged_root,
        lost_chunks: is_restore && row.findings.damaged_packs,
        // A row does not show this. A restore that replays WAL adds it to the facts.
        gap: false,
        anomaly: is_restore && row.anomaly.is_some(),
        follows_anomaly: is_restore && row.findings.follows_anomaly,
        missed_changes: row.findings.missed_changes,
    }
}

/// Builds the text of [`Choice::note`] for the snapshot `rows[chosen_index]`. Returns `None` if it has no flaws and no
/// newer snapshot was skipped.
fn explain_choice(
    rows: &[&SnapshotRow],
    chosen_index: usize,
    selection: &Selection,
    rule: Rule,
    damage: Option<String>,
) -> Option<String> {
    let chosen = rows[chosen_index];
    let about_chosen = flaws_clause(chosen, &selection.doubts, damage);
    let about_skipped = match selection.skipped.first() {
        Some(&(index, flaw)) => skipped_clause(rows[index], flaw, chosen, rule),
        None => String::new(),
    };
    if about_chosen.is_empty() && about_skipped.is_empty() {
        return None;
    }
    Some(format!(
        "snapshot {} from {}{}{}",
        chosen.id,
        short_time(chosen.finished_millis),
        about_chosen,
        about_skipped
    ))
}

/// Lists the chosen snapshot's flaws, as in ", which failed its test restore, and …". Empty if it has none.
fn flaws_clause(chosen: &SnapshotRow, flaws: &[Flaw], damage: Option<String>) -> String {
    let clauses = describe_flaws(chosen, flaws).into_iter().chain(damage);
    let list = clauses.reduce(|all, next| format!("{all}, and {next}"));
    list.map_or_else(String::new, |list| format!(", which {list}"))
}

/// Describes the flaws and the lost items of a snapshot, as the predicate of a sentence.
fn describe_flaws(chosen: &SnapshotRow, flaws: &[Flaw]) -> Option<String> {
    let other_flaws = flaws.iter().filter(|flaw| !is_due_to_items(chosen, **flaw));
    let descriptions = other_flaws.map(|flaw| match flaw {
        Flaw::Partial => format!(
            "is partial: {} could not be read (holdfastctl describe snapshots {})",
            count_of(chosen.stats.unwrap_or_default().unreadable, "path"),
            chosen.id
        ),
        _ => flaw.describe().into(),
    });
    (descriptions.chain(losses::delivered(chosen))).reduce(|all, next| format!("{all}, and {next}"))
}

/// Whether the description of the lost items makes that of `flaw` redundant.
fn is_due_to_items(row: &SnapshotRow, flaw: Flaw) -> bool {
    match flaw {
        Flaw::Anomaly => row.findings.only_items_suspect,
        Flaw::AfterAnomaly => row.findings.only_items_refilled,
        _ => false,
    }
}

/// Explains that `newest` was skipped because of `flaw`, as in ": the newest snapshot is partial; to use it anyway, …".
fn skipped_clause(newest: &SnapshotRow, flaw: Flaw, chosen: &SnapshotRow, rule: Rule) -> String {
    let newest_files = newest.stats.unwrap_or_default().files;
    let chosen_files = chosen.stats.unwrap_or_default().files;
    // The agent marks a snapshot as partial if a root directory has lost most of its files. A partial snapshot with
    // fewer than half of the files is therefore explained like one that shrank.
    let lacks_files = flaw == Flaw::Shrunk || (flaw == Flaw::Partial && newest_files < chosen_files / 2);
    let description = if lacks_files && rule.measure == Measure::Files {
        format!(
            "has only {} compared with {chosen_files} in this one, which suggests an unmounted disk",
            count_of(newest_files, "file")
        )
    } else {
        flaw.describe().into()
    };
    let description = match losses::lacking(newest) {
        Some(items) if is_due_to_items(newest, flaw) => format!("lacks {items}, so {ALL_DATA_IS_OLDER}"),
        Some(items) => format!("{description}, and lacks {items}, so {ALL_DATA_IS_OLDER}"),
        None => description,
    };
    match flaw {
        // A snapshot whose root object is damaged cannot be restored, so it is not offered.
        Flaw::DamagedRoot => format!(": the newest snapshot, {}, {description}", newest.id),
        _ => format!(
            ": the newest snapshot {description}; to use it anyway, specify {}@{}",
            newest.source, newest.id
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::{Stats, tests::snapshot};
    use holdfast_core::ErrorKind;
    use holdfast_proto::v1;

    #[test]
    fn selection_honours_state_and_time_and_explains_skipped_snapshots() {
        let source: SourceRef = "web1/a".parse().unwrap();
        let mut all = vec![snapshot(4), snapshot(3), snapshot(2), snapshot(1)];
        let files = |files| {
            let counted = v1::RunStats {
                files,
                ..v1::RunStats::default()
            };
            Some(Stats::from(counted))
        };
        all.iter_mut().for_each(|row| row.stats = files(40));
        all[0].partial = true;
        all[1].state = "deleted".into();
        let choose = |at, wanted, all: &[SnapshotRow]| {
            let Choice { snapshot, note } = choose(&source, at, wanted, all)?;
            Ok::<_, Fault>((snapshot.sequence, note.unwrap_or_default()))
        };
        let (sequence, note) = choose(At::Latest, LatestRule::Files, &all).unwrap();
        assert!(sequence == 4 && note.contains("partial"), "{sequence} {note}");
        for wanted in [LatestRule::Cluster, LatestRule::WholeFiles] {
            let (sequence, note) = choose(At::Latest, wanted, &all).unwrap();
            let newest = format!("{source}@{}", all[0].id);
            assert!(
                sequence == 2 && note.contains("partial") && note.ends_with(&newest),
                "{sequence} {note}"
            );
        }
        let at = |time| choose(At::Time(time), LatestRule::Files, &all);
        assert_eq!(at(1_999).unwrap(), (1, String::new()));
        assert_eq!(at(999).unwrap_err().kind, ErrorKind::NotFound);
        let fault = choose(At::Latest, LatestRule::Files, &[]).unwrap_err();
        assert!(fault.hint.unwrap().contains("backup run"));

        let older = all[2].id;
        all[0].anomaly = Some("the number of files fell".into());
        assert!(
            refuse_rollback(At::Latest, older, &all, &Scope::All).is_ok(),
            "a partial snapshot is no alternative"
        );
        all[0].partial = false;
        let refusal = refuse_rollback(At::Latest, older, &all, &Scope::All).unwrap_err();
        assert!(refusal.hint.unwrap().contains(&format!("@{older} for the older")));
        for at in [At::Snapshot(older), At::Time(all[2].finished_millis)] {
            assert!(refuse_rollback(at, older, &all, &Scope::All).is_ok());
        }
        (all[0].partial, all[0].anomaly) = (true, None);

        all[0].stats = files(0);
        let (sequence, note) = choose(At::Latest, LatestRule::Files, &all).unwrap();
        assert!(sequence == 2 && note.contains("0 files"), "{sequence} {note}");
    }
}
