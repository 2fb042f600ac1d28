//! Writes a file to a terminal with its secrets hidden.

use super::secrets;
use holdfast_core::message;
use holdfast_restore::names;
use std::io::{self, Write};

/// Maximum number of bytes that are examined together. A larger file is examined in parts, which end with a complete
/// line where possible.
const PART_MAX: usize = 4 << 20;

/// Hides the secrets of one file. `flush` marks the end of the file, and reports whether anything was hidden.
pub(super) struct HidingWriter<W> {
    out: W,
    /// The file's name without its directory.
    name: String,
    pending: Vec<u8>,
    has_hidden: bool,
}

impl<W: Write> HidingWriter<W> {
    pub(super) fn new(path: &[u8], out: W) -> Self {
        let name = names(path).pop().unwrap_or_default();
        Self {
            out,
            name: String::from_utf8_lossy(&name).into_owned(),
            pending: Vec::new(),
            has_hidden: false,
        }
    }

    /// Writes the first `len` pending bytes.
    fn write_part(&mut self, len: usize) -> io::Result<()> {
        let part: Vec<u8> = self.pending.drain(..len).collect();
        let shown = hide_in_bytes(&self.name, &part);
        self.has_hidden |= shown != part;
        self.out.write_all(&shown)
    }
}

impl<W: Write> Write for HidingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() == PART_MAX && !bytes.is_empty() {
            let last_newline = self.pending.iter().rposition(|byte| *byte == b'\n');
            self.write_part(last_newline.map_or(PART_MAX, |at| at + 1))?;
        }
        let len = bytes.len().min(PART_MAX - self.pending.len());
        self.pending.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        let ends_with_newline = self.pending.ends_with(b"\n");
        self.write_part(self.pending.len())?;
        // The note must start on a new line.
        if self.has_hidden && !ends_with_newline {
            self.out.write_all(b"\n")?;
        }
        self.out.flush()?;
        if self.has_hidden {
            message!("{}", secrets::NOTE);
        }
        Ok(())
    }
}

/// Hides the secrets in text of any encoding that includes ASCII. A line without secrets keeps its exact bytes.
fn hide_in_bytes(name: &str, bytes: &[u8]) -> Vec<u8> {
    // A terminal ignores zero bytes, so it displays UTF-16 as readable text.
    let text = String::from_utf8_lossy(bytes).replace('\0', "");
    let lines: Vec<&str> = text.split('\n').collect();
    let shown = secrets::hide(name, &lines);
    let mut merged: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
    for ((original, line), shown) in merged.iter_mut().zip(&lines).zip(&shown) {
        if line.trim_end() != shown.as_str() {
            *original = shown.as_bytes();
        }
    }
    merged.join(&b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(path: &str, bytes: &[u8]) -> Vec<u8> {
        let mut writer = HidingWriter::new(path.as_bytes(), Vec::new());
        writer.write_all(bytes).unwrap();
        writer.flush().unwrap();
        writer.out
    }

    #[test]
    fn lines_without_secrets_keep_their_bytes() {
        let plain = b"caf\xe9 \r\n\t\n\0port = 80";
        assert_eq!(written("/etc/a", plain), plain);
        assert!(written("/etc/a", b"").is_empty());
        assert_eq!(
            written("/etc/a", b"caf\xe9 \r\npassword = caf\xe9"),
            b"caf\xe9 \r\npassword = [hidden]\n"
        );
    }

    #[test]
    fn utf16_and_secret_files_are_hidden() {
        let utf16: Vec<u8> = "pwd=a".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(written("/etc/a", &utf16), b"pwd=[hidden]\n");
        assert_eq!(written("/root/.pgpass", b"db:*:*:a:b\n"), b"[hidden]\n");
    }

    #[test]
    fn a_large_file_is_split_between_lines() {
        // The limit of the first part is in the middle of the setting's name.
        let padding = " ".repeat(PART_MAX - 3);
        let shown = written("/etc/a", format!("{padding}\npassword = a\n").as_bytes());
        assert!(shown.starts_with(padding.as_bytes()));
        assert_eq!(&shown[padding.len()..], b"\npassword = [hidden]\n");

        let long_line = vec![b' '; PART_MAX + 1];
        assert_eq!(written("/etc/a", &long_line).len(), long_line.len());
    }
}
