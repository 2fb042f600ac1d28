//! Sorts a listing into the order of the snapshot's tree. A listing that does not fit in memory is sorted in *runs*,
//! which are written to an unnamed temporary file and then merged.

use super::{layout::Item, stores::Stores};
use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Read, Seek as _, Write as _},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::Arc,
};

/// The size of a run in memory, in bytes. It holds about 60,000 objects.
pub(super) const RUN_BYTES: usize = 16 << 20;
/// Maximum number of runs. Each needs a buffer of 8 KiB during the merge.
const RUNS_MAX: usize = 2048;

/// Collects items in any order.
pub(super) struct Sorter {
    /// The directory for the temporary file.
    dir: PathBuf,
    run_bytes: usize,
    items: Vec<Item>,
    bytes: usize,
    file: Option<Arc<File>>,
    runs: Vec<Run>,
}

impl Sorter {
    pub fn new(dir: PathBuf, run_bytes: usize) -> Self {
        Self {
            dir,
            run_bytes,
            items: Vec::new(),
            bytes: 0,
            file: None,
            runs: Vec::new(),
        }
    }

    pub fn push(&mut self, item: Item) -> io::Result<()> {
        self.bytes += item.memory_len();
        self.items.push(item);
        if self.bytes >= self.run_bytes {
            self.write_run()?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<Inventory> {
        let mut inventory = Inventory {
            heads: self.items.drain(..).map(|item| Reverse((item, None))).collect(),
            runs: self.runs,
            stores: Stores::default(),
        };
        for run in 0..inventory.runs.len() {
            inventory.refill(run)?;
        }
        Ok(inventory)
    }

    fn write_run(&mut self) -> io::Result<()> {
        if self.runs.len() == RUNS_MAX {
            return Err(io::Error::other(
                "there are too many objects; divide them among several sources with `prefixes`",
            ));
        }
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(Arc::new(tempfile::tempfile_in(&self.dir)?)),
        };
        let mut writer = BufWriter::new(&**file);
        let start = writer.stream_position()?;
        self.items.sort_unstable();
        for item in self.items.drain(..) {
            serde_json::to_writer(&mut writer, &item)?;
            writer.write_all(b"\n")?;
        }
        writer.flush()?;
        self.runs.push(BufReader::new(FileRange {
            file: Arc::clone(file),
            range: start..writer.stream_position()?,
        }));
        self.bytes = 0;
        Ok(())
    }
}

/// Yields the items in order, each key once, and with paths that do not collide.
pub(super) struct Inventory {
    /// The items that were never written, and the next item of each run together with the run's index.
    heads: BinaryHeap<Reverse<(Item, Option<usize>)>>,
    runs: Vec<Run>,
    /// Their objects are not yielded.
    pub stores: Stores,
}

impl Inventory {
    pub fn next(&mut self) -> io::Result<Option<Item>> {
        while let Some(Reverse((mut item, run))) = self.heads.pop() {
            if let Some(run) = run {
                self.refill(run)?;
            }
            match self.heads.peek() {
                // Overlapping prefixes list a key more than once.
                Some(Reverse((next, _))) if next.object.key == item.object.key => {}
                _ if self.stores.omit(&item.object.key) => {}
                Some(Reverse((next, _))) if item.collides_with(next) => {
                    item.move_into_directory();
                    self.heads.push(Reverse((item, None)));
                }
                _ => return Ok(Some(item)),
            }
        }
        Ok(None)
    }

    fn refill(&mut self, run: usize) -> io::Result<()> {
        let mut line = String::new();
        if self.runs[run].read_line(&mut line)? > 0 {
            self.heads
                .push(Reverse((serde_json::from_str(&line)?, Some(run))));
        }
        Ok(())
    }
}

type Run = BufReader<FileRange>;

/// The unread part of a run.
struct FileRange {
    file: Arc<File>,
    range: Range<u64>,
}

impl Read for FileRange {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (self.range.end - self.range.start).min(buffer.len() as u64) as usize;
        self.file.read_exact_at(&mut buffer[..len], self.range.start)?;
        self.range.start += len as u64;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_repo::Entry;
    use holdfast_store::objects::ListedObject;
    use proptest::{collection, prelude::*, sample::select};
    use std::collections::BTreeMap;

    fn any_key() -> impl Strategy<Value = String> {
        let short = ["", ".", "..", "a", "a.b", "a-", "b", "\0", "~holdfast-object"].map(String::from);
        let long = ["é".repeat(127), "é".repeat(200), "é".repeat(201)];
        collection::vec(select([&short[..], &long[..]].concat()), 1..4)
            .prop_map(|segments| segments.join("/"))
    }

    proptest! {
        #[test]
        fn any_keys_form_a_valid_tree(
            sizes in collection::btree_map(any_key(), 0..2_u64, 0..60),
            run_bytes in select(vec![1, 2000, RUN_BYTES]),
        ) {
            let mut sorter = Sorter::new(std::env::temp_dir(), run_bytes);
            for (key, size) in sizes.iter().rev().chain(sizes.iter().step_by(3)) {
                let object = ListedObject { key: key.clone(), size: *size, ..ListedObject::default() };
                sorter.push(Item::new(object)).unwrap();
            }
            let (mut inventory, mut found) = (sorter.finish().unwrap(), BTreeMap::new());
            let (mut last, mut is_last_folder) = (Vec::new(), true);
            while let Some(item) = inventory.next().unwrap() {
                let names: Vec<String> = item.path().split('/').map(Into::into).collect();
                prop_assert!(names.iter().all(|name| Entry::is_safe_name(name.as_bytes()) && name.len() <= 255));
                prop_assert!(names > last && (is_last_folder || !names.starts_with(&last)));
                let derived = item.path() + if item.is_folder { "/" } else { "" };
                prop_assert!(item.is_renamed() || derived == item.object.key);
                prop_assert!(found.insert(item.object.key, item.object.size).is_none());
                (last, is_last_folder) = (names, item.is_folder);
            }
            prop_assert_eq!(found, sizes);
        }
    }
}
