//! Selects the snapshot to restore when none is named.
//!
//! `holdfastctl`, the console, recovery plans, drills, health and retention all call [`select`]. They differ only in the
//! [`Rule`] that they pass, and in how they word the result. A [`Flaw`] is a reason to distrust a snapshot. The rule
//! *tolerates* some flaws, which are then only reported. Any other flaw makes `select` prefer an older snapshot.

pub mod coverage;
pub mod gaps;
pub mod planner;

use crate::FileCountBaseline;
use holdfast_core::UnixMillis;

/// Sizes below this many bytes count as equal. It is also about the amount of configuration in each file of an empty
/// Redis server's snapshot.
const OVERHEAD: u64 = 2048;

/// The quantity by which the snapshots of a source are compared, to detect that one has lost most of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// By the number of files.
    Files,
    /// The snapshots are not compared.
    None,
    /// By size, for Git. Repacking can shrink a repository as much as a data loss does, so a much smaller snapshot is
    /// reported but can still be selected.
    Repositories,
    /// By size, for Redis, after subtracting the estimated size of the server's configuration.
    Keys,
    /// By size.
    Bytes,
}

impl Measure {
    /// The quantity to compare; `None` if snapshots are not compared.
    fn size(self, Counts { files, bytes }: Counts) -> Option<u64> {
        match self {
            Self::Files => Some(files),
            Self::None => None,
            Self::Keys => Some(bytes.saturating_sub(files.saturating_mul(OVERHEAD)).max(OVERHEAD)),
            Self::Repositories | Self::Bytes => Some(bytes.max(OVERHEAD)),
        }
    }
}

/// What the caller requires of the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// How a loss of data is detected.
    pub measure: Measure,
    /// Whether a partial snapshot, which lacks unreadable files, may be selected.
    pub accepts_partial: bool,
    /// Whether a snapshot that has shrunk or has an anomaly is selected like a flawless one. The flaw is still
    /// reported.
    pub accepts_loss: bool,
}

impl Rule {
    /// The rule of `holdfastctl restore`. It accepts a partial snapshot only for a file source.
    pub fn interactive(measure: Measure) -> Self {
        Self {
            accepts_partial: measure == Measure::Files,
            ..Self::complete(measure)
        }
    }

    /// The rule of recovery plans. It rejects partial snapshots, because they may lack files of any age, so their
    /// recovery point is unknown.
    pub fn complete(measure: Measure) -> Self {
        Self {
            measure,
            accepts_partial: false,
            accepts_loss: false,
        }
    }

    /// The same rule with another value of `accepts_loss`.
    #[must_use]
    pub fn accepting_loss(self, accepts_loss: bool) -> Self {
        Self { accepts_loss, ..self }
    }

    /// Whether `flaw` is only reported, and is no reason to prefer another snapshot.
    fn tolerates(self, flaw: Flaw) -> bool {
        match flaw {
            Flaw::AfterFailedTest | Flaw::AfterAnomaly => true,
            Flaw::Partial => self.accepts_partial,
            Flaw::Anomaly => self.accepts_loss,
            Flaw::Shrunk => self.accepts_loss || self.measure == Measure::Repositories,
            Flaw::FailedTest | Flaw::LostChunks | Flaw::Gap | Flaw::MissedChanges | Flaw::DamagedRoot => {
                false
            }
        }
    }
}

/// The amount of data in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Regular files.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
}

/// What is known about a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Candidate {
    /// When its backup finished.
    pub finished_at: UnixMillis,
    /// Its file count and size; `None` for a snapshot that was imported from a store.
    pub counts: Option<Counts>,
    /// Whether its size is known to be right, for example because an operator has confirmed that data was deleted on
    /// purpose.
    pub loss_accepted: bool,
    /// Whether its last test restore could restore it; `None` if it has had none.
    pub restored_in_test: Option<bool>,
    /// See [`Flaw::Partial`].
    pub partial: bool,
    /// See [`Flaw::DamagedRoot`].
    pub damaged_root: bool,
    /// See [`Flaw::LostChunks`].
    pub lost_chunks: bool,
    /// See [`Flaw::Gap`].
    pub gap: bool,
    /// See [`Flaw::Anomaly`].
    pub anomaly: bool,
    /// See [`Flaw::AfterAnomaly`].
    pub follows_anomaly: bool,
    /// See [`Flaw::MissedChanges`].
    pub missed_changes: bool,
}

impl Candidate {
    /// Whether it may be selected under `rule`, at least as a last resort.
    pub fn is_usable(&self, rule: Rule) -> bool {
        !self.damaged_root && (rule.accepts_partial || !self.partial)
    }

    /// Whether `rule` tolerates all flaws of the snapshot itself. Only `Flaw::Shrunk`, which needs a comparison with
    /// older snapshots, can then prevent its selection. If the rule makes no such comparison, a caller need not load
    /// older snapshots.
    pub fn is_sound(&self, rule: Rule) -> bool {
        self.flaws().all(|flaw| rule.tolerates(flaw))
    }

