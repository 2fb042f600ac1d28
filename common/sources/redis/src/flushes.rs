//! Finds `FLUSHALL` and `FLUSHDB` in a replication stream, the keys that are deleted or restored, and the markers of
//! undos. Memory use does not depend on the size of a command.

use crate::{RedisError, Result};

/// The channel on which an undo publishes its markers. A server replicates `PUBLISH`, which changes no data.
pub const UNDO_CHANNEL: &str = "holdfast:undo";

/// Maximum length of a marker. Longer messages are ignored.
const MARKER_MAX: usize = 96;
/// Maximum length of a count or length line, including its terminator.
const LINE_MAX: usize = 24;
/// Number of bytes that are kept of an argument. It exceeds every name and number of interest.
const ARGUMENT_MAX: usize = 16;
/// Maximum length of a reported key name, including its terminator. Commands on longer names are ignored.
const KEY_MAX: usize = 64 << 10;

/// A command that deleted all keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flush {
    /// The stream offset at which the command begins.
    pub offset: u64,
    /// The database of `FLUSHDB`; `None` for `FLUSHALL`.
    pub database: Option<u32>,
}

/// A `DEL`, `UNLINK` or `RESTORE` of one key. Expiry and eviction are replicated as deletions too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// The stream offset at which the command begins.
    pub offset: u64,
    /// The selected database.
    pub database: u32,
    /// The key's name.
    pub name: Vec<u8>,
    /// Whether the command is `RESTORE`.
    pub is_restore: bool,
}

/// Reads commands from a stream. The input may be split at any byte.
#[derive(Debug, Clone)]
pub struct FlushScan {
    /// The offsets of the next byte and of the current command.
    offset: u64,
    command_offset: u64,
    database: u32,
    line: Vec<u8>,
    /// Number of arguments of the current command, including its name; zero between commands.
    count: u64,
    /// The index of the current argument.
    index: u64,
    /// Number of bytes left in the current argument, including its terminator.
    remaining: u64,
    /// The start of the first two arguments, including their terminators.
    arguments: [Vec<u8>; 2],
    /// The part of the current argument that has been read, if it is a marker, or the name of a deleted or restored key.
    key: Vec<u8>,
}

impl FlushScan {
    /// Starts at the beginning of a command, with this database selected.
    pub fn new(offset: u64, database: u32) -> Self {
        Self {
            offset,
            command_offset: offset,
            database,
            line: Vec::new(),
            count: 0,
            index: 0,
            remaining: 0,
            arguments: Default::default(),
            key: Vec::new(),
        }
    }

    /// Passes the flushes that end in `input` to `on_flush`.
    ///
    /// # Errors
    /// `Corrupt` if the input is not a sequence of commands. The scan must not be used afterwards.
    pub fn feed(&mut self, input: &[u8], on_flush: impl FnMut(Flush)) -> Result<()> {
        self.feed_with_keys(input, on_flush, drop)
    }

    /// Like [`Self::feed`], and also passes the deleted and restored keys to `on_key`.
    pub fn feed_with_keys(
        &mut self,
        input: &[u8],
        on_flush: impl FnMut(Flush),
        on_key: impl FnMut(KeyChange),
    ) -> Result<()> {
        self.read(input, on_flush, on_key, drop)
    }

    /// Like [`Self::feed`], and also passes the messages on [`UNDO_CHANNEL`] to `on_marker`.
    pub fn feed_with_markers(
        &mut self,
        input: &[u8],
        on_flush: impl FnMut(Flush),
        on_marker: impl FnMut(String),
    ) -> Result<()> {
        self.read(input, on_flush, drop, on_marker)
    }

