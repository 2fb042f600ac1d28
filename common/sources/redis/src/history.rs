//! The replication IDs of a Redis stream. They decide whether a snapshot is a base of that stream, that is, whether the
//! stream can be replayed on top of it.
//!
//! A failover changes the ID but not the offsets. The former primary may continue under the old ID, so equal offsets
//! can refer to different commands.

use crate::{Info, RedisError, Result, ServerVersion, splitter::Splitter};
use holdfast_core::{StreamId, StreamPosition, UnixMillis};
use serde::{Deserialize, Serialize};

/// Maximum number of earlier IDs that are kept. A snapshot is compared with the history shortly after it was taken.
const EARLIER_MAX: usize = 64;
/// A stream that lasts this many milliseconds resets the backoff.
const STABLE_AFTER_MS: u64 = 600_000;
/// The longest backoff is two to this power, in seconds.
const BACKOFF_EXPONENT_MAX: u32 = 8;
/// After this many milliseconds, a server that has any keys no longer counts as emptied.
const EMPTIED_MAX_MS: u64 = 7 * 24 * 3_600_000;

/// The return of a server with older data or with none. It ends a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The end of that stream.
    pub position: StreamPosition,
    /// When the agent reached the server again.
    pub noticed_at: UnixMillis,
    /// The number of keys at the end of the stream.
    pub keys_before: u64,
    /// The number of keys with which the server returned.
    pub keys_after: u64,
}

impl Rollback {
    /// Whether a server or a snapshot with this number of keys lacks most of those before the rollback.
    pub fn leaves_emptied(&self, keys: u64) -> bool {
        lacks_most(keys, self.keys_before)
    }
}

/// The data that the recovery of a lost host has given to a server. That server has forgotten its ID and offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredData {
    /// The data has all writes before this position.
    pub position: StreamPosition,
    pub keys: u64,
}

/// The replication ID history of a Redis stream, stored as the stream's cursor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The stream's ID: its start time in milliseconds, raised if necessary to exceed the previous stream's ID.
    pub stream: StreamId,
    /// The current replication ID.
    pub id: String,
    /// The server version with which the stream began. A newer version starts a new stream, because it may use other
    /// commands.
    pub server: Option<ServerVersion>,
    /// The address of the primary that Sentinel named last; empty without Sentinel.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub primary: String,
    /// The stream's first offset.
    start: u64,
    /// Earlier IDs, each with the last offset that was received under it.
    earlier: Vec<(String, u64)>,
    /// The number of short-lived streams directly before this one.
    restarts: u32,
    /// The server's last known number of keys.
    #[serde(default)]
    keys: u64,
    /// No write follows this offset. A stream also has pings and messages, whose loss does not matter.
    #[serde(default)]
    written_until: u64,
    /// The rollback that ended the previous stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Rollback>,
    /// A rollback before this stream that removed most keys, unless the server has regained them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emptied: Option<Rollback>,
}

impl History {
    /// The history of a stream that begins `now` and replaces `previous`.
    pub fn begin(previous: Option<&Self>, now: UnixMillis, id: &str, offset: u64) -> Self {
        let recent = previous.filter(|previous| now.saturating_sub(previous.stream.0) < STABLE_AFTER_MS);
        let first_free = previous.map_or(0, |previous| previous.stream.0.saturating_add(1));
        Self {
            stream: StreamId(now.max(first_free)),
            id: id.into(),
            server: None,
            primary: String::new(),
            start: offset,
            earlier: Vec::new(),
            restarts: recent.map_or(0, |previous| previous.restarts.saturating_add(1)),
            keys: 0,
            written_until: offset,
            rollback: None,
            emptied: previous.and_then(|previous| previous.emptied),
        }
    }

    /// Records that the stream has a write that ends at or before `offset`.
    pub fn record_write(&mut self, offset: u64) {
        self.written_until = offset;
        // It may have created the first key.
        self.keys = self.keys.max(1);
    }

    /// Records the server's current number of keys.
    pub fn record_keys(&mut self, keys: u64, now: UnixMillis) {
        self.keys = keys;
        self.emptied = self.emptied.filter(|rollback| {
            let is_recent = now.saturating_sub(rollback.noticed_at) < EMPTIED_MAX_MS;
            rollback.leaves_emptied(keys) && (is_recent || keys == 0)
        });
    }

