//! Reads the input of a stream, within the rate limit.

use crate::{
    engine::{content::density::Method, shared::Shared},
    selection::paged::PagedFile,
};
use holdfast_core::{Result, fault};
use holdfast_repo::Entry;
use std::{io::Read, path::Path};

/// How one file is read from a stream.
pub(crate) struct StreamOptions<'o> {
    /// The file's path, for messages.
    pub path: &'o str,
    /// The file's size, if it is known in advance.
    pub size: Option<u64>,
    /// The file's entry in the previous snapshot.
    pub previous: Option<&'o Entry>,
    pub method: Method,
    /// Set for a relation file, which consists of pages.
    pub relation: Option<Box<dyn PagedFile + 'o>>,
}

/// Reads from `input` until `bytes` has `wanted` bytes, observing the rate limit. Returns whether the input ended.
pub(super) fn fill(
    shared: &Shared,
    path: &str,
    input: &mut dyn Read,
    bytes: &mut Vec<u8>,
    wanted: usize,
) -> Result<bool> {
    bytes.reserve_exact(wanted.saturating_sub(bytes.len()));
    while bytes.len() < wanted {
        let limit = shared.settings.limits.read.piece(wanted - bytes.len());
        let read = input.take(limit as u64).read_to_end(bytes);
        shared.check_cancelled()?;
        let len = read.map_err(fault::io_at("read", Path::new(path)))?;
        shared.throttle_read(len);
        if len < limit {
            return Ok(true);
        }
    }
    Ok(false)
}

/// As [`fill`], but fails if the input ends early.
pub(super) fn fill_exactly(
    shared: &Shared,
    path: &str,
    input: &mut dyn Read,
    bytes: &mut Vec<u8>,
    wanted: usize,
) -> Result<()> {
    if fill(shared, path, input, bytes, wanted)? {
        return Err(fault::io_at("read", Path::new(path))(
            std::io::ErrorKind::UnexpectedEof,
        ));
    }
    Ok(())
}