    fn read(
        &mut self,
        mut input: &[u8],
        mut on_flush: impl FnMut(Flush),
        mut on_key: impl FnMut(KeyChange),
        mut on_marker: impl FnMut(String),
    ) -> Result<()> {
        while !input.is_empty() {
            let len = if self.remaining > 0 {
                usize::try_from(self.remaining).map_or(input.len(), |len| len.min(input.len()))
            } else {
                let window = &input[..input.len().min(LINE_MAX - self.line.len())];
                let end = window.iter().position(|byte| *byte == b'\n');
                end.map_or(window.len(), |end| end + 1)
            };
            let (part, rest) = input.split_at(len);
            input = rest;
            self.offset = self.offset.saturating_add(len as u64);
            if self.remaining > 0 {
                self.read_key(part).into_iter().for_each(&mut on_key);
                self.read_marker(part).into_iter().for_each(&mut on_marker);
                self.read_argument(part).into_iter().for_each(&mut on_flush);
            } else {
                self.read_line(part).ok_or_else(|| {
                    RedisError::corrupt("the stored replication stream is not a sequence of commands")
                })?;
            }
        }
        Ok(())
    }

    fn read_line(&mut self, part: &[u8]) -> Option<()> {
        self.line.extend_from_slice(part);
        if !self.line.ends_with(b"\n") {
            return (self.line.len() < LINE_MAX).then_some(());
        }
        if self.count == 0 {
            self.count = number(self.line.strip_prefix(b"*")?).filter(|count| *count > 0)?;
        } else {
            self.remaining = number::<u64>(self.line.strip_prefix(b"$")?)?.checked_add(2)?;
        }
        self.line.clear();
        Some(())
    }

    fn read_key(&mut self, part: &[u8]) -> Option<KeyChange> {
        let is = |name: &[u8]| self.index > 0 && self.arguments[0].eq_ignore_ascii_case(name);
        let is_restore = self.index == 1 && is(b"restore\r\n");
        if !(is_restore || is(b"del\r\n") || is(b"unlink\r\n")) {
            return None;
        }
        let name = self.collect(part)?;
        Some(KeyChange {
            offset: self.command_offset,
            database: self.database,
            name,
            is_restore,
        })
    }

    fn read_marker(&mut self, part: &[u8]) -> Option<String> {
        let [name, channel] = &self.arguments;
        let is_marker = self.index == 2
            && name.eq_ignore_ascii_case(b"publish\r\n")
            && channel.strip_suffix(b"\r\n") == Some(UNDO_CHANNEL.as_bytes());
        if !is_marker {
            return None;
        }
        let marker = self.collect(part).filter(|marker| marker.len() <= MARKER_MAX)?;
        String::from_utf8(marker).ok()
    }

    /// Keeps a part of the current argument. Returns the argument once it is complete, unless it is too long.
    fn collect(&mut self, part: &[u8]) -> Option<Vec<u8>> {
        self.key.extend(part.iter().take(KEY_MAX + 1 - self.key.len()));
        if self.remaining > part.len() as u64 {
            return None;
        }
        let mut argument = Some(std::mem::take(&mut self.key)).filter(|kept| kept.len() <= KEY_MAX)?;
        argument.truncate(argument.len().saturating_sub(2));
        Some(argument)
    }

    fn read_argument(&mut self, part: &[u8]) -> Option<Flush> {
        if self.index < 2 {
            let argument = &mut self.arguments[self.index as usize];
            argument.extend(part.iter().take(ARGUMENT_MAX - argument.len()));
        }
        self.remaining -= part.len() as u64;
        if self.remaining > 0 {
            return None;
        }
        self.index += 1;
        if self.index < self.count {
            return None;
        }
        let [name, first] = &self.arguments;
        let offset = self.command_offset;
        let mut flush = None;
        if name.eq_ignore_ascii_case(b"select\r\n") {
            self.database = number(first).unwrap_or(self.database);
        } else if name.eq_ignore_ascii_case(b"flushdb\r\n") {
            let database = Some(self.database);
            flush = Some(Flush { offset, database });
        } else if name.eq_ignore_ascii_case(b"flushall\r\n") {
            let database = None;
            flush = Some(Flush { offset, database });
        }
        self.arguments.iter_mut().for_each(Vec::clear);
        (self.count, self.index, self.command_offset) = (0, 0, self.offset);
        flush
    }
}

