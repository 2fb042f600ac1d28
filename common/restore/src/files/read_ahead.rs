//! Lets the walk run ahead of the dispatcher, so that small files are fetched from a remote store with few requests.
//!
//! The walk's steps wait in a bounded queue, and are then replayed in the same order. Only the replay touches the
//! target.

use super::{
    dir::Dir,
    dispatcher::{Dispatcher, batched_chunks},
};
use crate::{
    BlobOpener, RestoreError, Result,
    bounds::{BATCH_BYTES, BATCH_FILES, GROUP_BYTES, REPEATED_BYTES, STEP_BYTES_AHEAD},
    read::{
        ahead::{BlobsAhead, heap_len},
        walk::{self, Visitor},
        wanted::Wanted,
    },
};
use holdfast_core::ChunkId;
use holdfast_repo::Entry;
use std::{
    cell::{OnceCell, RefCell},
    collections::{HashSet, VecDeque},
    rc::Rc,
    sync::Arc,
};

/// Whether to read ahead below `dir`. That fetches the content of all small files, even of those that already exist.
pub(super) fn is_useful(opener: &BlobOpener, dir: &Dir) -> bool {
    let (reader, progress) = (opener.reader(), &dir.target.progress);
    let is_one_batch = progress.files().1 <= BATCH_FILES as u64 && progress.bytes().1 <= BATCH_BYTES as u64;
    (dir.is_new || !dir.target.in_place) && !is_one_batch && reader.wait(reader.source().is_remote())
}

/// Like [`walk::walk`] with the dispatcher.
pub(super) fn walk(
    opener: &mut BlobOpener,
    dir: Arc<Dir>,
    node: ChunkId,
    wanted: Wanted,
    dispatcher: &mut Dispatcher<'_>,
) -> Result<()> {
    let mut ahead = ReadAhead {
        open_dirs_max: dir.target.open_dirs_max,
        dispatcher,
        opener: opener.reader().opener()?,
        blobs: BlobsAhead::new(opener.reader(), GROUP_BYTES, REPEATED_BYTES),
        steps: VecDeque::new(),
        step_bytes: 0,
        walked_dirs: Rc::default(),
    };
    let top = ahead.walked(Rc::new(Slot {
        dir: OnceCell::from(Some(dir)),
        ..Slot::default()
    }));
    walk::walk(opener, top, node, wanted, &mut ahead)?;
    ahead.blobs.close_group();
    ahead.replay_down_to(0)
}

/// A directory that the dispatcher may not have reached yet.
#[derive(Default)]
struct Slot {
    /// Set when the directory is entered; to `None` if it is skipped.
    dir: OnceCell<Option<Arc<Dir>>>,
    /// The names of the subdirectories that the dispatcher has declined.
    declined: RefCell<HashSet<Vec<u8>>>,
}

/// A directory that the walk has not finished. It is open when the replay reaches the same point.
struct WalkedDir {
    slot: Rc<Slot>,
    _counted: Rc<()>,
}

/// A call of [`Visitor`] that waits for its replay.
enum Step {
    Wants(Entry),
    Enter(Entry, bool, Rc<Slot>),
    Entry(Entry),
    Damaged(ChunkId, Box<RestoreError>),
}

impl Step {
    /// Estimates the memory that the step takes. It counts twice, because a queue may be half empty.
    fn memory_len(&self) -> usize {
        let (Self::Wants(entry) | Self::Enter(entry, ..) | Self::Entry(entry)) = self else {
            return 2 * size_of::<Self>() + size_of::<RestoreError>();
        };
        2 * size_of::<Self>() + heap_len(entry)
    }
}

struct ReadAhead<'d, 'p> {
    dispatcher: &'d mut Dispatcher<'p>,
    /// The dispatcher's opener. The walk has its own.
    opener: BlobOpener,
    blobs: BlobsAhead,
    steps: VecDeque<(Rc<Slot>, Step)>,
    step_bytes: usize,
    /// Has one reference for each [`WalkedDir`].
    walked_dirs: Rc<()>,
    open_dirs_max: usize,
}

impl ReadAhead<'_, '_> {
    fn walked(&self, slot: Rc<Slot>) -> Rc<WalkedDir> {
        Rc::new(WalkedDir {
            slot,
            _counted: Rc::clone(&self.walked_dirs),
        })
    }

    fn push(&mut self, dir: &WalkedDir, step: Step) -> Result<()> {
        self.step_bytes += step.memory_len();
        self.steps.push_back((Rc::clone(&dir.slot), step));
        self.replay_down_to(STEP_BYTES_AHEAD)
    }

    /// Replays the oldest steps, until the others take at most `bytes`.
    fn replay_down_to(&mut self, bytes: usize) -> Result<()> {
        while self.step_bytes > bytes
            && let Some((slot, step)) = self.steps.pop_front()
        {
            self.step_bytes -= step.memory_len();
            self.dispatcher.check()?;
            self.replay(&slot, step)?;
        }
        Ok(())
    }

    fn replay(&mut self, slot: &Slot, step: Step) -> Result<()> {
        match (slot.dir.get().and_then(Option::as_ref), step) {
            (Some(dir), Step::Wants(entry)) => {
                if !self.dispatcher.wants(dir, &entry)? {
                    slot.declined.borrow_mut().insert(entry.name);
                }
            }
            (dir, Step::Enter(entry, is_whole, child)) => {
                let dir = dir.filter(|_| !slot.declined.borrow().contains(&entry.name));
                let entered = dir.map_or(Ok(None), |dir| self.dispatcher.enter(dir, &entry, is_whole))?;
                child.dir.get_or_init(|| entered);
            }
            (dir, Step::Entry(entry)) => {
                // The blobs of a skipped file must also be taken, to release them.
                let fetched = self.blobs.take(batched_chunks(&entry).unwrap_or_default())?;
                if let Some(dir) = dir {
                    self.dispatcher.dispatch(&mut self.opener, dir, entry, fetched)?;
                }
            }
            (Some(dir), Step::Damaged(node, error)) => self.dispatcher.damaged(dir, node, *error)?,
            (None, Step::Wants(_) | Step::Damaged(..)) => {}
        }
        Ok(())
    }
}

impl Visitor for ReadAhead<'_, '_> {
    type Dir = Rc<WalkedDir>;

    const FOLLOWS_PACK_ORDER: bool = true;

    fn wants(&mut self, parent: &Self::Dir, entry: &Entry) -> Result<bool> {
        self.push(parent, Step::Wants(entry.clone())).map(|()| true)
    }

    fn enter(&mut self, parent: &Self::Dir, entry: &Entry, is_whole: bool) -> Result<Option<Self::Dir>> {
        // The replay has skipped the parent.
        if let Some(None) = parent.slot.dir.get() {
            return Ok(None);
        }
        let slot = Rc::default();
        self.push(parent, Step::Enter(entry.clone(), is_whole, Rc::clone(&slot)))?;
        Ok(Some(self.walked(slot)))
    }

    fn entry(&mut self, _: &mut BlobOpener, dir: &Self::Dir, entry: Entry) -> Result<()> {
        self.blobs.plan(batched_chunks(&entry).unwrap_or_default());
        self.push(dir, Step::Entry(entry))
    }

    fn damaged(&mut self, dir: &Self::Dir, node: ChunkId, error: RestoreError) -> Result<()> {
        self.push(dir, Step::Damaged(node, Box::new(error)))
    }

    fn is_crowded(&self) -> bool {
        Rc::strong_count(&self.walked_dirs) > self.open_dirs_max
    }

    fn check(&self) -> Result<()> {
        self.dispatcher.check()
    }
}
