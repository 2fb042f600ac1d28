//! The markers with which an undo records what it has reverted, in the WAL or in a replication stream. Those of files are
//! derived from their jobs.
//!
//! | Marker | Meaning |
//! | --- | --- |
//! | `ID`, `ID --single` | The incident, or the transaction. Version 0.3.0 writes and reads only these. |
//! | `ID until TIME` | The incident, unless it continued after this time |
//! | `ID part` | Some changes of the event remain, such as other columns, until its next complete undo |
//! | `ID conflicts HASH` | The conflicts in the file with this hash remain, until they are compared again |
//! | `ID rest HASH`, `ID rest` | A retry has compared those conflicts again, or an undo has compared all changes |
//! | `pg-!TABLE` | A table that was skipped |
//! | `pg-=A,B,…` | The commits at the hexadecimal positions A, A + B, and so on |

use holdfast_core::UnixMillis;
use holdfast_job::{event::EventId, wal::Lsn};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead},
};

const SKIPPED_PREFIX: &str = "pg-!";
const COMMITS_PREFIX: &str = "pg-=";
/// A marker gets no further position beyond this length, because a scan reads only the start of a message.
const MARKER_LEN: usize = 96;
/// Maximum numbers of events and of commits that are remembered.
const EVENTS_MAX: usize = 100_000;
const COMMITS_MAX: usize = 4_000_000;

/// The undos that a scan has found, each with its time.
#[derive(Debug, Clone, Default)]
pub struct Undos {
    events: BTreeMap<String, UnixMillis>,
    ends: BTreeMap<String, UnixMillis>,
    /// The tables that were skipped.
    pub skipped: Vec<(String, UnixMillis)>,
    /// The reverted commits.
    pub commits: BTreeMap<Lsn, UnixMillis>,
}

impl Undos {
    /// The marker of an undo that only retries conflicts, and so completes no transaction.
    pub const RETRY: &str = "pg-retry";

    /// The markers for ascending commits, which cover these incidents until a time, and these single transactions.
    pub fn markers(
        commits: &[Lsn],
        incidents: &[EventId],
        until: UnixMillis,
        singles: &[EventId],
    ) -> Vec<String> {
        let (mut markers, mut previous) = (Vec::<String>::new(), 0);
        for &Lsn(position) in commits {
            match markers.last_mut().filter(|last| last.len() < MARKER_LEN) {
                Some(last) => *last += &format!(",{:X}", position.wrapping_sub(previous)),
                None => markers.push(format!("{COMMITS_PREFIX}{position:X}")),
            }
            previous = position;
        }
        markers.extend(singles.iter().map(|id| format!("{id} --single")));
        markers.extend(
            incidents
                .iter()
                .flat_map(|id| [format!("{id} until {until}"), id.to_string()]),
        );
        markers
    }

    /// The marker for a skipped table.
    pub fn marker_of_skipped(table: &str) -> String {
        format!("{SKIPPED_PREFIX}{}", table.replace('\n', " "))
    }

    pub(super) fn add(&mut self, marker: String, at: UnixMillis) {
        if let Some(list) = marker.strip_prefix(COMMITS_PREFIX) {
            let mut position = 0_u64;
            for distance in list
                .split(',')
                .map_while(|digits| u64::from_str_radix(digits, 16).ok())
                .take(COMMITS_MAX - self.commits.len())
            {
                position = position.wrapping_add(distance);
                self.commits.insert(Lsn(position), at);
            }
        } else if let Some(table) = marker.strip_prefix(SKIPPED_PREFIX) {
            self.skipped
                .extend((self.skipped.len() < EVENTS_MAX).then(|| (table.into(), at)));
        } else if self.events.len() + self.ends.len() < EVENTS_MAX {
            match marker.split_once(" until ") {
                Some((id, time)) => self.ends.insert(
                    id.into(),
                    time.parse().ok().max(self.ends.get(id).copied()).unwrap_or(0),
                ),
                None => self.events.insert(marker, at),
            };
        }
    }

    /// When this number of transactions, from an event until a time, was undone.
    pub(super) fn time_of(&self, id: EventId, transactions: u64, ended_at: UnixMillis) -> Option<UnixMillis> {
        let single = self
            .events
            .get(&format!("{id} --single"))
            .filter(|_| transactions == 1);
        let is_complete = self
            .ends
            .get(&id.to_string())
            .is_none_or(|until| ended_at <= *until);
        self.events
            .get(&id.to_string())
            .filter(|_| is_complete)
            .or(single)
            .copied()
    }

    /// The marker which states that some changes of an event remain.
    pub fn marker_of_part(id: &str) -> String {
        format!("{id} part")
    }

    /// The marker for an undo of keys or files. One that restores nothing and leaves conflicts has none, so that a
    /// repetition does not revoke a complete undo because of later changes.
    pub fn marker_of_result(id: EventId, restored: u64, is_complete: bool) -> Option<String> {
        if is_complete {
            return Some(id.to_string());
        }
        (restored > 0).then(|| Self::marker_of_part(&id.to_string()))
    }

    /// The FNV-1a hash by which the markers identify a conflicts file.
    pub fn hash_of(file: impl BufRead) -> io::Result<String> {
        let mut hash = 0xCBF2_9CE4_8422_2325_u64;
        for byte in file.bytes() {
            hash = (hash ^ u64::from(byte?)).wrapping_mul(0x0100_0000_01B3);
        }
        Ok(format!("{hash:X}"))
    }

    /// The marker which states that an undo has skipped the conflicts in the file with this hash.
    pub fn marker_of_conflicts(id: &str, hash: &str) -> String {
        format!("{id} conflicts {hash}")
    }