    fn flaws(&self) -> impl Iterator<Item = Flaw> {
        let all = [
            (self.damaged_root, Flaw::DamagedRoot),
            (self.partial, Flaw::Partial),
            (self.missed_changes, Flaw::MissedChanges),
            (self.gap, Flaw::Gap),
            (self.restored_in_test == Some(false), Flaw::FailedTest),
            (self.anomaly && !self.missed_changes, Flaw::Anomaly),
            (self.follows_anomaly && !self.anomaly, Flaw::AfterAnomaly),
            (self.lost_chunks, Flaw::LostChunks),
        ];
        all.into_iter().filter_map(|(has, flaw)| has.then_some(flaw))
    }
}

/// A reason to distrust a snapshot, in ascending order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    /// It is untested, and the last test of an earlier snapshot failed.
    AfterFailedTest,
    /// It looks normal but follows an anomaly. New data may merely have taken the place of the data that was lost.
    AfterAnomaly,
    /// It differs suspiciously from the source's history, and nobody has accepted the change.
    Anomaly,
    /// Its last test restore failed.
    FailedTest,
    /// It needs chunks that no connected store has. Its other data can be restored.
    LostChunks,
    /// It has less than a tenth of the data of an earlier snapshot.
    Shrunk,
    /// The archived WAL has a gap or a fork after it.
    Gap,
    /// It is an increment that may lack a changed page. Replaying WAL does not repair that.
    MissedChanges,
    /// Some files could not be read during the backup.
    Partial,
    /// Its root object is corrupt or missing.
    DamagedRoot,
}

impl Flaw {
    /// Describes the flaw as the predicate of a sentence about the snapshot, such as "is partial".
    pub fn describe(self) -> &'static str {
        match self {
            Self::AfterFailedTest => "is untested, and follows a snapshot that failed its test restore",
            Self::AfterAnomaly => {
                "follows an anomaly that has not been accepted, and may lack the data that was lost or encrypted then \
                 (`holdfastctl status` names the last good snapshot)"
            }
            Self::Anomaly => "has an anomaly that has not been accepted",
            Self::FailedTest => "failed its test restore",
            Self::LostChunks => "needs data that no connected store has intact",
            Self::Shrunk => "has lost most of its data",
            Self::Gap => "is followed by a gap or a fork in the archived WAL",
            Self::MissedChanges => "may lack a changed page, which a later full read found",
            Self::Partial => "is partial",
            Self::DamagedRoot => "is damaged",
        }
    }
}

/// The result of [`select`]. Snapshots are identified by their index in its `newest_first`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    /// The selected snapshot; `None` if no candidate is usable.
    pub chosen: Option<usize>,
    /// The flaws of the chosen snapshot, the most severe first.
    pub doubts: Vec<Flaw>,
    /// Every newer candidate with its most severe flaw, newest first.
    pub skipped: Vec<(usize, Flaw)>,
    /// The newest usable candidate that has not shrunk.
    pub baseline: Option<usize>,
}

impl Selection {
    /// The entries of `skipped`, with only the newest candidate for each flaw.
    pub fn reasons(&self) -> impl Iterator<Item = (usize, Flaw)> {
        let mut seen = std::collections::BTreeSet::new();
        (self.skipped.iter().copied()).filter(move |(_, flaw)| seen.insert(*flaw))
    }
}

/// Selects the newest candidate that has no flaw, apart from those that the rule tolerates.
///
/// If every candidate has such a flaw, a doubtful restore is better than no restore. The usable candidate whose worst
/// flaw is the least severe is then selected, and the newest of them if there are several.
pub fn select(newest_first: &[Candidate], rule: Rule) -> Selection {
    let mut flaws: Vec<Vec<Flaw>> = newest_first
        .iter()
        .map(|snapshot| snapshot.flaws().collect())
        .collect();

    // Add `Flaw::Shrunk`, which needs a comparison with the older usable candidates.
    let (usable_indexes, usable_candidates): (Vec<usize>, Vec<Candidate>) =
        (newest_first.iter().copied().enumerate())
            .filter(|(_, candidate)| candidate.is_usable(rule))
            .unzip();
    let mut baseline = None;
    for (index, has_shrunk) in usable_indexes
        .iter()
        .zip(shrunk(&usable_candidates, rule.measure))
    {
        if has_shrunk {
            flaws[*index].push(Flaw::Shrunk);
        } else {
            baseline.get_or_insert(*index);
        }
    }

    // Choose by the most severe flaw that the rule does not tolerate.
    let worst_flaw =
        |index: usize| (flaws[index].iter().copied().filter(|flaw| !rule.tolerates(*flaw))).max();
    // `None` (no flaw) sorts before every flaw, and `min_by_key` returns the first, and so the newest, of equals.
    let chosen = usable_indexes.into_iter().min_by_key(|index| worst_flaw(*index));
    let newer = 0..chosen.unwrap_or(newest_first.len());

    let mut chosen_flaws = Vec::new();
    if let Some(index) = chosen {
        chosen_flaws.clone_from(&flaws[index]);
        let is_untested = newest_first[index].restored_in_test.is_none();
        let older = &newest_first[index + 1..];
        let newest_older_test = older.iter().find_map(|snapshot| snapshot.restored_in_test);
        if is_untested && newest_older_test == Some(false) {
            chosen_flaws.push(Flaw::AfterFailedTest);
        }
        chosen_flaws.sort_by(|a, b| b.cmp(a));
    }
    Selection {
        chosen,
        doubts: chosen_flaws,
        skipped: newer
            .filter_map(|index| Some((index, worst_flaw(index)?)))
            .collect(),
        baseline,
    }
}

