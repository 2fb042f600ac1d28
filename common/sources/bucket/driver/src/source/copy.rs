//! Copies the objects of a bucket into a snapshot. An object is downloaded only if its listing differs from the record
//! in the parent snapshot.

use super::{
    layout::Item,
    session::{ObjectReader, Pending, Session},
};
use crate::restore::{ROOT, Record, transfer_limit};
use holdfast_core::{ErrorKind, Result, count_of};
use holdfast_engine::engine::{FileHeader, PreviousTree, SortedTree, Stats, StreamWriter, record_problem};
use holdfast_proto::v1::Problem;
use holdfast_repo::{Entry, EntryKind};
use holdfast_store::{
    Slot,
    objects::{Download, ObjectError},
};
use std::{collections::VecDeque, sync::atomic::Ordering};

/// Maximum number of objects that are compared ahead of the one that is being stored.
const QUEUE_LEN_MAX: usize = 2048;
/// Maximum number of bytes that the downloads of such objects are expected to hold.
const DOWNLOAD_BYTES_MAX: u64 = 24 << 20;
/// How often the download of an object that keeps changing is started.
const ATTEMPTS_MAX: usize = 3;

/// What a backup has to report.
#[derive(Default)]
pub(super) struct Summary {
    pub problems: Vec<Problem>,
    pub unreadable: u64,
    /// The number of stored objects, without folder markers.
    files: u64,
    skipped_archived: u64,
    in_stores: u64,
    renamed: u64,
    tagged: u64,
}

impl Summary {
    pub fn notes(&self) -> Vec<String> {
        let notes = [
            (self.skipped_archived, "omitted because of `skip_archived`"),
            (self.in_stores, "omitted as part of a Holdfast store"),
            (
                self.renamed,
                "stored under other paths, which a restore into a bucket maps back to the keys",
            ),
            (self.tagged, "downloaded with tags; the tags are not backed up"),
        ];
        let notes = notes.into_iter().filter(|(count, _)| *count > 0);
        notes
            .map(|(count, text)| format!("{} {text}", count_of(count, "object")))
            .collect()
    }
}

enum Action {
    Reuse(Entry),
    Download {
        download: Pending<Download>,
        /// The object's entry in the parent snapshot.
        previous: Option<Entry>,
        slot: Slot,
    },
}

/// Lists the bucket and adds its tree to the snapshot.
pub(super) fn run(session: &Session, streams: &mut StreamWriter<'_>, stats: &Stats) -> Result<Summary> {
    let mut inventory = session.list()?;
    // The settings are now known to work, and a backup that fails has to download everything again.
    session.bucket.wait_out_outages();
    let mut parent = PreviousTree::new(streams, ROOT);
    let mut copier = Copier {
        session,
        stats,
        tree: SortedTree::new(streams, ROOT),
        summary: Summary::default(),
        queue: VecDeque::new(),
    };
    let limit = transfer_limit(DOWNLOAD_BYTES_MAX);
    while let Some(item) = inventory.next().map_err(|error| session.sort_error(error))? {
        let action = match parent.take(streams, &item.path())? {
            Some(entry) if is_unchanged(&item, &entry) && SortedTree::is_reusable(streams, &entry)? => {
                Action::Reuse(entry)
            }
            previous => {
                let slot = loop {
                    match limit.try_admit(item.object.download_weight()) {
                        Some(slot) => break slot,
                        None => copier.finish_oldest(streams)?,
                    }
                };
                Action::Download {
                    download: session.start_download(&item.object),
                    previous,
                    slot,
                }
            }
        };
        copier.queue.push_back((item, action));
        if copier.queue.len() >= QUEUE_LEN_MAX {
            copier.finish_oldest(streams)?;
        }
    }
    while !copier.queue.is_empty() {
        copier.finish_oldest(streams)?;
    }
    copier.summary.in_stores = inventory.stores.omitted;
    copier.require_files()?;
    copier.tree.finish(streams)?;
    Ok(copier.summary)
}

/// Whether the listing describes the version that `previous` holds. The time is compared too, because S3 keeps the
/// entity tag when only the metadata changes.
fn is_unchanged(item: &Item, previous: &Entry) -> bool {
    let object = &item.object;
    matches!(previous.kind, EntryKind::Dir { .. }) == item.is_folder
        && previous.size() == object.size
        && !object.etag.is_empty()
        && object.modified != 0
        && Record::of(previous)
            .is_some_and(|record| record.etag == object.etag && record.modified == object.modified)
}

struct Copier<'c> {
    session: &'c Session,
    stats: &'c Stats,
    tree: SortedTree,
    summary: Summary,
    /// The objects that have been compared but not stored, in the order of the tree.
    queue: VecDeque<(Item, Action)>,
}