/// Parses a number that a CRLF follows.
fn number<T: std::str::FromStr>(line: &[u8]) -> Option<T> {
    str::from_utf8(line.strip_suffix(b"\r\n")?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream() -> Vec<u8> {
        let commands: [&[&str]; 7] = [
            &["FLUSHDB"],
            &["SET", "flushall", "*1\r\n$8\r\nFLUSHALL\r\n"],
            &["SELECT", "12"],
            &["MULTI"],
            &["flushdb", "ASYNC"],
            &["EXEC"],
            &["FlushAll"],
        ];
        let pack = |words: &[&str]| redis::cmd(words[0]).arg(&words[1..]).get_packed_command();
        commands.map(pack).concat()
    }

    fn flushes(stream: &[u8], step: usize) -> Option<Vec<Flush>> {
        let (mut scan, mut found) = (FlushScan::new(100, 3), Vec::new());
        for part in stream.chunks(step) {
            scan.feed(part, |flush| found.push(flush)).ok()?;
        }
        Some(found)
    }

    #[test]
    fn flushes_are_found_with_their_database_and_values_are_skipped() {
        let stream = stream();
        for step in [1, 7, usize::MAX] {
            let found = flushes(&stream, step).unwrap();
            let databases: Vec<_> = found.iter().map(|flush| flush.database).collect();
            assert_eq!(databases, [Some(3), Some(12), None]);
            assert!(stream[found[1].offset as usize - 100..].starts_with(b"*2\r\n$7\r\nflushdb"));
        }
    }

    #[test]
    fn deleted_and_restored_keys_are_found() {
        let long = "k".repeat(KEY_MAX);
        let commands: [&[&str]; 4] = [
            &["DEL", "a\r\n", &long, ""],
            &["SET", "del", "b"],
            &["RESTORE", "c", "0", "payload"],
            &["unlink", "d"],
        ];
        let pack = |words: &[&str]| redis::cmd(words[0]).arg(&words[1..]).get_packed_command();
        let stream = commands.map(pack).concat();
        for step in [1, 7, usize::MAX] {
            let (mut scan, mut found) = (FlushScan::new(0, 3), Vec::new());
            for part in stream.chunks(step) {
                let on_key = |key: KeyChange| found.push((key.name, key.is_restore));
                scan.feed_with_keys(part, drop, on_key).unwrap();
            }
            let expected = [("a\r\n", false), ("", false), ("c", true), ("d", false)];
            assert_eq!(
                found,
                expected.map(|(name, flag)| (name.as_bytes().to_vec(), flag))
            );
        }
    }

    #[test]
    fn only_the_markers_of_undos_are_found() {
        let long = "m".repeat(MARKER_MAX + 1);
        let commands: [&[&str]; 5] = [
            &["PUBLISH", "holdfast:undone", "other channel"],
            &["PUBLISH", UNDO_CHANNEL, &long],
            &["SET", UNDO_CHANNEL, "value"],
            &["publish", UNDO_CHANNEL, "redis-1-2 part"],
            &["DEL", "a", "b"],
        ];
        let pack = |words: &[&str]| redis::cmd(words[0]).arg(&words[1..]).get_packed_command();
        let stream = commands.map(pack).concat();
        for step in [1, 7, usize::MAX] {
            let mut scan = FlushScan::new(0, 0);
            let mut found = Vec::new();
            for part in stream.chunks(step) {
                scan.feed_with_markers(part, drop, |marker| found.push(marker))
                    .unwrap();
            }
            assert_eq!(found, ["redis-1-2 part"]);
        }
    }

    #[test]
    fn mutated_streams_give_the_same_result_however_they_are_split() {
        let original = stream();
        for index in 0..original.len() {
            for byte in *b"\0\n\r$*019-\xff" {
                let mut stream = original.clone();
                stream[index] = byte;
                assert_eq!(flushes(&stream, 1), flushes(&stream, usize::MAX));
            }
        }
        assert_eq!(flushes(b"*1\r\n$18446744073709551615\r\n", 5), None);
    }
}
