//! Downloads only the objects that the target lacks into a copy that has no objects.
//!
//! The target provides the bases of deltas, and the commits at which the walk from the tip stops.

use super::{Attempt, Inventory, Transfer, download::Download, lines, thin_pack};
use crate::restore::manifest::Repository;
use holdfast_restore::{
    files::disk_space_of,
    read::{
        ranges::{ContentCache, RangeReader, StoredFile},
        tree,
    },
    restorer::RestoreJob,
};
use std::{
    collections::{BTreeMap, HashSet},
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    iter,
    ops::ControlFlow,
    os::fd::AsFd as _,
    sync::Arc,
};

/// Maximum number of lacking packed objects, and of listed files. Each takes a few hundred bytes of memory.
const OBJECTS_MAX: usize = 65_536;

/// The files of the snapshot that may contain lacking objects.
#[derive(Default)]
struct Listing {
    /// The loose objects that the target lacks, by ID.
    loose: BTreeMap<String, Arc<StoredFile>>,
    /// Each index, with its pack.
    packs: Vec<(Arc<StoredFile>, Arc<StoredFile>)>,
    /// The size of all files in the object directories.
    len: u64,
}

impl Transfer<'_> {
    /// Fills the copy, so that a walk from the tip finds the lacking objects, except those below a commit or tree that
    /// the target has.
    pub(super) fn download_lacking(
        &self,
        job: &mut RestoreJob<'_>,
        repository: &Repository,
        inventory: &Inventory,
    ) -> Attempt<()> {
        let listing = self.list(job, repository, inventory)?;
        let space = disk_space_of(self.copy.private.fd.as_fd(), b"");
        let mut download = Download {
            locator: RangeReader::new(job.snapshot.reader(), &ContentCache::new()?),
            job,
            // The data is stored twice, and beyond half of the repository a complete copy is faster.
            budget: listing.len.min(space.free.saturating_sub(space.reserve)) / 2,
        };
        let mut indexes = self.copy.temporary_file()?;
        let files = listing.packs.iter().map(|(index, _)| (&**index, 0..index.size));
        download.append(files, &indexes)?;
        let mut copied = HashSet::new();
        let mut position = 0;
        for (index, pack) in &listing.packs {
            indexes.seek(SeekFrom::Start(position))?;
            position += index.size;
            let index = self.output(&self.copy.git, &["show-index"], Some(indexes.try_clone()?))?;
            let ranges = self.find_lacking(&index, pack.size, inventory, &mut copied)?;
            if ranges.is_empty() {
                continue;
            }
            let entries = self.copy.temporary_file()?;
            download.append(
                ranges.iter().map(|(start, end)| (&**pack, *start..*end)),
                &entries,
            )?;
            let mut thin = self.copy.temporary_file()?;
            let bases = thin_pack::write(&index, &ranges, entries, self.tip().len() / 2, &thin)?;
            self.take_from_target(bases.into_iter(), inventory)?;
            thin.rewind()?;
            (self.copy.git).run_with(&["index-pack", "--stdin", "--fix-thin"], Some(thin), None)?;
        }
        // Loose objects come last, because `--fix-thin` may fail if the copy already has an object of the pack.
        let mut loose = self.copy.temporary_file()?;
        download.append(listing.loose.values().map(|file| (&**file, 0..file.size)), &loose)?;
        loose.rewind()?;
        for (id, file) in &listing.loose {
            let (dir, name) = id.split_at(2);
            let mut object = self.copy.create_file(&["objects", dir], name)?;
            io::copy(&mut (&loose).take(file.size), &mut object)?;
        }
        self.mark_boundary(inventory)
    }

    fn list(
        &self,
        job: &mut RestoreJob<'_>,
        repository: &Repository,
        inventory: &Inventory,
    ) -> Attempt<Listing> {
        let mut listing = Listing::default();
        let own = format!("{}/objects", repository.path);
        for dir in iter::once(&own).chain(&repository.alternates) {
            let top = job.snapshot.lookup_blocking(job.opener, dir.as_bytes())?;
            let top_len = top.path.len();
            // The walk is in name order, so an index precedes its pack.
            let mut index = None;
            let walked = tree::walk(job.opener, top, &mut |found| {
                let Some(file) = StoredFile::of(&found.entry) else {
                    return ControlFlow::Continue(());
                };
                listing.len = listing.len.saturating_add(file.size);
                let path = String::from_utf8_lossy(&found.path[top_len..]);
                let id = path.replace('/', "");
                match path.strip_prefix("/pack/").and_then(|name| name.rsplit_once('.')) {
                    Some((stem, "idx")) => index = Some((stem.to_owned(), file)),
                    Some((stem, "pack")) => {
                        let own_index = index.take().filter(|(name, _)| name == stem);
                        listing.packs.extend(own_index.map(|(_, index)| (index, file)));
                    }
                    _ if self.is_id(&id) && !inventory.contains(id.as_bytes()).unwrap_or(false) => {
                        listing.loose.insert(id, file);
                    }
                    _ => {}
                }
                if listing.loose.len() + listing.packs.len() > OBJECTS_MAX {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            })?;
            if walked.is_break() {
                return Err("the target lacks too many objects".into());
            }
        }
        Ok(listing)
    }

    /// Returns the start and end of each entry of a pack that is neither in the target nor in `copied`, and adds its ID
    /// to `copied`.
    fn find_lacking(
        &self,
        index: &File,
        pack_len: u64,
        inventory: &Inventory,
        copied: &mut HashSet<String>,
    ) -> Attempt<BTreeMap<u64, u64>> {
        let checksum_start = pack_len.saturating_sub(self.tip().len() as u64 / 2);
        let mut ranges = BTreeMap::new();
        let mut present = lines(&inventory.file)?.peekable();
        for (start, id) in thin_pack::objects(index)? {
            while present.next_if(|other| *other < id).is_some() {}
            if present.peek() != Some(&id) && copied.insert(id) {
                ranges.insert(start, checksum_start);
            }
            if copied.len() > OBJECTS_MAX {
                return Err("the target lacks too many objects".into());
            }
        }
        // An entry ends where the next one starts.
        for (next, _) in thin_pack::objects(index)? {
            if let Some((_, end)) = ranges.range_mut(..next).next_back() {
                *end = next.min(*end);
            }
        }
        Ok(ranges)
    }

    /// Git cannot walk to a missing commit. The copy therefore gets those of the target that its commits and tags refer
    /// to, as the boundary of a shallow repository.
    fn mark_boundary(&self, inventory: &Inventory) -> Attempt<()> {
        let list = [
            "cat-file",
            "--batch-all-objects",
            "--batch-check=%(objectname) %(objecttype)",
        ];
        let types = self.output(&self.copy.git, &list, None)?;
        let mut ids = self.copy.temporary_file()?;
        for line in lines(&types)? {
            if let Some((id, "commit" | "tag")) = line.split_once(' ') {
                writeln!(ids, "{id}")?;
            }
        }
        ids.rewind()?;
        let texts = self.output(&self.copy.git, &["cat-file", "--buffer", "--batch"], Some(ids))?;
        // A line of a message may match too, which only copies an object needlessly.
        let links = lines(&texts)?.filter_map(|line| match line.split_once(' ')? {
            ("parent" | "object", id) => Some(id.to_owned()),
            _ => None,
        });
        let mut boundary = self.take_from_target(links, inventory)?;
        boundary.rewind()?;
        io::copy(&mut boundary, &mut self.copy.create_file(&[], "shallow")?)?;
        Ok(())
    }

    /// Adds those of the objects that the target has to the copy, and returns the list of their IDs.
    fn take_from_target(&self, ids: impl Iterator<Item = String>, inventory: &Inventory) -> Attempt<File> {
        let mut list = self.copy.temporary_file()?;
        for id in ids {
            if self.is_id(&id) && inventory.contains(id.as_bytes())? {
                writeln!(list, "{id}")?;
            }
        }
        self.send(self.target, &self.copy.git, list.try_clone()?)?;
        Ok(list)
    }

    fn is_id(&self, text: &str) -> bool {
        text.len() == self.tip().len() && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}