    /// The marker which states that a retry has compared the conflicts in the file with this hash again.
    pub fn marker_of_retried(id: &str, hash: &str) -> String {
        format!("{id} rest {hash}")
    }

    /// The marker which states that an undo has compared all changes of an event, and so all earlier conflicts.
    pub fn marker_of_rest(id: &str) -> String {
        format!("{id} rest")
    }

    /// The IDs of the events that these markers name.
    pub fn events_of<'m>(markers: impl IntoIterator<Item = &'m String>) -> BTreeSet<&'m str> {
        let words = markers.into_iter().filter_map(|marker| marker.split(' ').next());
        words.filter(|word| word.parse::<EventId>().is_ok()).collect()
    }

    /// The hashes of an event's conflicts files that are yet to be retried, each with the time of its undo.
    pub(super) fn conflicts_of(&self, id: EventId) -> BTreeMap<&str, UnixMillis> {
        let rest = Self::marker_of_rest(&id.to_string());
        let compared_at = |hash: &str| {
            let retried_at = self.events.get(&format!("{rest} {hash}"));
            retried_at.max(self.events.get(&rest)).copied()
        };
        self.starting_with(format!("{id} conflicts "))
            .filter(|(hash, at)| Some(*at) >= compared_at(hash))
            .collect()
    }

    /// The markers that have a prefix, each without it and with its time.
    fn starting_with(&self, prefix: String) -> impl Iterator<Item = (&str, UnixMillis)> {
        let following = self.events.range(prefix.clone()..);
        following.map_while(move |(marker, at)| Some((marker.strip_prefix(prefix.as_str())?, *at)))
    }

    /// The time of the last undo of an event, if changes remain. `undone_at` is the result of [`Self::time_of`], and
    /// `has_table` checks whether the event changed a table.
    pub(super) fn partial_time_of(
        &self,
        id: EventId,
        undone_at: Option<UnixMillis>,
        has_table: impl Fn(&str) -> bool,
    ) -> Option<UnixMillis> {
        let text = id.to_string();
        let rests = self.starting_with(Self::marker_of_rest(&text));
        let completed_at = undone_at.max(rests.map(|(_, at)| at).max());
        let part_at = self.events.get(&Self::marker_of_part(&text)).copied();
        let has_skipped = (self.skipped.iter()).any(|(table, at)| Some(*at) == undone_at && has_table(table));
        let left_at = part_at
            .filter(|at| Some(*at) >= completed_at)
            .max(self.conflicts_of(id).into_values().max());
        left_at.max(undone_at.filter(|_| has_skipped || left_at.is_some()))
    }

    /// Whether the undo of an incident has listed its commits.
    pub fn lists_commits_of(&self, id: EventId) -> bool {
        self.ends.contains_key(&id.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_remain_until_they_are_compared_again() {
        let id: EventId = "pg-1-10-AB".parse().unwrap();
        let text = id.to_string();
        let hash = |file: &str| Undos::hash_of(file.as_bytes()).unwrap();
        let conflicts = |file: &str| Undos::marker_of_conflicts(&text, &hash(file));
        let retried = |file: &str| Undos::marker_of_retried(&text, &hash(file));
        let runs = [
            (vec![text.clone(), conflicts("a")], Some(1)),
            // A table that was skipped follows.
            (vec![text.clone()], Some(2)),
            (vec![text.clone(), conflicts("b")], Some(3)),
            (vec![retried("b")], Some(3)),
            (vec![retried("a"), conflicts("a")], Some(5)),
            (vec![retried("a")], None),
            (
                vec![text.clone(), Undos::marker_of_rest(&text), conflicts("a")],
                Some(7),
            ),
            (vec![text.clone(), Undos::marker_of_rest(&text)], None),
        ];
        let mut undos = Undos::default();
        for (at, (markers, expected)) in (1..).zip(runs) {
            for marker in markers {
                undos.add(marker, at);
            }
            let undone_at = undos.time_of(id, 1, 0);
            assert_eq!(undos.partial_time_of(id, undone_at, |_| false), expected, "{at}");
        }
    }

    #[test]
    fn an_undo_is_partial_until_the_rest_follows() {
        let id: EventId = "pg-1-10-AB".parse().unwrap();
        let mut undos = Undos::default();
        let mut partial_after = |markers: &[String], at| {
            markers.iter().for_each(|marker| undos.add(marker.clone(), at));
            undos.partial_time_of(id, undos.time_of(id, 1, 0), |table| table == "public.a")
        };
        let text = id.to_string();
        assert_eq!(
            partial_after(&[text.clone(), Undos::marker_of_skipped("public.a")], 1),
            Some(1)
        );
        assert_eq!(
            partial_after(&[text.clone(), Undos::marker_of_part(&text)], 2),
            Some(2)
        );
        assert_eq!(partial_after(&[Undos::marker_of_rest(&text)], 3), None);
        assert_eq!(
            partial_after(&[text, Undos::marker_of_skipped("public.b")], 4),
            None
        );
    }

    #[test]
    fn markers_name_every_commit_and_do_not_cover_a_continued_incident() {
        let (id, commits) = (
            "pg-1-10-AB".parse().unwrap(),
            Vec::from_iter((1..2000_u64).map(|number| Lsn(number.pow(5)))),
        );
        let mut undos = Undos::default();
        Undos::markers(&commits, &[id], 50, &[])
            .into_iter()
            .for_each(|marker| undos.add(marker, 70));
        assert!(undos.commits.keys().eq(&commits));
        assert_eq!([50, 51].map(|end| undos.time_of(id, 9, end)), [Some(70), None]);
    }
}
