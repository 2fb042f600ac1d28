//! Determines the gaps that affect a restore of a snapshot, and the last intact copy of each item.
//!
//! Gaps do not change the selection, because an older snapshot would also return all other data to an earlier state.
//! `status` reports them, retention keeps the intact copies, and a restore that covers one is not a success.

use super::{Candidate, Measure, Rule};
use crate::items::Scope;
use holdfast_core::{ErrorKind, Fault, Result, SnapshotId, SourceRef, escape, fault::conflict};
use holdfast_job::gap::{Cause, Gap};
use std::path::Path;

/// Maximum number of gaps in one description.
const DESCRIBED_MAX: usize = 5;

/// What is known about the content of one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evidence {
    id: SnapshotId,
    /// Whether a restore of files could select it.
    is_sound: bool,
    /// Whether a test restore has examined its data.
    is_examined: bool,
    gaps: Vec<Gap>,
}

impl Evidence {
    pub fn new(id: SnapshotId, candidate: &Candidate, gaps: Vec<Gap>, is_examined: bool) -> Self {
        Self {
            id,
            is_sound: candidate.is_sound(Rule::interactive(Measure::Files)),
            is_examined,
            gaps,
        }
    }

    /// The gaps that make its copy of `item` worthless. An empty item stands for the snapshot as a whole.
    fn gaps_of(&self, item: &str) -> impl Iterator<Item = &Gap> {
        self.gaps.iter().filter(move |gap| match item {
            "" => gap.cause.spoils_copy() && gap.cause != Cause::Torn,
            _ => gap.cause.spoils_copy() && Path::new(item).starts_with(&gap.item),
        })
    }
}

/// A gap that affects a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenGap {
    pub gap: Gap,
    /// The snapshot whose backup or test revealed it.
    pub found_in: SnapshotId,
    /// The newest earlier snapshot without it.
    pub last_intact: Option<SnapshotId>,
    /// Whether a test has found it in the data, as opposed to a backup or a test that could not finish.
    is_finding: bool,
}

/// The gaps that affect a restore of one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gaps {
    pub source: SourceRef,
    pub snapshot: SnapshotId,
    pub open: Vec<OpenGap>,
}

impl Gaps {
    /// The gaps of `snapshot` that are wanted. `newest_first` has the visible snapshots of `source`.
    pub fn of(
        source: &SourceRef,
        snapshot: SnapshotId,
        newest_first: &[Evidence],
        is_wanted: impl Fn(&Gap) -> bool,
    ) -> Self {
        let history = starting_at(newest_first, snapshot);
        let older = history.get(1..).unwrap_or_default();
        // Each backup copies the corruption in a database, so a test's result applies until the next test.
        let examined = history.iter().find(|other| other.is_examined);
        let inherited = (examined.filter(|other| other.id != snapshot).into_iter())
            .flat_map(|other| other.gaps.iter().map(move |gap| (other, gap)))
            .filter(|(_, gap)| gap.cause.is_from_test());
        let own = (history.first().into_iter()).flat_map(|own| own.gaps.iter().map(move |gap| (own, gap)));
        let wanted = own.chain(inherited).filter(|(_, gap)| is_wanted(gap));
        let mut open = Vec::from_iter(wanted.map(|(found_in, gap)| {
            let is_finding = gap.cause.is_from_test() && found_in.is_examined;
            let has_copies = is_finding || (gap.cause.spoils_copy() && !gap.item.is_empty());
            OpenGap {
                gap: gap.clone(),
                found_in: found_in.id,
                last_intact: (has_copies.then(|| newest_intact(older, &gap.item, is_finding))).flatten(),
                is_finding,
            }
        }));
        open.sort_by_key(|open| (!open.is_finding, open.gap.cause != Cause::UnusableDatabase));
        Self {
            source: source.clone(),
            snapshot,
            open,
        }
    }

    /// Only the damage in data that looks complete: the findings of tests, and inconsistent databases.
    pub fn damage(source: &SourceRef, snapshot: SnapshotId, newest_first: &[Evidence]) -> Self {
        let is_damage = |gap: &Gap| gap.cause.is_from_test() || gap.cause == Cause::UnusableDatabase;
        let mut gaps = Self::of(source, snapshot, newest_first, is_damage);
        (gaps.open).retain(|open| open.is_finding || open.gap.cause == Cause::UnusableDatabase);
        gaps
    }

