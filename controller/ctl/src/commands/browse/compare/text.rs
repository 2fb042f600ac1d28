//! The differences between two versions of a text file, in the unified format.

use super::super::secrets;
use holdfast_core::{Result, escape_lines};
use holdfast_repo::{Entry, EntryKind};
use holdfast_restore::Snapshot;
use parking_lot::Mutex;
use similar::{Algorithm, DiffTag, udiff::UnifiedHunkHeader};
use std::{
    io::{self, Write},
    sync::Arc,
    time::{Duration, Instant},
};

/// Larger files are not compared.
const FILE_MAX: u64 = 4 << 20;
/// Time limit for comparing a file. If it is exceeded, the diff is longer but still correct.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(2);
const CONTEXT_LINES: usize = 3;

/// One version of a path; the entry is absent if the snapshot does not contain the path.
pub(super) type Version<'v> = (&'v Snapshot, Option<&'v Entry>);

/// Returns the unified diff of a path's two versions, or one line that explains why they were not compared. The result
/// is empty unless a regular file has changed.
pub(super) async fn hunks(path: &[u8], versions: [Version<'_>; 2], show_secrets: bool) -> Result<String> {
    let mut texts = [String::new(), String::new()];
    for ((snapshot, entry), text) in versions.into_iter().zip(&mut texts) {
        let Some(EntryKind::File { size, .. }) = entry.map(|entry| &entry.kind) else {
            continue;
        };
        if *size > FILE_MAX {
            return Ok(format!("not compared: larger than {} MiB\n", FILE_MAX >> 20));
        }
        let buffer = Buffer::default();
        snapshot.read_file(path, buffer.clone()).await?;
        let bytes = std::mem::take(&mut *buffer.0.lock());
        match String::from_utf8(bytes) {
            Ok(decoded) if !decoded.contains('\0') => *text = decoded,
            _ => return Ok("not compared: not UTF-8 text\n".into()),
        }
    }
    let name = String::from_utf8_lossy(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default());
    Ok(unified(&name, &texts[0], &texts[1], show_secrets))
}

/// Returns a unified diff. It compares the original lines, so that a changed secret appears as a changed line.
fn unified(name: &str, before: &str, after: &str, show_secrets: bool) -> String {
    let [old, new] = [before, after].map(|text| text.split_inclusive('\n').collect::<Vec<_>>());
    let [old_shown, new_shown] = [&old, &new].map(|lines| {
        if show_secrets {
            lines
                .iter()
                .map(|line| line.trim_end_matches('\n').to_owned())
                .collect()
        } else {
            secrets::hide(name, lines)
        }
    });
    let deadline = Some(Instant::now() + COMPARISON_TIMEOUT);
    let operations = similar::capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);
    let mut output = String::new();
    for hunk in similar::group_diff_ops(operations, CONTEXT_LINES) {
        output += &format!("{}\n", UnifiedHunkHeader::new(&hunk));
        for (tag, old_range, new_range) in hunk.iter().map(similar::DiffOp::as_tag_tuple) {
            if tag == DiffTag::Equal {
                // A context line may be hidden in only one of the versions. It is then hidden here too.
                for (old, new) in old_shown[old_range].iter().zip(&new_shown[new_range]) {
                    output += &format!(" {}\n", if old == new { new.as_str() } else { secrets::HIDDEN });
                }
                continue;
            }
            output.extend(old_range.map(|index| format_changed_line('-', old[index], &old_shown[index])));
            output.extend(new_range.map(|index| format_changed_line('+', new[index], &new_shown[index])));
        }
    }
    escape_lines(&output)
}

/// Formats a removed or added line. Its line ending is made visible, because that may be the only change.
fn format_changed_line(sign: char, original: &str, shown: &str) -> String {
    let ending = match original.strip_suffix('\n') {
        None => "\n\\ No newline at end of file\n",
        Some(line) if line.ends_with('\r') && !shown.ends_with('\r') => "\r\n",
        Some(_) => "\n",
    };
    format!("{sign}{shown}{ending}")
}

/// An in-memory writer whose content stays accessible after a clone was handed to `read_file`.
#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
