//! Writes a batch of files to a spool. The files are encrypted in parallel, and each is synced while others are still
//! being encrypted. They are renamed in order, and all that are ready share one sync of the directory.

use super::{Spool, UNFINISHED_SUFFIX, spooled_file, spooled_size_max, sync};
use crate::source::wal::{cluster_files::Candidate, spool::SpoolEntry, spooled_file::SpoolMetadata};
use holdfast_core::{Fault, Result, fault};
use holdfast_engine::journal::Sealing;
use parking_lot::Mutex;
use std::{fs, path::PathBuf, sync::atomic::Ordering};

/// A file that is durable on disk, but still has its temporary name.
struct WrittenFile {
    metadata: SpoolMetadata,
    temp_path: PathBuf,
    disk_len: u64,
}

/// The files of one `put_all` call, and their progress.
struct BatchWriter<'a> {
    spool: &'a Spool,
    sealing: Sealing,
    files: &'a [Candidate],
    system_id: u64,
    should_stop: &'a (dyn Fn() -> bool + Sync),
    state: Mutex<BatchState>,
}

#[derive(Default)]
struct BatchState {
    /// The index of the next file to start.
    next: usize,
    /// The files that are written but not yet renamed, by index.
    written: Vec<Option<WrittenFile>>,
    /// The number of leading files that have been renamed.
    renamed: usize,
    /// A thread is currently renaming files.
    is_renaming: bool,
    /// The space reserved for files that are not yet renamed.
    reserved_bytes: u64,
    /// The index and error of the first file that failed. No further file is started.
    first_failure: Option<(usize, Fault)>,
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
    ) -> (usize, Option<Fault>) {
        // `writers` is the number of files written at once, and `workers` the number of threads that encrypt each of
        // them. A single file gets all workers. With several files, each gets one, and an extra writer covers the time
        // spent waiting for the disk.
        let (writers, workers) = match files.len() {
            0 => return (0, None),
            1 => (1, sealing.workers),
            many => (many.min(sealing.workers + 1), 1),
        };
        let batch = BatchWriter {
            spool: self,
            sealing: Sealing {
                workers,
                ..sealing.clone()
            },
            files,
            system_id,
            should_stop,
            state: Mutex::new(BatchState {
                written: files.iter().map(|_| None).collect(),
                ..BatchState::default()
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
            let _ = fs::remove_file(leftover.temp_path);
        }
        (state.renamed, state.first_failure.map(|(_, error)| error))
    }
}

impl BatchWriter<'_> {
    fn work(&self) {
        while let Some(index) = self.claim_next() {
            match self.write(index) {
                Ok(written) => self.state.lock().written[index] = Some(written),
                Err(error) => self.fail(index, error),
            }
            self.rename_ready();
        }
    }

    /// Claims the next file and returns its index, if one may be started.
    fn claim_next(&self) -> Option<usize> {
        let mut state = self.state.lock();
        if state.first_failure.is_some() || (self.should_stop)() {
            return None;
        }
        let index = state.next;
        let len = self.files.get(index)?.len;
        let waiting = (index - state.renamed) as u64;
        let check_space = || self.spool.check_space(len, waiting, state.reserved_bytes);
        if let Err(error) = self.spool.check_intact().and_then(|()| check_space()) {
            state.first_failure = Some((index, error));
            return None;
        }
        state.reserved_bytes += spooled_size_max(len);
        state.next += 1;
        Some(index)
    }

    fn write(&self, index: usize) -> Result<WrittenFile> {
        let candidate = &self.files[index];
        let number = self.spool.file_counter.fetch_add(1, Ordering::Relaxed);
        let temp_path = self
            .spool
            .dir
            .join(format!("{}.{number}{UNFINISHED_SUFFIX}", candidate.name));
        let written = spooled_file::write(&self.sealing, candidate, self.system_id, &temp_path);
        let metadata = self.spool.disable_on_sync_error(written)?;
        let stat = fs::metadata(&temp_path).map_err(fault::io_at("inspect", &temp_path))?;
        Ok(WrittenFile {
            metadata,
            disk_len: stat.len(),
            temp_path,
        })
    }

    fn fail(&self, index: usize, error: Fault) {
        let mut state = self.state.lock();
        if state
            .first_failure
            .as_ref()
            .is_none_or(|(first, _)| index < *first)
        {
            state.first_failure = Some((index, error));
        }
    }

    /// Renames the written files, starting from the first one that is not renamed yet. One thread does this at a time,
    /// and also handles the files that others finish meanwhile.
    fn rename_ready(&self) {
        loop {
            let (start, ready) = {
                let mut state = self.state.lock();
                let start = state.renamed;
                if state.is_renaming {
                    return;
                }
                let ready: Vec<WrittenFile> = state.written[start..]
                    .iter_mut()
                    .map_while(Option::take)
                    .collect();
                if ready.is_empty() {
                    return;
                }
                state.is_renaming = true;
                (start, ready)
            };
            let files = &self.files[start..][..ready.len()];
            let result = self.spool.commit_files(files, &ready);
            let mut state = self.state.lock();
            state.is_renaming = false;
            match result {
                Ok(()) => {
                    state.renamed += files.len();
                    state.reserved_bytes -= files.iter().map(|file| spooled_size_max(file.len)).sum::<u64>();
                }
                Err(error) => {
                    state.first_failure = Some((start, error));
                    return;
                }
            }
        }
    }
}

impl Spool {
    /// Durably renames written files, and adds them to the index.
    fn commit_files(&self, files: &[Candidate], ready: &[WrittenFile]) -> Result<()> {
        self.check_intact()?;
        tracing::debug!(target: "holdfast::phase", phase = "spool-rename");
        {
            // Hold the lock across the renames. Otherwise, the removal of an older file with the same name could delete
            // the new file.
            let mut index = self.index.lock();
            for written in ready {
                let path = self.dir.join(&written.metadata.name);
                rustix::fs::rename(&written.temp_path, &path)
                    .map_err(fault::io_at("rename", &written.temp_path))?;
            }
            self.disable_on_sync_error(sync(&self.dir))?;
            for (candidate, written) in files.iter().zip(ready) {
                index.last_generation += 1;
                let entry = SpoolEntry {
                    generation: index.last_generation,
                    len: written.metadata.len,
                    disk_len: written.disk_len,
                    content: Some(written.metadata.content),
                    stamp: Some(candidate.stamp()),
                    spooled_at: written.metadata.spooled_at,
                    is_damaged: false,
                    read_failures: 0,
                };
                let replaced = index.files.insert(written.metadata.name.clone(), entry);
                index.bytes =
                    index.bytes + written.disk_len - replaced.map_or(0, |replaced| replaced.disk_len);
            }
        }
        self.changes.send_modify(|count| *count += 1);
        tracing::debug!(target: "holdfast::phase", phase = "spool-kept");
        Ok(())
    }
}
