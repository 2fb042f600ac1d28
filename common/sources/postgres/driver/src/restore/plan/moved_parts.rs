//! Refuses backups in which part of the cluster was moved elsewhere and replaced by a symlink.
//!
//! The backup contains only the link. A server started from it would follow the link and write to the original
//! cluster's files.

use crate::restore::{Backup, DATA, backup::tablespace_tree, error::PostgresError};
use holdfast_core::ChunkId;
use holdfast_postgres::{Layout, Place};
use holdfast_repo::{Entry, EntryKind};
use holdfast_restore::{
    BlobOpener, RestoreError, Result, Snapshot,
    error::check_cancelled,
    read::{
        walk::{self, Visitor},
        wanted::Wanted,
    },
    shown,
};
use std::sync::atomic::AtomicBool;

/// Fails if the backup has a symlink in place of a part of the cluster. Blocking.
pub(crate) fn refuse_symlinked_parts(
    opener: &mut BlobOpener,
    snapshot: &Snapshot,
    backup: &Backup,
    cancel: &AtomicBool,
) -> Result<()> {
    let control = backup.control_file()?;
    let outside = backup.manifest.tablespaces.iter().filter(|t| t.is_outside());
    let mut places = vec![(DATA.to_owned(), Place::DataDirectory)];
    places.extend(outside.map(|tablespace| (tablespace_tree(tablespace.oid), Place::Tablespace)));
    for tree in &snapshot.root().sealed.trees {
        let place = places.iter().find(|(path, _)| path.as_bytes() == tree.path);
        let (Some((_, place)), EntryKind::Dir { node, .. }) = (place, &tree.entry.kind) else {
            continue;
        };
        let mut finder = SymlinkFinder {
            layout: Layout::new(control.version),
            place: *place,
            cancel,
        };
        walk::walk(opener, Vec::new(), *node, Wanted::All, &mut finder)?;
    }
    Ok(())
}

/// A tree visitor that fails at the first symlink that replaces part of the cluster.
struct SymlinkFinder<'l> {
    layout: Layout,
    place: Place,
    cancel: &'l AtomicBool,
}

impl Visitor for SymlinkFinder<'_> {
    /// The directory's path relative to the tree, with `/` between names.
    type Dir = Vec<u8>;

    fn enter(&mut self, parent: &Vec<u8>, entry: &Entry, _: bool) -> Result<Option<Vec<u8>>> {
        Ok(Some(child_path(parent, &entry.name)))
    }

    fn entry(&mut self, _opener: &mut BlobOpener, dir: &Vec<u8>, entry: Entry) -> Result<()> {
        let EntryKind::Symlink { target } = &entry.kind else {
            return Ok(());
        };
        let path = child_path(dir, &entry.name);
        if !self.layout.is_moved_part(self.place, &path) {
            return Ok(());
        }
        let (path, target) = (shown(&path), shown(target));
        Err(PostgresError::MovedPart { path, target }.into())
    }

    /// Ignores damage, which is detected and reported later, when the files are restored.
    fn damaged(&mut self, _dir: &Vec<u8>, _node: ChunkId, _error: RestoreError) -> Result<()> {
        Ok(())
    }

    fn check(&self) -> Result<()> {
        check_cancelled(self.cancel)
    }
}

fn child_path(dir: &[u8], name: &[u8]) -> Vec<u8> {
    match dir {
        b"" => name.to_vec(),
        dir => [dir, name].join(&b'/'),
    }
}