/// Returns for each candidate whether it has lost most of the data of an earlier one. [`FileCountBaseline`] determines
/// when a smaller size becomes the new normal.
pub fn shrunk(newest_first: &[Candidate], measure: Measure) -> Vec<bool> {
    let (mut baseline, mut results) = (FileCountBaseline::default(), vec![false; newest_first.len()]);
    for (candidate, has_shrunk) in newest_first.iter().zip(&mut results).rev() {
        let size = candidate.counts.and_then(|counts| measure.size(counts));
        if candidate.loss_accepted {
            baseline.accept(size);
        } else {
            *has_shrunk = baseline.note(candidate.finished_at, size);
        }
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one word per snapshot, newest first. Each letter sets the property shown below, and `-` sets none.
    fn candidates(words: &str) -> Vec<Candidate> {
        let candidate = |word: &str| Candidate {
            finished_at: 0,
            counts: Some(Counts {
                files: 1,
                bytes: if word.contains('s') { 0 } else { 1 << 20 },
            }),
            loss_accepted: word.contains('y'),
            restored_in_test: word.contains(['f', 't']).then(|| word.contains('t')),
            partial: word.contains('p'),
            damaged_root: word.contains('r'),
            lost_chunks: word.contains('d'),
            gap: word.contains('g'),
            anomaly: word.contains('a'),
            follows_anomaly: word.contains('l'),
            missed_changes: word.contains('m'),
        };
        words.split_whitespace().map(candidate).collect()
    }

    #[test]
    fn missed_changes_are_not_accepted_like_a_loss() {
        let rule = Rule::complete(Measure::None).accepting_loss(true);
        let selection = select(&candidates("am a -"), rule);
        assert_eq!(selection.chosen, Some(1));
        assert_eq!(selection.skipped, [(0, Flaw::MissedChanges)]);
    }

    #[test]
    fn flawed_snapshots_are_skipped_or_reported() {
        use Flaw::{AfterFailedTest, Anomaly, DamagedRoot, FailedTest, Gap, LostChunks, Partial, Shrunk};
        let strict = Rule::complete(Measure::Bytes);
        let lenient = strict.accepting_loss(true);
        for (words, rule, chosen, skipped, doubts) in [
            ("", strict, None, &[][..], &[][..]),
            ("- -", strict, Some(0), &[], &[]),
            ("l a -", strict, Some(0), &[], &[Flaw::AfterAnomaly]),
            ("r p", strict, None, &[DamagedRoot, Partial], &[]),
            (
                "g f a s -",
                strict,
                Some(4),
                &[Gap, FailedTest, Anomaly, Shrunk],
                &[],
            ),
            ("f sa -", lenient, Some(1), &[FailedTest], &[Shrunk, Anomaly]),
            ("sy -", strict, Some(0), &[], &[]),
            (
                "s -",
                Rule::complete(Measure::Repositories),
                Some(0),
                &[],
                &[Shrunk],
            ),
            ("s -", Rule::complete(Measure::None), Some(0), &[], &[]),
            ("p -", Rule::interactive(Measure::Files), Some(0), &[], &[Partial]),
            ("d -", lenient, Some(1), &[LostChunks], &[]),
            ("r d", strict, Some(1), &[DamagedRoot], &[LostChunks]),
            ("r f f", strict, Some(1), &[DamagedRoot], &[FailedTest]),
            ("f a g", strict, Some(1), &[FailedTest], &[Anomaly]),
            ("- - f t", strict, Some(0), &[], &[AfterFailedTest]),
            ("- t f", strict, Some(0), &[], &[]),
        ] {
            let found = select(&candidates(words), rule);
            let reasons: Vec<Flaw> = found.reasons().map(|(_, flaw)| flaw).collect();
            assert_eq!(
                (found.chosen, &reasons[..], &found.doubts[..]),
                (chosen, skipped, doubts),
                "{words}"
            );
        }
    }
}
