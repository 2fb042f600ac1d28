//! The multi-part append-only file (AOF): its manifest and the framing of its commands.

use crate::{RedisError, Result};
use std::io::{self, BufRead, Read as _};

/// The default `appenddirname`.
pub const DIR: &str = "appendonlydir";
/// The manifest's name with the default `appendfilename`.
pub const MANIFEST: &str = "appendonly.aof.manifest";
/// Most parts of one AOF. Each failed rewrite adds one.
pub const PARTS_MAX: usize = 256;
/// Longest length prefix or annotation.
const LINE_MAX: u64 = 1024;

/// The file name of a part in snapshots and restored directories. Part 0 is the base.
///
/// Servers recognise the format of a base by its content, not by its name.
#[must_use]
pub fn part_name(index: usize) -> String {
    match index {
        0 => "appendonly.aof.1.base.aof".into(),
        _ => format!("appendonly.aof.{index}.incr.aof"),
    }
}

/// A manifest for the given number of parts.
#[must_use]
pub fn manifest(parts: usize) -> String {
    let line = |index: usize| {
        let kind = if index == 0 { 'b' } else { 'i' };
        format!("file {} seq {} type {kind}\n", part_name(index), index.max(1))
    };
    (0..parts).map(line).collect()
}

/// The files that a server's manifest lists, in loading order.
///
/// # Errors
/// `Corrupt` if it is malformed, or a name is quoted or contains a directory.
pub fn parse_manifest(text: &str) -> Result<Vec<String>> {
    let malformed = || RedisError::corrupt("the AOF manifest is malformed or has unsupported file names");
    let (mut base, mut increments) = (None, Vec::new());
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        let (pairs, _) = words.as_chunks::<2>();
        let field = |name| pairs.iter().find(|pair| pair[0] == name).map(|pair| pair[1]);
        let name = field("file")
            .filter(|name| !name.contains(['/', '"']))
            .ok_or_else(malformed)?;
        match field("type") {
            Some("b") if base.is_none() => base = Some(name),
            Some("i") => increments.push(name),
            Some("h") => {}
            _ => return Err(malformed()),
        }
    }
    let parts: Vec<String> = base.into_iter().chain(increments).map(String::from).collect();
    if !text.ends_with('\n') || !(1..=PARTS_MAX).contains(&parts.len()) {
        return Err(malformed());
    }
    Ok(parts)
}

/// The length of the longest prefix that ends after a complete command and outside a transaction.
///
/// # Errors
/// `Corrupt` if the input is not a sequence of commands.
pub fn complete_len(input: impl BufRead) -> Result<u64> {
    let mut input = input.take(u64::MAX);
    let (mut complete, mut in_transaction) = (0, false);
    loop {
        match read_command(&mut input) {
            Ok(name) if name.eq_ignore_ascii_case(b"MULTI") => in_transaction = true,
            Ok(name) if name.eq_ignore_ascii_case(b"EXEC") => in_transaction = false,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(complete),
            Err(error) => return Err(error.into()),
        }
        if !in_transaction {
            complete = u64::MAX - input.limit();
        }
    }
}

/// Skips a command and returns its name. An annotation has an empty name.
fn read_command(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let (line, mut name) = (read_line(input)?, Vec::new());
    if line.starts_with(b"#") {
        return Ok(name);
    }
    for index in 0..length(&line, b"*")? {
        let len = length(&read_line(input)?, b"$")?;
        if index == 0 && len <= LINE_MAX {
            input.take(len).read_to_end(&mut name)?;
        } else {
            io::copy(&mut input.take(len), &mut io::sink())?;
        }
        if !read_line(input)?.is_empty() {
            return Err(corrupt());
        }
    }
    Ok(name)
}

fn read_line(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    let len = input.take(LINE_MAX).read_until(b'\n', &mut line)?;
    if line.ends_with(b"\r\n") {
        line.truncate(len - 2);
        Ok(line)
    } else if line.ends_with(b"\n") || len as u64 == LINE_MAX {
        Err(corrupt())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

fn length(line: &[u8], prefix: &[u8]) -> io::Result<u64> {
    line.strip_prefix(prefix)
        .and_then(|digits| str::from_utf8(digits).ok()?.parse().ok())
        .ok_or_else(corrupt)
}

fn corrupt() -> io::Error {
    RedisError::corrupt("the AOF is corrupt; run BGREWRITEAOF on the server").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_never_ends_inside_a_command_or_transaction() {
        let command = "*2\r\n$4\r\nINCR\r\n$4\r\nEXEC\r\n";
        let file = format!("{command}*1\r\n$5\r\nmulti\r\n{command}*1\r\n$4\r\nEXEC\r\n");
        for len in 0..=file.len() {
            let expected = [file.len(), command.len(), 0].into_iter().find(|end| *end <= len);
            assert_eq!(
                complete_len(&file.as_bytes()[..len]).unwrap(),
                expected.unwrap() as u64
            );
        }
        assert_eq!(complete_len(&b"#TS:1\r\n"[..]).unwrap(), 7);
        assert!(complete_len(&b"*1\r\n$2\r\nPING\r\n"[..]).is_err());
    }

    #[test]
    fn manifests_list_the_base_first_and_no_history() {
        let text = "file i seq 2 type i startoffset 9\nfile h seq 1 type h\nfile b seq 2 type b\n";
        assert_eq!(parse_manifest(text).unwrap(), ["b", "i"]);
        for text in [
            "",
            "file ../x seq 1 type b\n",
            "file x seq 1 type b",
            "file x seq 1\n",
        ] {
            assert!(parse_manifest(text).is_err(), "{text}");
        }
    }
}
