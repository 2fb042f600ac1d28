//! The workers' shared task queue. Directories and files are on a stack, so that the walk is depth-first and few
//! directories are open at once. Pieces of large files come first, because they already occupy memory.

use crate::engine::state::{
    large_file::Piece,
    leased_files::{LeasedFile, LeasedFiles},
    tree::{Directory, Section},
};
use holdfast_core::limits::CHUNK_BYTES_QUEUED;
use parking_lot::{Condvar, Mutex};
use std::{collections::VecDeque, sync::Arc};

/// A unit of work.
pub(crate) enum Task {
    /// List a subdirectory, given by its section, its index in that section and its device number.
    List(Arc<Section>, u32, u64),
    /// Start the next section of a large directory.
    NextSection(Arc<Directory>),
    /// Read the small files at these indexes of a section.
    ReadSmall(Arc<Section>, Vec<u32>),
    /// Read one large file of a section.
    ReadLarge(Arc<Section>, u32),
    /// Retry a file that was leased to a client of a file server.
    Leased(LeasedFile),
    /// Store a piece of a large file.
    Piece(Piece),
    /// Run the producer of streams. Each stream becomes a tree of the snapshot, beside the backup roots in the top
    /// section.
    Streams(Arc<Section>),
}

#[derive(Default)]
struct State {
    stack: Vec<Task>,
    pieces: VecDeque<Piece>,
    piece_bytes: usize,
    leased: LeasedFiles,
    /// The number of tasks that are running. They may push more tasks.
    active: usize,
    stopped: bool,
}

/// The task queue. The stack holds at most one task for each entry of an open section. It is therefore bounded by the
/// tree's depth times the few open sections per directory, which the walk keeps in memory anyway.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    /// Adds tasks. The last one is taken first.
    pub fn push_tasks(&self, tasks: Vec<Task>) {
        if tasks.is_empty() {
            return;
        }
        self.state.lock().stack.extend(tasks);
        self.changed.notify_all();
    }

    /// Queues a piece. Returns it instead if the queue is full, so that the caller stores it.
    pub fn offer_piece(&self, piece: Piece) -> Option<Piece> {
        let mut state = self.state.lock();
        let len = piece.len();
        if state.piece_bytes + len > CHUNK_BYTES_QUEUED {
            return Some(piece);
        }
        state.piece_bytes += len;
        state.pieces.push_back(piece);
        drop(state);
        self.changed.notify_one();
        None
    }

    /// Takes a queued piece without waiting, for a task that needs its file to be finished.
    pub fn take_piece(&self) -> Option<Piece> {
        let mut state = self.state.lock();
        let piece = state.pieces.pop_front()?;
        state.piece_bytes -= piece.len();
        Some(piece)
    }

    /// Holds a leased file until its retry is due. Returns it instead if too many are waiting.
    pub fn defer_leased(&self, file: LeasedFile) -> Option<LeasedFile> {
        self.state.lock().leased.add(file)
    }

    /// Returns the next task, and waits while running tasks may still add one. Returns `None` when all work is done or
    /// the queue is stopped.
    pub fn take(&self) -> Option<Task> {
        let mut state = self.state.lock();
        loop {
            if state.stopped {
                return None;
            }
            if let Some(piece) = state.pieces.pop_front() {
                state.piece_bytes -= piece.len();
                state.active += 1;
                return Some(Task::Piece(piece));
            }
            let leased = state.leased.take_due().map(Task::Leased);
            if let Some(task) = leased.or_else(|| state.stack.pop()) {
                state.active += 1;
                return Some(task);
            }
            if let Some(next) = state.leased.next_retry_at() {
                self.changed.wait_until(&mut state, next);
                continue;
            }
            if state.active == 0 {
                self.changed.notify_all();
                return None;
            }
            self.changed.wait(&mut state);
        }
    }

    /// Marks a task as finished. It must already have pushed its follow-up tasks.
    pub fn done(&self) {
        let mut state = self.state.lock();
        state.active -= 1;
        if state.active == 0 {
            self.changed.notify_all();
        }
    }

    /// Stops the queue and wakes all waiting workers.
    pub fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }
}
