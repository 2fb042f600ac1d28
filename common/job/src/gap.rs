//! The gaps of a snapshot: the data that it lacks, or of which its copy is doubtful.

use crate::stored::{self, PathProblem};
use holdfast_core::{count_of, limits::LISTED_LEFT_OUT_MAX};
use serde::{Deserialize, Serialize, de::IntoDeserializer as _};

/// Maximum number of gaps that a backup records. They share a list with the snapshot's other omissions.
const RECORDED_MAX: usize = LISTED_LEFT_OUT_MAX - 5;

/// Why an item is missing or doubtful. The names are stored, and appear in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Unreadable,
    /// No consistent copy of a SQLite database could be made.
    UnusableDatabase,
    /// It changed while it was read.
    Torn,
    /// It is the data directory of a running server that has no source.
    RunningServer,
    /// It belongs to the source's application, but no source reads it.
    Uncovered,
    UnloggedTables,
    /// It was read from a standby that lacks recent changes.
    StaleStandby,
    /// The host lacks the hooks with which its predecessor prepared each backup.
    MissingHooks,
    /// A test restore found it damaged.
    Corrupt,
    /// A test restore did not pass, and the damage is unknown.
    FailedTest,
}

impl Cause {
    pub fn is_from_test(self) -> bool {
        matches!(self, Self::Corrupt | Self::FailedTest)
    }

    /// Whether the snapshot's copy of the item is at fault, so that an earlier snapshot may have a better one.
    pub fn spoils_copy(self) -> bool {
        self.is_from_test() || matches!(self, Self::Unreadable | Self::UnusableDatabase | Self::Torn)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// A path in the snapshot, or `database NAME`. Empty if the gap may affect any data.
    pub item: String,
    pub cause: Cause,
    /// A statement that names the item and, if there is one, the remedy.
    pub text: String,
}

/// What the catalog records about the last test restore of a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Test<'t> {
    pub verdict: &'t str,
    /// The findings about the data.
    pub damage: &'t str,
    pub is_data_intact: bool,
}

impl Test<'_> {
    /// Whether the test got far enough to examine the data.
    pub fn has_examined_data(&self) -> bool {
        matches!(self.verdict, "ok" | "findings")
    }

    fn gaps(&self) -> Vec<Gap> {
        let failed = |text: &str| vec![Gap::new(Cause::FailedTest, "", text)];
        match self.verdict {
            "failed" => failed("it could not be restored"),
            "findings" if self.is_data_intact => Vec::new(),
            "findings" if self.damage.is_empty() => {
                failed("they are listed in the test's job, and may not concern the data")
            }
            "findings" => match stored::damaged_paths(self.damage) {
                Some(paths) => Vec::from_iter(
                    (paths.into_iter()).map(|(path, finding)| Gap::new(Cause::Corrupt, path, finding)),
                ),
                None => vec![Gap::new(Cause::Corrupt, "", self.damage)],
            },
            _ => Vec::new(),
        }
    }
}

impl Gap {
    pub fn new(cause: Cause, item: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            item: item.into(),
            cause,
            text: text.into(),
        }
    }

    /// The gap that an entry of a snapshot's `problems` stands for.
    fn of_problem(path: &[u8], reason: &str) -> Self {
        let item = String::from_utf8_lossy(path);
        let cause = match PathProblem::of(reason) {
            PathProblem::UnusableDatabase => Cause::UnusableDatabase,
            _ => Cause::Unreadable,
        };
        Self::new(cause, &*item, format!("{item}: {reason}"))
    }

    /// The gap that an entry of a snapshot's `left_out` stands for, if any.
    pub fn of_omission(path: &[u8], reason: &str) -> Option<Self> {
        let (name, text) = stored::gap_of(reason)?;
        let cause: Result<Cause, serde::de::value::Error> = Cause::deserialize(name.into_deserializer());
        // A later version may have further causes.
        let cause = cause.unwrap_or(Cause::Uncovered);
        Some(Self::new(cause, String::from_utf8_lossy(path), text))
    }

    /// The reason under which `left_out` stores this gap.
    pub fn stored_reason(&self) -> String {
        let cause = serde_json::json!(self.cause);
        let name = cause.as_str().unwrap_or_default();
        format!("{}{name}: {}", stored::GAP, self.text)
    }
}

/// Replaces the gaps that a snapshot cannot record with one that affects all its data.
pub fn bounded(mut gaps: Vec<Gap>) -> Vec<Gap> {
    if gaps.len() > RECORDED_MAX {
        let rest = gaps.split_off(RECORDED_MAX - 1);
        let text = format!("{} (and {} more)", rest[0].text, rest.len() - 1);
        gaps.push(Gap::new(Cause::Uncovered, "", text));
    }
    gaps
}

/// All gaps of a snapshot. `problems` and `left_out` have its paths and reasons. `unreadable` is the exact number of
/// problems, which is at least 1 in a partial snapshot.
pub fn list<'r>(
    problems: impl IntoIterator<Item = (&'r [u8], &'r str)>,
    unreadable: u64,
    left_out: impl IntoIterator<Item = (&'r [u8], &'r str)>,
    test: Option<Test<'_>>,
) -> Vec<Gap> {
    let mut gaps = Vec::from_iter((problems.into_iter()).map(|(path, reason)| Gap::of_problem(path, reason)));
    let unlisted = unreadable.saturating_sub(gaps.len() as u64);
    if unlisted > 0 {
        let text = format!("{} could not be read", count_of(unlisted, "unlisted path"));
        gaps.push(Gap::new(Cause::Unreadable, "", text));
    }
    gaps.extend((left_out.into_iter()).filter_map(|(path, reason)| Gap::of_omission(path, reason)));
    gaps.extend(test.iter().flat_map(Test::gaps));
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_read_as_it_was_stored() {
        let gap = Gap::new(Cause::RunningServer, "/srv/db", "/srv/db: in use; exclude it");
        let reason = gap.stored_reason();
        assert_eq!(reason, "gap running-server: /srv/db: in use; exclude it");
        let left_out = [(&b"/mnt"[..], "another file system"), (b"/srv/db", &reason)];
        assert_eq!(list([], 0, left_out, None), [gap]);
    }

    #[test]
    fn what_is_not_listed_affects_all_data() {
        let items = |gaps: Vec<Gap>| Vec::from_iter(gaps.into_iter().map(|gap| gap.item));
        assert_eq!(items(list([(&b"/a"[..], "denied")], 2, [], None)), ["/a", ""]);
        let many = vec![Gap::new(Cause::Torn, "/a", ""); 100];
        assert_eq!(bounded(many).pop().unwrap().item, "");
        let cut = "/a: bad; ".repeat(100) + "/b: bad";
        for (damage, expected) in [
            ("/a: bad; /b c: worse: page 1", &["/a", "/b c"][..]),
            ("/a: bad; sqlite: 2 more", &[""]),
            (
                "sqlite: 1 SQLite database failed `integrity_check`: /a (bad)",
                &[""],
            ),
            (&cut, &[""]),
        ] {
            let test = Test {
                verdict: "findings",
                damage,
                is_data_intact: false,
            };
            assert_eq!(items(list([], 0, [], Some(test))), expected, "{damage}");
        }
    }
}