    /// Returns the rollback if `primary` at `address` lacks writes of this stream, whose last record is at `end` and `ended_at`.
    pub fn find_rollback(
        &self,
        primary: &Info,
        address: &str,
        end: u64,
        ended_at: UnixMillis,
        now: UnixMillis,
    ) -> Option<Rollback> {
        let offset = primary.number("master_repl_offset");
        let forked_at = primary.number("second_repl_offset").saturating_sub(1);
        let shared = (self.shared_until(primary.text("master_replid"), offset))
            .or(self.shared_until(primary.text("master_replid2"), forked_at));
        let has_restarted =
            primary.number("uptime_in_seconds") <= now.saturating_sub(ended_at).div_ceil(1000);
        let is_same_server = self.primary.is_empty() || self.primary == address;
        let has_lost_writes = match shared {
            Some(shared) => shared < self.written_until,
            // Two failovers or an expired backlog also leave an unknown ID, but only a restart lowers the offset.
            None if offset >= end && !has_restarted => false,
            None if lacks_most(primary.keys(), self.keys) => true,
            // A server that loads an append-only file forgets its ID and offset, but not its data. Another server's file may be older.
            None if (primary.number("aof_enabled") != 0 && is_same_server) || self.keys == 0 => false,
            None => offset < end || primary.number("rdb_last_load_keys_loaded") == 0,
        };
        has_lost_writes.then(|| Rollback {
            position: StreamPosition {
                stream: self.stream,
                offset: end,
            },
            noticed_at: now,
            keys_before: self.keys,
            keys_after: primary.keys(),
        })
    }

    /// Whether `primary` has all writes of this stream, because it has loaded `recovered`.
    pub fn is_recovered_in(&self, primary: &Info, recovered: &RecoveredData) -> bool {
        let expired = primary.number("rdb_last_load_keys_expired");
        recovered.position.stream == self.stream
            && recovered.position.offset >= self.written_until
            && !lacks_most(primary.keys().saturating_add(expired), recovered.keys)
    }

    /// The offset up to which a server that has reached `offset` under `id` shares this history; `None` for an unknown ID.
    fn shared_until(&self, id: &str, offset: u64) -> Option<u64> {
        let earlier = self.earlier.iter().find(|(earlier, _)| earlier == id);
        (self.id == id)
            .then_some(offset)
            .or(earlier.map(|(_, end)| offset.min(*end)))
    }

    /// Returns the milliseconds until another stream may replace this one. Every new stream causes a backup, so the
    /// wait doubles with each short-lived stream.
    pub fn backoff(&self, now: UnixMillis) -> u64 {
        let interval: u64 = 1000 << self.restarts.min(BACKOFF_EXPONENT_MAX);
        now.checked_sub(self.stream.0)
            .map_or(0, |age| interval.saturating_sub(age))
    }

    /// Records that the bytes after `offset` are received under `id`.
    pub fn continue_as(&mut self, id: &str, offset: u64) {
        if self.id != id {
            let previous = std::mem::replace(&mut self.id, id.into());
            self.earlier.push((previous, offset));
            self.earlier
                .drain(..self.earlier.len().saturating_sub(EARLIER_MAX));
        }
    }

    /// Whether a server with this ID and offset has executed exactly the stream's commands up to that offset. For the current ID,
    /// the answer is final only once the stream has reached the offset.
    pub fn contains(&self, id: &str, offset: u64) -> bool {
        let is_earlier = |(earlier, end): &(String, u64)| earlier == id && offset <= *end;
        offset >= self.start && (self.id == id || self.earlier.iter().any(is_earlier))
    }

    /// Serialises the history.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Serialises the history with the splitter's state at the end of the stream, because the stream may end inside a
    /// command.
    pub fn encode_with(&self, splitter: &Splitter) -> Vec<u8> {
        #[derive(Serialize)]
        struct Cursor<'c> {
            #[serde(flatten)]
            history: &'c History,
            splitter: &'c Splitter,
        }
        serde_json::to_vec(&Cursor {
            history: self,
            splitter,
        })
        .unwrap_or_default()
    }

    /// The splitter that [`Self::encode_with`] stored, or else a new one.
    pub fn decode_splitter(bytes: &[u8]) -> Splitter {
        #[derive(Default, Deserialize)]
        struct Cursor {
            splitter: Splitter,
        }
        serde_json::from_slice::<Cursor>(bytes)
            .unwrap_or_default()
            .splitter
    }

    /// Parses the stored form.
    ///
    /// # Errors
    /// `Corrupt` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        serde_json::from_slice(bytes)
            .map_err(|_| RedisError::corrupt("the journal has no valid replication ID"))
    }
}

