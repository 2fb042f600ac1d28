//! Helpers for snapshot paths, which are absolute byte strings with `/` as the separator.

pub(crate) use holdfast_core::PathLink;
use std::fmt::Write as _;

/// Formats a path for display.
///
/// Control characters are escaped, so that a hostile name cannot control the terminal or forge a log line. Invalid
/// UTF-8 is escaped too, as in `caf\xe9`, so that different names look different and a shell's `$'…'` accepts them.
pub fn shown(path: &[u8]) -> String {
    let mut text = String::with_capacity(path.len());
    for chunk in path.utf8_chunks() {
        text.push_str(&holdfast_core::escape(chunk.valid()));
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// The start of an encoded path in a job. No snapshot has an entry named `..`, so an encoded path cannot be mistaken for
/// a real one, and an agent that does not decode it fails the job.
const ENCODED_PREFIX: &str = "../";

/// Encodes a path for a job, whose paths are text. A UTF-8 path is unchanged. In any other, invalid bytes and
/// backslashes are escaped, as in `..//srv/caf\x{e9}`.
pub fn to_job_text(path: &[u8]) -> String {
    if let Ok(text) = str::from_utf8(path) {
        return text.to_owned();
    }
    let mut text = ENCODED_PREFIX.to_owned();
    for chunk in path.utf8_chunks() {
        text.push_str(&chunk.valid().replace('\\', r"\x{5c}"));
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{{{byte:02x}}}");
        }
    }
    text
}

/// The reverse of [`to_job_text`].
pub fn from_job_text(text: &str) -> Vec<u8> {
    decode(text).unwrap_or_else(|| text.as_bytes().to_vec())
}

/// Returns `None` unless `text` encodes a path that is not UTF-8.
fn decode(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.strip_prefix(ENCODED_PREFIX)?.split('\\');
    let mut path = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.strip_prefix("x{")?.split_once('}')?;
        path.push(u8::from_str_radix(digits, 16).ok()?);
        path.extend_from_slice(rest.as_bytes());
    }
    str::from_utf8(&path).is_err().then_some(path)
}

/// Appends a name to a path.
pub fn join_path(path: &[u8], name: &[u8]) -> Vec<u8> {
    let mut joined = Vec::with_capacity(path.len() + 1 + name.len());
    joined.extend_from_slice(path);
    if !joined.ends_with(b"/") {
        joined.push(b'/');
    }
    joined.extend_from_slice(name);
    joined
}

/// Splits a path into its components, omitting empty ones and `.`.
pub fn names(path: &[u8]) -> Vec<Vec<u8>> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty() && *name != b".")
        .map(<[u8]>::to_vec)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_that_are_not_utf8_are_encoded_for_jobs() {
        assert_eq!(to_job_text(b"/caf\xe9"), r"..//caf\x{e9}");
        let odd = b"/\xe2\x82/a\\x{e9}*\xff}";
        assert_eq!(from_job_text(&to_job_text(odd)), odd);
        for text in ["/café", r"/a\*", r"/caf\xe9", r"/caf\x{e9}", r"../\x{2f}"] {
            assert_eq!(to_job_text(text.as_bytes()), text);
            assert_eq!(from_job_text(text), text.as_bytes());
        }
    }

    #[test]
    fn hostile_names_are_escaped() {
        assert_eq!(shown(b"a\x1b[2J\nb\xff"), "a\\u{1b}[2J\\nb\\xff");
        assert_ne!(shown(b"caf\xe9"), shown(b"caf\xe8"));
        assert_eq!(shown("café".as_bytes()), "café");
        assert_eq!(names(b"//a/./b/"), [b"a".to_vec(), b"b".to_vec()]);
    }
}
