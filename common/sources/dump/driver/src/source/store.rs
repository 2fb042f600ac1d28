//! Passes the files of a dump to the backup engine, and measures the archives.

use super::Archives;
use holdfast_core::{ErrorKind, Fault, HasKind as _, Result};
use holdfast_dump::{
    DumpError,
    backup::{Plan, Store, WriteParts},
};
use holdfast_engine::engine::{JoinedFile, StreamWriter};
use holdfast_policy::items::Size;
use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Read},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// Runs the plan, and returns its notes and archives. It calls `on_locked` when an archive begins.
pub(super) fn run(
    plan: Plan,
    streams: &mut StreamWriter<'_>,
    on_locked: &mut dyn FnMut(),
) -> Result<(Vec<String>, Archives)> {
    let databases = plan.databases().iter();
    let mut store = EngineStore {
        streams,
        on_locked,
        names: databases
            .map(|found| (found.path(), found.name.clone()))
            .collect(),
        archives: Archives::new(),
        engine_error: None,
    };
    let notes = plan.run_into(&mut store);
    // The engine's error determines whether the job is retried, so it is passed on unchanged.
    if let Some(error) = store.engine_error {
        return Err(error);
    }
    Ok((notes?, store.archives))
}

struct EngineStore<'s, 'w> {
    streams: &'s mut StreamWriter<'w>,
    on_locked: &'s mut dyn FnMut(),
    /// The name of each database, by the path of its archive.
    names: BTreeMap<String, String>,
    archives: Archives,
    engine_error: Option<Fault>,
}

impl EngineStore<'_, '_> {
    fn record(&mut self, path: &str, counter: &Counter, stored: Result<()>) -> holdfast_dump::Result<()> {
        // The lines of the manifest and of the globals are not rows.
        if let Some(name) = self.names.get(path) {
            let (count, bytes) = (counter.lines.load(Relaxed), counter.bytes.load(Relaxed));
            self.archives.insert(name.clone(), Size { count, bytes });
        }
        stored.map_err(|error| {
            self.engine_error = Some(error);
            DumpError::cancelled()
        })
    }
}

impl Store for EngineStore<'_, '_> {
    fn file(&mut self, path: &str, input: &mut dyn Read) -> holdfast_dump::Result<()> {
        let (input, counter) = (&mut BufReader::new(input), &Counter::default());
        if self.names.contains_key(path) {
            input.fill_buf()?;
            (self.on_locked)();
        }
        let stored = self.streams.stream(path, Counted { input, counter });
        self.record(path, counter, stored)
    }

    fn joined(&mut self, path: &str, write: &mut WriteParts<'_>) -> holdfast_dump::Result<()> {
        (self.on_locked)();
        let (file, counter) = (JoinedFile::new(self.streams, path), &Counter::default());
        let engine_error = OnceLock::new();
        let count = write(&|number, name, input| {
            let stored = file.store(number, name, &mut Counted { input, counter });
            stored.map_err(|error| {
                engine_error.get_or_init(|| error);
                DumpError::cancelled()
            })
        });
        let stored = match (count, engine_error.into_inner()) {
            (Ok(count), None) => file.finish(self.streams, count),
            // A failed connection also fails the engine's read.
            (Err(error), Some(_)) if error.kind() != ErrorKind::Interrupted => return Err(error),
            (Err(error), None) => return Err(error),
            (_, Some(error)) => Err(error),
        };
        self.record(path, counter, stored)
    }
}

/// Counts lines to estimate the number of rows. An uncompressed archive has one line for each row, and a few for each
/// definition.
#[derive(Default)]
struct Counter {
    lines: AtomicU64,
    bytes: AtomicU64,
}

struct Counted<'c> {
    input: &'c mut dyn Read,
    counter: &'c Counter,
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(buffer)?;
        // Sums of single bytes are vectorised much better than sums of words.
        let count = |block: &[u8]| u64::from(block.iter().map(|byte| u8::from(*byte == b'\n')).sum::<u8>());
        let lines = buffer[..len].chunks(128).map(count).sum();
        self.counter.lines.fetch_add(lines, Relaxed);
        self.counter.bytes.fetch_add(len as u64, Relaxed);
        Ok(len)
    }
}
