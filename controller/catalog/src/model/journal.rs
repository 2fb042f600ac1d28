//! Records of journals: what changed after a source's snapshots.

use super::{ExpiredRanges, Now, WalRange, is_zero};
use holdfast_core::Generation;
use holdfast_core::{Name, SessionId, SnapshotId, SourceRef, StreamRange, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};

/// Digits of a WAL segment's name, and of the timeline that it begins with.
const SEGMENT_LEN: usize = 24;
const TIMELINE_LEN: usize = 8;

/// The segment in the name of a file of WAL: of itself, a part or a label of it. None of a timeline's history.
#[must_use]
pub fn segment_of(name: &str) -> Option<&str> {
    let segment = name.get(..SEGMENT_LEN)?;
    let is_digit = |byte: u8| byte.is_ascii_digit() || (b'A'..=b'F').contains(&byte);
    let is_end = matches!(name.as_bytes().get(SEGMENT_LEN), None | Some(b'.'));
    (segment.bytes().all(is_digit) && is_end).then_some(segment)
}

/// A source's journal: files that are kept under their names and never change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// The cluster whose WAL it holds. Files of another one are refused. 0 after a reset, until one is bound.
    pub system_id: u64,
    /// The number that the next page gets; 1 for the first.
    pub next_page: u64,
    /// Hash of the last page's root object; zeros before the first.
    pub last_root: [u8; 32],
    /// Files with a name of their own.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The file that was kept last.
    pub last_file: String,
    /// When that was.
    pub last_at: UnixMillis,
    /// Files whose name had another content already.
    pub divergent: u64,
    /// The session that may append.
    pub open_session: Option<SessionId>,
    /// Agents that may have told their server of WAL that is not here yet. A record stays until that very agent takes it back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tails: Vec<Tail>,
    /// What a policy took out, for each timeline. A file in there that is asked for was not missing: nobody takes it for the end.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pruned: Vec<WalRange>,
    /// Sessions of further members that may append beside `open_session`: one of each agent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_sessions: Vec<SessionId>,
    /// The file with which the last series of refusals began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<RefusedFile>,
    /// The range entries that retention has deleted. WAL is recorded in `pruned` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired: Option<ExpiredRanges>,
    /// When its source was deleted. Applying the source again during the undo period keeps the journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted: Option<Now>,
}

/// A file whose name had another content already.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedFile {
    /// Its name.
    pub name: String,
    /// When it was handed in.
    pub at: UnixMillis,
}

/// A journal that a reset has closed. The record goes with its last file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedJournal {
    /// What it holds.
    pub journal: Journal,
    /// When it was closed.
    pub closed_at: UnixMillis,
}

impl Journal {
    /// One that holds nothing yet.
    #[must_use]
    pub fn new(system_id: u64) -> Self {
        Self {
            system_id,
            next_page: 1,
            last_root: [0; 32],
            files: 0,
            bytes: 0,
            last_file: String::new(),
            last_at: 0,
            divergent: 0,
            open_session: None,
            tails: Vec::new(),
            more_sessions: Vec::new(),
            pruned: Vec::new(),
            refused: None,
            expired: None,
            deleted: None,
        }
    }

    /// An empty one of that generation, bound to no cluster.
    #[must_use]
    pub fn unbound(generation: Generation) -> Self {
        Self {
            next_page: generation.first_page(),
            ..Self::new(0)
        }
    }

    /// How often the source's journal was reset before this one began.
    #[must_use]
    pub fn generation(&self) -> Generation {
        Generation::of_page(self.next_page)
    }

    /// How many pages were appended to it.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.next_page.saturating_sub(self.generation().first_page())
    }

    /// Whether a policy took the file of that name out.
    #[must_use]
    pub fn is_pruned(&self, name: &str) -> bool {
        let Some(segment) = segment_of(name) else {
            return false;
        };
        let mut pruned = self.pruned.iter();
        // Names sort by timeline, then by position.
        pruned.any(|range| range.first.as_str() <= segment && segment <= range.last.as_str())
    }

    /// Notes that a policy takes the file of that name out.
    pub fn prune(&mut self, name: &str) {
        let Some(segment) = segment_of(name) else { return };
        let of_timeline = |range: &&mut WalRange| range.first[..TIMELINE_LEN] == segment[..TIMELINE_LEN];
        match self.pruned.iter_mut().find(of_timeline) {
            Some(range) if segment < range.first.as_str() => segment.clone_into(&mut range.first),
            Some(range) if segment > range.last.as_str() => segment.clone_into(&mut range.last),
            Some(_) => {}
            None => self.pruned.push(WalRange {
                first: segment.to_owned(),
                last: segment.to_owned(),
                stop_lsn: 0,
            }),
        }
    }

    /// Records that retention has deleted a range entry, and therefore all earlier ones.
    pub fn expire(&mut self, range: &StreamRange) {
        let (before, until) = (range.end_position(), range.last_time);
        let known = self.expired.unwrap_or(ExpiredRanges { before, until });
        self.expired = Some(ExpiredRanges {
            before: before.max(known.before),
            until: until.max(known.until),
        });
    }

    /// Sessions that may append, one of each agent.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.open_session.iter().chain(&self.more_sessions).copied()
    }

    /// Adds the session of an agent that has none.
    pub fn add_session(&mut self, session: SessionId) {
        match self.open_session {
            None => self.open_session = Some(session),
            Some(_) => self.more_sessions.push(session),
        }
    }

    /// Removes a session; whether it was one of the journal's.
    pub fn remove_session(&mut self, session: SessionId) -> bool {
        let before = self.more_sessions.len();
        self.more_sessions.retain(|other| *other != session);
        let is_first = self.open_session == Some(session);
        if is_first {
            self.open_session = None;
        }
        is_first || self.more_sessions.len() < before
    }
}

/// An agent's spool that may hold WAL of a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tail {
    /// Whose.
    pub agent: Name,
    /// Which host of that name: a spool that is opened by another one does not replace this one.
    pub incarnation: u32,
    /// Drawn by the agent each time that it opens it.
    pub mark: [u8; 16],
    /// When that was.
    pub opened_at: UnixMillis,
}

/// A page of a journal: files that were handed in together, listed by one root object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPage {
    /// The page.
    pub id: SnapshotId,
    /// Of which source.
    pub source: SourceRef,
    /// Where its content lies.
    pub vault: VaultId,
    /// 1, 2, 3 … of this source.
    pub number: u64,
    /// BLAKE3 of the root object.
    pub root_hash: [u8; 32],
    /// Length of the root object in bytes.
    pub root_len: u64,
    /// When it was appended.
    pub at: UnixMillis,
    /// What became of each of its files, in order.
    pub outcomes: Vec<JournalOutcome>,
}

/// What became of a file that was handed in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalOutcome {
    /// It is kept under its name from now on.
    Kept,
    /// It was there with the same content.
    There,
    /// Its name has another content: what was handed in is kept beside it, and is not what readers get.
    Divergent,
}

/// A file of a journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalFile {
    /// Its name, without any directory.
    pub name: String,
    /// Bytes.
    pub len: u64,
    /// Keyed hash of its content, from the agent.
    pub content: [u8; 32],
    /// The page that lists it.
    pub page: SnapshotId,
    /// When it was kept.
    pub at: UnixMillis,
    /// Other contents that were handed in under this name, capped; the journal counts all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub divergent: Vec<Divergent>,
    /// When its server last wrote to it; 0 where that is not known.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub written_at: UnixMillis,
}

/// A content whose name was taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergent {
    /// Its keyed hash.
    pub content: [u8; 32],
    /// The page that lists it.
    pub page: SnapshotId,
}
