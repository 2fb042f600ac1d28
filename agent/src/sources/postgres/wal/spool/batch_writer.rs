//! Writes a batch of files to a spool. The files are encrypted in parallel, and each is synced while others are still
//! being encrypted. They are renamed in order, and all that are ready share one sync of the directory.

use super::{Spool, UNFINISHED, room_for, spooled_file, sync};
use crate::{
    error::{AgentError, Result},
    journal::Sealing,
    sources::postgres::wal::{cluster_files::Candidate, spool::Held, spooled_file::Note},
};
use parking_lot::Mutex;
use std::{fs, path::PathBuf, sync::atomic::Ordering};

/// A file that is durable on disk, but still has its temporary name.
struct Written {
    note: Note,
    unfinished: PathBuf,
    disk: u64,
}

/// The files of one `put_all` call, and their progress.
struct Line<'a> {
    spool: &'a Spool,
    sealing: Sealing,
    files: &'a [Candidate],
    system_id: u64,
    is_over: &'a (dyn Fn() -> bool + Sync),
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The index of the next file to start.
    next: usize,
    /// The files that are written but not yet renamed, by index.
    written: Vec<Option<Written>>,
    /// The number of leading files that have been renamed.
    named: usize,
    /// A thread is currently renaming files.
    is_naming: bool,
    /// The space reserved for files that are not yet renamed.
    pending: u64,
    /// The index and error of the first file that failed. No further file is started.
    failed: Option<(usize, AgentError)>,
}

impl Spool {
    /// Adds files in order; a file is added only if all earlier ones are. Returns the number of added files, which are
    /// durable, and the error that stopped the batch. Stopping because of `should_stop` is not an error. Calls must not
    /// overlap. Blocks.
    pub fn put_all(
        &self,
        sealing: &Sealing,
        files: &[Candidate],
        system_id: u64,
        should_stop: &(dyn Fn() -> bool + Sync),
    ) -> (usize, Option<AgentError>) {
        // A single file is split among the workers. With several files, each thread takes one, and an extra thread
        // covers the time spent waiting for the disk.
        let (writers, workers) = match files.len() {
            0 => return (0, None),
            1 => (1, sealing.workers),
            many => (many.min(sealing.workers + 1), 1),
        };
        let batch = Line {
            spool: self,
            sealing: Sealing {
                workers,
                ..sealing.clone()
            },
            files,
            system_id,
            is_over: should_stop,
            state: Mutex::new(State {
                written: files.iter().map(|_| None).collect(),
                ..State::default()
            }),
        };
        std::thread::scope(|scope| {
            for _ in 1..writers {
                scope.spawn(|| batch.work());
            }
            batch.work();
        });
        let state = batch.state.into_inner();
        for leftover in state.written.into_iter().flatten() {
            let _ = fs::remove_file(leftover.unfinished);
        }
        (state.named, state.failed.map(|(_, error)| error))
    }
}

impl Line<'_> {
    fn work(&self) {
        while let Some(index) = self.begin() {
            match self.write(index) {
                Ok(written) => self.state.lock().written[index] = Some(written),
                Err(error) => self.fail(index, error),
            }
            self.name_what_is_ready();
        }
    }

    /// Claims the next file and returns its index, if one may be started.
    fn begin(&self) -> Option<usize> {
        let mut state = self.state.lock();
        if state.failed.is_some() || (self.is_over)() {
            return None;
        }
        let index = state.next;
        let len = self.files.get(index)?.len;
        let waiting = (index - state.named) as u64;
        let check_space = || self.spool.check_room(len, waiting, state.pending);
        if let Err(error) = self.spool.check_intact().and_then(|()| check_space()) {
            state.failed = Some((index, error));
            return None;
        }
        state.pending += room_for(len);
        state.next += 1;
        Some(index)
    }

    fn write(&self, index: usize) -> Result<Written> {
        let candidate = &self.files[index];
        let number = self.spool.begun.fetch_add(1, Ordering::Relaxed);
        let temp_path = self
            .spool
            .dir
            .join(format!("{}.{number}{UNFINISHED}", candidate.name));
        let written = spooled_file::write(&self.sealing, candidate, self.system_id, &temp_path);
        let metadata = self.spool.synced(written)?;
        let stat = fs::metadata(&temp_path).map_err(AgentError::io("inspect", &temp_path))?;
        Ok(Written {
            note: metadata,
            disk: stat.len(),
            unfinished: temp_path,
        })
    }

    fn fail(&self, index: usize, error: AgentError) {
        let mut state = self.state.lock();
        if state.failed.as_ref().is_none_or(|(first, _)| index < *first) {
            state.failed = Some((index, error));
        }
    }

    /// Renames the written files, starting from the first one that is not renamed yet. One thread does this at a time,
    /// and also handles the files that others finish meanwhile.
    fn name_what_is_ready(&self) {
        loop {
            let (start, ready) = {
                let mut state = self.state.lock();
                let start = state.named;
                if state.is_naming {
                    return;
                }
                let ready: Vec<Written> = state.written[start..]
                    .iter_mut()
                    .map_while(Option::take)
                    .collect();
                if ready.is_empty() {
                    return;
                }
                state.is_naming = true;
                (start, ready)
            };
            let files = &self.files[start..][..ready.len()];
            let result = self.spool.name(files, &ready);
            let mut state = self.state.lock();
            state.is_naming = false;
            match result {
                Ok(()) => {
                    state.named += files.len();
                    state.pending -= files.iter().map(|file| room_for(file.len)).sum::<u64>();
                }
                Err(error) => {
                    state.failed = Some((start, error));
                    return;
                }
            }
        }
    }
}

impl Spool {
    /// Durably renames written files, and adds them to the index.
    fn name(&self, files: &[Candidate], ready: &[Written]) -> Result<()> {
        self.check_intact()?;
        tracing::debug!(target: "holdfast::phase", phase = "spool-rename");
        {
            // Hold the lock, so that a removal by generation always removes the matching file.
            let mut index = self.index.lock();
            for written in ready {
                let path = self.dir.join(&written.note.name);
                rustix::fs::rename(&written.unfinished, &path)
                    .map_err(AgentError::io("rename", &written.unfinished))?;
            }
            self.synced(sync(&self.dir))?;
            for (candidate, written) in files.iter().zip(ready) {
                index.generation += 1;
                let entry = Held {
                    generation: index.generation,
                    len: written.note.len,
                    disk: written.disk,
                    content: Some(written.note.content),
                    stamp: Some(candidate.stamp()),
                    at: written.note.spooled_at,
                    is_damaged: false,
                    unread: 0,
                };
                let before = index.files.insert(written.note.name.clone(), entry);
                index.bytes = index.bytes + written.disk - before.map_or(0, |before| before.disk);
            }
        }
        self.changes.send_modify(|count| *count += 1);
        tracing::debug!(target: "holdfast::phase", phase = "spool-kept");
        Ok(())
    }
}
