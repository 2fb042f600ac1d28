//! Finds `FLUSHALL` and `FLUSHDB` in a replication stream. Memory use does not depend on the size of a command.

use crate::{RedisError, Result};

/// Maximum length of a count or length line, including its terminator.
const LINE_MAX: usize = 24;
/// Number of bytes that are kept of an argument. It exceeds every name and number of interest.
const ARGUMENT_MAX: usize = 16;

/// A command that deleted all keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flush {
    /// The stream offset at which the command begins.
    pub offset: u64,
    /// The database of `FLUSHDB`; `None` for `FLUSHALL`.
    pub database: Option<u32>,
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
}

impl FlushScan {
    /// Starts at the beginning of a command, with this database selected.
    #[must_use]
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
        }
    }

    /// Passes the flushes that end in `input` to `on_flush`.
    ///
    /// # Errors
    /// `Corrupt` if the input is not a sequence of commands. The scan must not be used afterwards.
    pub fn feed(&mut self, mut input: &[u8], mut on_flush: impl FnMut(Flush)) -> Result<()> {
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