    /// Describes the gaps and names the intact copies, as the predicate of a sentence about the snapshot.
    pub fn predicate(&self) -> Option<String> {
        let described = self
            .open
            .iter()
            .take(DESCRIBED_MAX)
            .map(|open| self.describe(open));
        let omitted = self.open.len().saturating_sub(DESCRIBED_MAX);
        described
            .chain((omitted > 0).then(|| format!("has {omitted} more")))
            .reduce(|all, next| format!("{all}, and {next}"))
    }

    /// Describes the gaps in a sentence.
    pub fn sentence(&self) -> Option<String> {
        let (snapshot, source) = (self.snapshot, &self.source);
        Some(format!("snapshot {snapshot} of {source} {}", self.predicate()?))
    }

    /// The first damage that a test has found in this very snapshot.
    pub fn known_damage(&self) -> Option<&OpenGap> {
        (self.open.iter()).find(|open| open.gap.cause == Cause::Corrupt && open.found_in == self.snapshot)
    }

    /// Fails if a restore would deliver known damage. Callers skip this if the user has named the snapshot.
    pub fn refuse_damage(&self) -> Result<()> {
        let Some(open) = self.known_damage() else {
            return Ok(());
        };
        let (snapshot, source) = (self.snapshot, &self.source);
        let intact = (open.last_intact).map(|id| format!(", or {source}@{id} for the older, intact one"));
        let text = format!(
            "snapshot {snapshot} of {source} {}; nothing was restored",
            self.describe(open)
        );
        Err(conflict(text).with_hint(format!(
            "name the snapshot: {source}@{snapshot} to restore it with that damage{}; add --latest to replay a \
             database's later changes",
            intact.unwrap_or_default()
        )))
    }

    /// The result of a restore that has otherwise succeeded.
    pub fn verdict(&self) -> Result<()> {
        self.sentence().map_or(Ok(()), |text| {
            let next = format!("holdfastctl describe snapshots {}", self.snapshot);
            Err(Fault::new(ErrorKind::Partial, text).with_hint(next))
        })
    }

    fn describe(&self, open: &OpenGap) -> String {
        let Gap { item, cause, text } = &open.gap;
        let predicate = match cause {
            _ if open.is_finding && open.found_in == self.snapshot => {
                format!("had findings in its test restore: {text}")
            }
            _ if open.is_finding => format!(
                "is untested, and follows snapshot {}, which had findings in its test restore: {text}",
                open.found_in
            ),
            Cause::FailedTest => return "failed its test restore".into(),
            Cause::UnusableDatabase => format!("has no consistent copy of the SQLite database {item}"),
            Cause::Unreadable => return escape(&format!("is partial: {text}")),
            _ if open.last_intact.is_none() => return escape(&format!("has a gap: {text}")),
            _ => format!("has a gap: {text}"),
        };
        let copy = describe_copy(&self.source, open.last_intact);
        format!("{} ({copy})", escape(&predicate))
    }
}

/// Whether a restore of `scope` includes data that has this gap.
pub fn is_within(gap: &Gap, scope: &Scope) -> bool {
    // A path that is not plain text was stored in an escaped form.
    let is_unknown = gap.item.is_empty() || gap.item.contains(['\\', char::REPLACEMENT_CHARACTER]);
    match gap.cause {
        // Rows are not files.
        Cause::UnloggedTables if scope.selects_paths() => false,
        _ => is_unknown || scope.covers(&gap.item),
    }
}

/// The newest snapshot before `id` against which nothing is known.
pub fn last_intact_before(newest_first: &[Evidence], id: SnapshotId) -> Option<SnapshotId> {
    newest_intact(starting_at(newest_first, id).get(1..)?, "", false)
}

/// Names the last intact copy, or states that there is none.
pub fn describe_copy(source: &SourceRef, last_intact: Option<SnapshotId>) -> String {
    match last_intact {
        Some(id) => format!("last intact copy: {source}@{id}"),
        None => "no earlier snapshot is known to be intact".into(),
    }
}

fn starting_at(newest_first: &[Evidence], id: SnapshotId) -> &[Evidence] {
    let index = newest_first.iter().position(|snapshot| snapshot.id == id);
    &newest_first[index.unwrap_or(newest_first.len())..]
}