/// Whether fewer than half of the keys remain.
fn lacks_most(keys: u64, keys_before: u64) -> bool {
    keys < keys_before.div_ceil(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_lacks_writes_was_rolled_back() {
        let mut history = History::begin(None, 0, "old", 100);
        history.continue_as("new", 200);
        history.record_write(300);
        history.record_keys(10, 0);
        // The stream ends at the offset 400. The first value of a field is replaced by that of the case.
        let unrelated = "master_replid:other master_repl_offset:900 db0:keys=10 uptime_in_seconds:999";
        for (case, expected) in [
            ("master_replid:new db0:keys=0", false),
            ("master_replid2:new second_repl_offset:301", false),
            ("master_replid2:new second_repl_offset:300", true),
            ("master_replid2:old second_repl_offset:500", true),
            ("", false),
            ("db0:keys=4", false),
            ("db0:keys=4 uptime_in_seconds:5 aof_enabled:1", true),
            ("master_repl_offset:0", true),
            ("master_repl_offset:0 aof_enabled:1", false),
            ("master_repl_offset:0 aof_enabled:1 db0:keys=0", true),
            ("uptime_in_seconds:5", true),
            ("uptime_in_seconds:5 rdb_last_load_keys_loaded:10", false),
        ] {
            let info = Info::parse(&format!("{unrelated} {case}").replace(' ', "\n"));
            let rollback = history.find_rollback(&info, "", 400, 0, 10_000);
            assert_eq!(rollback.is_some(), expected, "{case}");
        }
        history.primary = "b:6379".into();
        let restarted = Info::parse("aof_enabled:1\ndb0:keys=10");
        for (address, expected) in [("b:6379", false), ("a:6379", true)] {
            assert_eq!(
                history
                    .find_rollback(&restarted, address, 400, 0, 10_000)
                    .is_some(),
                expected
            );
        }
    }

    #[test]
    fn a_recovered_server_must_have_the_last_write_of_the_stream() {
        let mut history = History::begin(None, 7, "id", 100);
        history.record_write(300);
        for (stream, offset, info, expected) in [
            (7, 300, "db0:keys=10", true),
            (7, 300, "rdb_last_load_keys_expired:10", true),
            (7, 299, "db0:keys=10", false),
            (6, 300, "db0:keys=10", false),
            (7, 300, "db0:keys=4", false),
        ] {
            let position = StreamPosition {
                stream: StreamId(stream),
                offset,
            };
            let recovered = RecoveredData { position, keys: 10 };
            let is_recovered = history.is_recovered_in(&Info::parse(info), &recovered);
            assert_eq!(is_recovered, expected, "{stream} {offset} {info}");
        }
    }

    #[test]
    fn a_server_counts_as_emptied_until_it_has_regained_half_of_its_keys() {
        let mut first = History::begin(None, 0, "first", 0);
        first.record_keys(10, 0);
        let mut second = History::begin(Some(&first), 0, "second", 0);
        second.emptied = first.find_rollback(&Info::parse(""), "", 0, 0, 0);
        for (keys, now, expected) in [
            (4, 0, true),
            (5, 0, false),
            (4, EMPTIED_MAX_MS, false),
            (0, EMPTIED_MAX_MS, true),
        ] {
            let mut third = History::begin(Some(&second), now, "third", 0);
            third.record_keys(keys, now);
            let stored = History::decode(&third.encode_with(&Splitter::default())).unwrap();
            assert_eq!(stored.emptied.is_some(), expected, "{keys} {now}");
        }
    }

    #[test]
    fn a_diverged_former_primary_is_not_on_the_history() {
        let mut history = History::begin(None, 5, "old", 100);
        history.continue_as("new", 200);
        let history = History::decode(&history.encode()).unwrap();
        for (id, offset, expected) in [
            ("old", 99, false),
            ("old", 100, true),
            ("old", 200, true),
            ("old", 201, false),
            ("new", 201, true),
            ("other", 150, false),
        ] {
            assert_eq!(history.contains(id, offset), expected, "{id} {offset}");
        }
    }

    #[test]
    fn short_lived_streams_are_replaced_with_exponential_backoff() {
        let (mut history, mut now) = (History::begin(None, 0, "id", 0), 0);
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 256] {
            assert_eq!(history.backoff(now), seconds * 1000);
            now += seconds * 1000;
            history = History::begin(Some(&history), now, "id", 0);
        }
        now += STABLE_AFTER_MS;
        assert_eq!(History::begin(Some(&history), now, "id", 0).backoff(now), 1000);
    }
}
