//! Parses `/proc/PID/mountinfo` (proc(5)). Paths need not be UTF-8.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, path::PathBuf};

/// One line of the table.
#[derive(Debug)]
pub struct MountInfo {
    /// `MAJOR:MINOR`.
    pub device: String,
    /// The mounted path within the file system.
    pub root: PathBuf,
    pub point: PathBuf,
    pub fs_type: String,
    /// The options of the file system, separated by commas.
    pub options: String,
}

/// Skips any line that is cut short.
pub fn parse_mounts(table: &[u8]) -> impl Iterator<Item = MountInfo> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line)
}

fn parse_line(line: &[u8]) -> Option<MountInfo> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|byte| *byte == b' ');
    let device = text(fields.nth(2)?);
    let root = unescape(fields.next()?);
    let point = unescape(fields.next()?);
    let mut fields = fields.skip_while(|field| *field != b"-");
    Some(MountInfo {
        device,
        root,
        point,
        fs_type: text(fields.nth(1)?),
        options: fields.nth(1).map(text).unwrap_or_default(),
    })
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let digits = part.get(..3).and_then(|digits| str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => path.extend([&[byte], &part[3..]].concat()),
            None => path.extend([b"\\", part].concat()),
        }
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_octal_escapes_are_decoded() {
        for (field, expected) in [
            (&b"/a\\134b"[..], &b"/a\\b"[..]),
            (b"/a\\12", b"/a\\12"),
            (b"/040", b"/040"),
            (b"/a\\777", b"/a\\777"),
            (b"\\011\\012", b"\t\n"),
        ] {
            assert_eq!(unescape(field).as_os_str().as_encoded_bytes(), expected);
        }
    }
}