/// The newest sound snapshot in which `item` has no gap. `needs_test` skips the untested ones, which may already have
/// the damage that a later test has found.
fn newest_intact(newest_first: &[Evidence], item: &str, needs_test: bool) -> Option<SnapshotId> {
    let mut newest = None;
    let mut is_damaged = false;
    for snapshot in newest_first.iter().rev() {
        if snapshot.is_examined {
            is_damaged = snapshot.gaps_of(item).any(|gap| gap.cause.is_from_test());
        }
        // An unreadable file has nothing to do with the damage in other data.
        let is_relevant = |gap: &Gap| !(needs_test && item.is_empty() && gap.cause == Cause::Unreadable);
        let is_candidate = snapshot.is_sound && (snapshot.is_examined || !needs_test);
        if is_candidate && !is_damaged && !snapshot.gaps_of(item).any(is_relevant) {
            newest = Some(snapshot.id);
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::{
        gap::{self, Test},
        stored::UNUSABLE_DATABASE,
    };

    /// Parses one word per snapshot, newest first. The first byte of a snapshot's ID is its position.
    fn history(words: &str) -> Vec<Evidence> {
        let snapshot = |(position, word): (usize, &str)| {
            let candidate = Candidate {
                damaged_root: word.contains("lost"),
                ..Candidate::default()
            };
            let test = word.split('+').find_map(|part| {
                let (verdict, damage) = match part {
                    "ok" | "findings" | "failed" => (part, ""),
                    "schema" => ("findings", ""),
                    "corrupt-a" => ("findings", "/d/a: malformed"),
                    "corrupt-b" => ("findings", "/d/b: malformed"),
                    _ => return None,
                };
                Some(Test {
                    verdict,
                    damage,
                    is_data_intact: part == "schema",
                })
            });
            let problems = word.split('+').filter_map(|part| match part {
                "/d/a" | "/d/b" => Some((part.as_bytes(), UNUSABLE_DATABASE)),
                "/d" | "/other" => Some((part.as_bytes(), "permission denied")),
                _ => None,
            });
            let gaps = gap::list(problems, 0, [], test);
            let is_examined = test.is_some_and(|test| test.has_examined_data());
            Evidence::new(SnapshotId([position as u8; 16]), &candidate, gaps, is_examined)
        };
        words.split(' ').enumerate().map(snapshot).collect()
    }

    fn source() -> SourceRef {
        "web1/app".parse().unwrap()
    }

    #[test]
    fn each_kind_of_damage_names_its_own_intact_copy() {
        for (words, copies) in [
            ("- ok", &[][..]),
            ("ok findings", &[]),
            ("schema ok", &[]),
            ("findings", &[None]),
            ("findings - ok", &[Some(2)]),
            ("- failed findings findings schema", &[Some(4)]),
            ("findings ok+lost ok+/d/a ok", &[Some(3)]),
            ("/d/a /d/a /d /other -", &[Some(3)]),
            ("/d/a+/d/b /d/a", &[None, Some(1)]),
            ("/d/a+ok - findings -", &[Some(3)]),
            ("corrupt-a - corrupt-b ok", &[Some(2)]),
        ] {
            let history = history(words);
            let found = Gaps::damage(&source(), history[0].id, &history).open;
            let positions = found.iter().map(|open| open.last_intact.map(|id| id.0[0]));
            assert_eq!(positions.collect::<Vec<_>>(), copies, "{words}");
        }
    }

    #[test]
    fn only_the_gaps_within_a_restore_decide_its_result() {
        for (words, path, is_refused, is_complete) in [
            ("corrupt-a ok", "/d/a", true, false),
            ("corrupt-a ok", "/d/b", false, true),
            ("- corrupt-a ok", "/d", false, false),
            ("/other -", "/d", false, true),
            ("/d -", "/d/a", false, false),
            ("failed", "/d/a", false, false),
            ("- failed", "/d/a", false, true),
        ] {
            let (history, scope) = (history(words), Scope::Paths(vec![path.into()]));
            let gaps = Gaps::of(&source(), history[0].id, &history, |gap| is_within(gap, &scope));
            let found = (gaps.refuse_damage().is_err(), gaps.verdict().is_ok());
            assert_eq!(found, (is_refused, is_complete), "{words} {path}");
        }
    }
}
