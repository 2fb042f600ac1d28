//! Writes the WAL that a recovery needs into `pg_wal`.

use crate::restore::{WalJournal as _, files::failed};
use holdfast_fs::{open_below, open_file};
use holdfast_postgres::{LastPart, SegmentSize, Switch};
use holdfast_restore::{BlobOpener, RestoreError, Result, read::journal::Journal};
use rustix::{
    fs::{self, Mode, OFlags},
    io::Errno,
};
use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    os::fd::BorrowedFd,
    thread,
};

/// Maximum number of stored files that are fetched at once. Each may need as much memory as three regions.
const STAGED_AT_ONCE: usize = 2;

/// Writes journal files into `pg_wal`. Each gets its final name only when it is complete. Other
/// files there are kept.
pub(crate) fn place<'n>(
    opener: &mut BlobOpener,
    journal: &Journal,
    names: impl Iterator<Item = &'n String>,
    wal: BorrowedFd<'_>,
    mut on_written: impl FnMut(u64) -> Result<()>,
) -> Result<()> {
    let names = Vec::from_iter(names.filter(|name| journal.files().contains_key(*name)));
    let mut finish = |name: &String, len: u64| -> Result<()> {
        let final_name = publish(name, wal)?;
        if journal.streamed_file(name).is_some() && final_name != name.as_str() {
            // Mark a streamed partial segment as archived. Otherwise the server would archive the zero-padded file as a
            // finished segment.
            let done = format!("archive_status/{final_name}.done");
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
            open_below(wal, done.as_bytes(), flags, Mode::RUSR | Mode::WUSR)
                .map_err(failed("create", done.as_bytes()))?;
        }
        on_written(len)
    };
    let reader = &opener.reader().clone();
    for batch in names.chunks(STAGED_AT_ONCE) {
        thread::scope(|scope| -> Result<()> {
            // A streamed file gets no thread, because its reader has a large read-ahead of its own.
            let threads = Vec::from_iter(batch.iter().map(|&name| {
                let fetch = move || stage(&mut reader.opener()?, journal, name, wal);
                journal.streamed_file(name).is_none().then(|| scope.spawn(fetch))
            }));
            for (&name, thread) in batch.iter().zip(threads) {
                let (_, len) = match thread {
                    Some(thread) => thread.join().map_err(|_| RestoreError::Worker)??,
                    None => stage(opener, journal, name, wal)?,
                };
                finish(name, len)?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Writes a journal file into `pg_wal` under a temporary name. Returns the file, open for reading, and its length.
pub(crate) fn stage(
    opener: &mut BlobOpener,
    journal: &Journal,
    name: &str,
    wal: BorrowedFd<'_>,
) -> Result<(File, u64)> {
    // `EXCL`, because the directory may already belong to the cluster's owner, who could have put a link there.
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
    let file = open_below(wal, staged_name(name).as_bytes(), flags, Mode::RUSR | Mode::WUSR)
        .map_err(failed("create", name.as_bytes()))?;
    let mut file = File::from(file);
    let len = journal.write(opener, name, &mut file)?;
    if journal.files().get(name).map(|expected| expected.len) != Some(len) {
        return Err(RestoreError::Protocol(
            "the length of a file differs from that in the catalog",
        ));
    }
    Ok((file, len))
}

/// Gives a staged file the name under which the server reads it, and returns that name.
pub(crate) fn publish<'n>(name: &'n str, wal: BorrowedFd<'_>) -> Result<&'n str> {
    // PostgreSQL does not look for `.partial` files.
    let final_name = name.strip_suffix(".partial").unwrap_or(name);
    fs::renameat(wal, staged_name(name), wal, final_name).map_err(failed("rename", name.as_bytes()))?;
    Ok(final_name)
}

fn staged_name(name: &str) -> String {
    format!(".holdfast-{name}")
}

/// Zeroes the part of the last segment that is not on the recovery path, as a promotion does in its copy. The server
/// would otherwise replay every readable record there.
pub(crate) fn zero_remainder(part: LastPart, wal: BorrowedFd<'_>) -> Result<()> {
    let LastPart {
        segment,
        until: Some(until),
    } = part
    else {
        return Ok(());
    };
    let name = segment.to_string();
    let flags = OFlags::WRONLY | OFlags::NONBLOCK;
    let file =
        open_below(wal, name.as_bytes(), flags, Mode::empty()).map_err(failed("open", name.as_bytes()))?;
    let mut file = File::from(file);
    let from = u64::from(segment.size().offset_at(until));
    let zeros = io::repeat(0).take(u64::from(segment.size().bytes()) - from);
    file.seek(SeekFrom::Start(from))
        .and_then(|_| io::copy(&mut { zeros }, &mut file))
        .map_err(|source| RestoreError::io("write", name, source))?;
    Ok(())
}

/// Recreates the last segment of a timeline that ended in mid-segment, from the first segment of the next timeline.
///
/// Replay does not need this segment, but the WAL summarizer (`summarize_wal`) does. Without it the summarizer fails
/// forever, and no WAL is removed. The file is marked as archived, because it is not a complete segment.
pub(crate) fn recreate_last_segment(switch: Switch, size: SegmentSize, wal: BorrowedFd<'_>) -> Result<()> {
    let [segment, next] = [switch.left, switch.begun].map(|timeline| size.segment_at(timeline, switch.at));
    // There is nothing to do if the next timeline's segment is absent, or if the switch is at a segment boundary.
    let (Ok(mut from), 1..) = (
        open_file(wal, next.to_string().as_bytes()),
        size.offset_at(switch.at),
    ) else {
        return Ok(());
    };
    let name = segment.to_string();
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let create = |name: &str| open_below(wal, name.as_bytes(), flags, Mode::RUSR | Mode::WUSR);
    let mut to = match create(&name) {
        Err(Errno::EXIST) => return Ok(()),
        file => File::from(file.map_err(failed("create", name.as_bytes()))?),
    };
    let done = format!("archive_status/{name}.done");
    create(&done).map_err(failed("create", done.as_bytes()))?;
    io::copy(&mut from, &mut to).map_err(|source| RestoreError::io("write", name, source))?;
    zero_remainder(
        LastPart {
            segment,
            until: Some(switch.at),
        },
        wal,
    )
}
