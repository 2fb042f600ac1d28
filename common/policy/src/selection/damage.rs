//! Determines the known damage within a snapshot, and the last copy without it.
//!
//! Such damage does not change the selection, because an older snapshot would also return all other data to an earlier
//! state. Restores and `status` report it, and retention keeps the intact copy.

use super::{Candidate, Measure, Rule};
use holdfast_core::{SnapshotId, SourceRef, escape};
use holdfast_job::stored::PathProblem;

/// Maximum number of kinds of damage in one description.
const DESCRIBED_MAX: usize = 5;

/// What is known about the content of one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evidence {
    id: SnapshotId,
    /// Whether a restore of files could select it.
    is_sound: bool,
    /// The paths that the backup could not read or copy.
    failed_paths: Vec<String>,
    /// The databases among them.
    unusable_databases: Vec<String>,
    test: Option<Inspection>,
}

/// The result of a test restore that could examine the data.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Inspection {
    Intact,
    Damaged(String),
}

impl Evidence {
    /// The evidence for an untested snapshot whose backup had no problems.
    pub fn new(id: SnapshotId, candidate: &Candidate) -> Self {
        Self {
            id,
            is_sound: candidate.is_sound(Rule::interactive(Measure::Files)),
            failed_paths: Vec::new(),
            unusable_databases: Vec::new(),
            test: None,
        }
    }

    /// Adds a problem that the backup reported.
    pub fn add_problem(&mut self, path: &[u8], reason: &str) {
        let path = String::from_utf8_lossy(path).into_owned();
        if PathProblem::of(reason) == PathProblem::UnusableDatabase {
            self.unusable_databases.push(path.clone());
        }
        self.failed_paths.push(path);
    }

    /// Adds the summary of the last test restore. The arguments are the fields of the protocol's `TestSummary`.
    pub fn add_test(&mut self, verdict: &str, damage: &str, is_data_intact: bool) {
        self.test = match (verdict, damage) {
            ("ok", _) => Some(Inspection::Intact),
            ("findings", _) if is_data_intact => Some(Inspection::Intact),
            ("findings", "") => Some(Inspection::Damaged(
                "they are listed in the test's job, and may not concern the data".into(),
            )),
            ("findings", _) => Some(Inspection::Damaged(damage.into())),
            _ => None,
        };
    }

    fn is_complete_for(&self, path: &str) -> bool {
        !(self.failed_paths.iter()).any(|failed| std::path::Path::new(path).starts_with(failed))
    }
}

/// Damage that a restore of a snapshot delivers, or probably delivers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The predicate of a sentence about the snapshot.
    pub description: String,
    /// The snapshot whose backup or test revealed it.
    pub found_in: SnapshotId,
    /// The newest earlier snapshot without it.
    pub last_intact: Option<SnapshotId>,
}

/// Returns the damage in the snapshot `id`. `newest_first` has the visible snapshots of its source.
pub fn damage_in(newest_first: &[Evidence], id: SnapshotId) -> Vec<Damage> {
    let history = starting_at(newest_first, id);
    let Some((snapshot, older)) = history.split_first() else {
        return Vec::new();
    };
    let mut all = Vec::new();
    // Corruption in a database is copied by each backup, so a test's result applies until the next test.
    let tested = (history.iter()).find_map(|other| Some((other.id, other.test.as_ref()?)));
    if let Some((found_in, Inspection::Damaged(finding))) = tested {
        let description = if found_in == id {
            format!("had findings in its test restore: {finding}")
        } else {
            format!(
                "is untested, and follows snapshot {found_in}, which had findings in its test restore: {finding}"
            )
        };
        // An untested snapshot before the finding may already have had the damage.
        let has_passed =
            |other: &Evidence| other.test == Some(Inspection::Intact) && other.unusable_databases.is_empty();
        all.push(Damage {
            description,
            found_in,
            last_intact: newest_intact(older, has_passed),
        });
    }
    all.extend(snapshot.unusable_databases.iter().map(|path| Damage {
        description: format!("has no consistent copy of the SQLite database {path}"),
        found_in: id,
        last_intact: newest_intact(older, |other| other.is_complete_for(path)),
    }));
    all
}

/// The newest snapshot before `id` against which nothing is known.
pub fn last_intact_before(newest_first: &[Evidence], id: SnapshotId) -> Option<SnapshotId> {
    let older = starting_at(newest_first, id).get(1..)?;
    newest_intact(older, |other| other.failed_paths.is_empty())
}

/// Describes the damage in the snapshot `id` and names the intact copies, as the predicate of a sentence.
pub fn describe(source: &SourceRef, newest_first: &[Evidence], id: SnapshotId) -> Option<String> {
    let all = damage_in(newest_first, id);
    let described = all.iter().take(DESCRIBED_MAX).map(|damage| {
        let copy = describe_copy(source, damage.last_intact);
        format!("{} ({copy})", escape(&damage.description))
    });
    let omitted = all.len().saturating_sub(DESCRIBED_MAX);
    described
        .chain((omitted > 0).then(|| format!("has no consistent copy of {omitted} more")))
        .reduce(|all, next| format!("{all}, and {next}"))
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

/// The newest sound and suitable snapshot to which no test's findings apply.
fn newest_intact(newest_first: &[Evidence], is_suitable: impl Fn(&Evidence) -> bool) -> Option<SnapshotId> {
    let (mut newest, mut is_damaged) = (None, false);
    for snapshot in newest_first.iter().rev() {
        if let Some(test) = &snapshot.test {
            is_damaged = *test != Inspection::Intact;
        }
        if !is_damaged && snapshot.is_sound && is_suitable(snapshot) {
            newest = Some(snapshot.id);
        }
    }
    newest
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_job::stored::UNUSABLE_DATABASE;

    /// Parses one word per snapshot, newest first. The first byte of a snapshot's ID is its position.
    fn history(words: &str) -> Vec<Evidence> {
        let snapshot = |(position, word): (usize, &str)| {
            let candidate = Candidate {
                damaged_root: word.contains("lost"),
                ..Candidate::default()
            };
            let mut evidence = Evidence::new(SnapshotId([position as u8; 16]), &candidate);
            for part in word.split('+') {
                match part {
                    "ok" | "findings" | "failed" => evidence.add_test(part, "", false),
                    "schema" => evidence.add_test("findings", "", true),
                    "/d/a" | "/d/b" => evidence.add_problem(part.as_bytes(), UNUSABLE_DATABASE),
                    "/d" | "/other" => evidence.add_problem(part.as_bytes(), "permission denied"),
                    _ => {}
                }
            }
            evidence
        };
        words.split(' ').enumerate().map(snapshot).collect()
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
        ] {
            let history = history(words);
            let found = damage_in(&history, history[0].id);
            let positions = found.iter().map(|damage| damage.last_intact.map(|id| id.0[0]));
            assert_eq!(positions.collect::<Vec<_>>(), copies, "{words}");
        }
    }
}