impl Copier<'_> {
    fn finish_oldest(&mut self, streams: &mut StreamWriter<'_>) -> Result<()> {
        let Some((item, action)) = self.queue.pop_front() else {
            return Ok(());
        };
        match action {
            Action::Reuse(entry) => self.reuse(streams, &item, entry),
            Action::Download {
                download,
                previous,
                mut slot,
            } => {
                self.download(streams, &item, download, previous.as_ref())?;
                slot.mark_complete();
                Ok(())
            }
        }
    }

    fn reuse(&mut self, streams: &mut StreamWriter<'_>, item: &Item, entry: Entry) -> Result<()> {
        self.count_stored(item);
        if item.is_folder {
            let modified = item.object.modified / 1000;
            return self
                .tree
                .add_directory(streams, &item.path(), modified, entry.attributes);
        }
        self.tree.reuse_file(streams, &item.path(), entry)
    }

    /// Stores an object, or records why it is missing from the snapshot.
    fn download(
        &mut self,
        streams: &mut StreamWriter<'_>,
        item: &Item,
        download: Pending<Download>,
        previous: Option<&Entry>,
    ) -> Result<()> {
        let mut failure = self.store(streams, item, download, previous)?;
        for _ in 1..ATTEMPTS_MAX {
            if matches!(failure, Some(ObjectError::Changed)) {
                failure = self.store(streams, item, self.session.start_download(&item.object), previous)?;
            }
        }
        match failure {
            None => self.count_stored(item),
            Some(error @ ObjectError::Failed { .. }) => return Err(error.into()),
            Some(ObjectError::Vanished) => {
                self.stats.files_vanished.fetch_add(1, Ordering::Relaxed);
            }
            Some(ObjectError::Archived) if self.session.settings.skip_archived => {
                self.stats.skipped.fetch_add(1, Ordering::Relaxed);
                self.summary.skipped_archived += 1;
            }
            Some(error) => {
                let path = format!("{ROOT}/{}", item.object.key).into_bytes();
                record_problem(self.stats, &mut self.summary.problems, path, &error.to_string());
                self.summary.unreadable += 1;
            }
        }
        Ok(())
    }

    /// Makes one attempt to store an object. Returns the bucket's error, if there is one.
    fn store(
        &mut self,
        streams: &mut StreamWriter<'_>,
        item: &Item,
        download: Pending<Download>,
        previous: Option<&Entry>,
    ) -> Result<Option<ObjectError>> {
        let download = match self.session.wait(download) {
            Ok(download) if item.is_folder && download.info.size > 0 => {
                return Ok(Some(ObjectError::Changed));
            }
            Ok(download) => download,
            Err(error) => return Ok(Some(error)),
        };
        let (object, info, path) = (&item.object, &download.info, item.path());
        let record = Record {
            key: item.is_renamed().then(|| object.key.clone()),
            etag: info.etag.clone(),
            // The listed time does not belong to a newer version, so the next backup downloads that again.
            modified: if info.etag == object.etag {
                object.modified
            } else {
                0
            },
            metadata: info.metadata.clone(),
        };
        let Some(attributes) = record.to_attributes() else {
            return Ok(Some(ObjectError::Refused("its metadata is too large".into())));
        };
        self.summary.tagged += u64::from(info.has_tags);
        let modified = object.modified / 1000;
        if item.is_folder {
            self.tree
                .add_directory(streams, &path, modified, Some(attributes))?;
            return Ok(None);
        }
        let header = FileHeader {
            size: info.size,
            modified,
            attributes,
        };
        let mut reader = ObjectReader::new(self.session, &object.key, download);
        let stored = self.tree.add_file(streams, &path, header, previous, &mut reader);
        match reader.error {
            Some(error) => Ok(Some(error)),
            None => stored.map(|()| None),
        }
    }

    fn count_stored(&mut self, item: &Item) {
        self.summary.files += u64::from(!item.is_folder);
        self.summary.renamed += u64::from(item.is_renamed());
    }

    /// Fails if the snapshot would be empty although objects were listed.
    fn require_files(&self) -> Result<(), ObjectError> {
        let reason = match self.summary.problems.first() {
            _ if self.summary.files > 0 => return Ok(()),
            Some(problem) => format!("{}: {}", problem.path.escape_ascii(), problem.reason),
            None if self.session.settings.allow_empty => return Ok(()),
            None => "all were archived or deleted".into(),
        };
        let location = self.session.bucket.location();
        let message = format!("none of the objects in {location} could be read: {reason}");
        Err(ObjectError::failed(ErrorKind::Io, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_store::{TRANSFERS_MAX, objects::ListedObject};

    #[test]
    fn only_small_objects_get_many_connections() {
        let counts = [96 << 10, 97 << 10, 1 << 20, u64::MAX].map(|size| {
            let object = ListedObject {
                size,
                ..ListedObject::default()
            };
            // Beyond their minimum number, transfers share half of the limit.
            DOWNLOAD_BYTES_MAX / 2 / object.download_weight()
        });
        assert_eq!(counts, [TRANSFERS_MAX as u64, 32, 12, 3]);
    }
}
