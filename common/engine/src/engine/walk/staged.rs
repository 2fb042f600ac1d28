//! Reads a directory in stages, as Git repositories require: each stage is listed only after the previous one is
//! stored.

use super::listing::read_names;
use crate::{
    engine::{
        content::store_chunk::Sink,
        shared::Shared,
        state::tree::{Directory, StagedDirectory},
    },
    selection::git::Step,
};
use holdfast_core::{Names, Result};
use std::sync::Arc;

/// Starts the next stage. After the last one, an empty section finishes the directory.
pub(super) fn next_stage(
    shared: &Shared,
    sink: &mut Sink,
    directory: &Arc<Directory>,
    mut staged: StagedDirectory,
) -> Result<()> {
    let mut names = Names::default();
    let dir = directory.open(shared).and_then(|dir| {
        loop {
            match staged.read.advance(&dir) {
                Step::Read => break,
                Step::Done => return Ok(None),
                Step::Restart(pause) => {
                    staged
                        .entries
                        .drain(..)
                        .for_each(|entry| shared.large_xattrs.release(&entry));
                    std::thread::park_timeout(pause);
                }
            }
        }
        read_names(shared, directory, &dir, None, &mut names)?;
        Ok(Some(dir))
    });
    let dir = dir.unwrap_or_else(|error| {
        staged.read.fail(&format!("cannot list it: {error}"));
        None
    });
    if names.is_cut() {
        staged.read.fail("its Git directory has too many entries");
    }
    let mut selected = Names::default();
    selected.begin(usize::MAX);
    for (name, tag) in (0..names.len()).filter_map(|index| names.get(index)) {
        if dir.is_some() && staged.read.includes(name) {
            selected.push(name, tag);
        }
    }
    selected.finish();
    staged.is_last = dir.is_none();
    *directory.staged.lock() = Some(Box::new(staged));
    directory.start_section(shared, sink, 0, dir.as_ref(), &selected, 0..selected.len())
}
