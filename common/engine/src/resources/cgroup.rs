//! Reads the memory limits of this process's control groups, and changes their weights. Both versions of the interface
//! are supported.

use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
};

/// The files with a group's limit and usage, and the prefix of its totals in `memory.stat`, for versions 2 and 1. Above
/// `memory.high`, the kernel throttles every process of the group.
const MEMORY_FILES: [[&str; 3]; 3] = [
    ["memory.high", "memory.current", ""],
    ["memory.max", "memory.current", ""],
    ["memory.limit_in_bytes", "memory.usage_in_bytes", "total_"],
];
/// The lowest value of each weight. Which of the files exist depends on the kernel.
const LOWEST_WEIGHTS: [(&str, &str); 6] = [
    ("cpu.weight", "1"),
    ("cpu.shares", "2"),
    ("cpu.idle", "1"),
    ("io.weight", "1"),
    ("io.bfq.weight", "1"),
    ("blkio.bfq.weight", "1"),
];

const DEFAULT_WEIGHT: u32 = 100;

/// The control groups of a process.
pub struct Groups {
    root: PathBuf,
    /// Its directory in each hierarchy. In a container, only an ancestor of that may exist.
    dirs: Vec<PathBuf>,
}

impl Groups {
    pub fn of_this_process() -> Self {
        Self::parse(
            Path::new("/sys/fs/cgroup"),
            &fs::read_to_string("/proc/self/cgroup").unwrap_or_default(),
        )
    }

    fn parse(root: &Path, memberships: &str) -> Self {
        let dirs = memberships.lines().filter_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            Some(root.join(controllers).join(path))
        });
        Self {
            root: root.into(),
            dirs: dirs.collect(),
        }
    }

    fn dirs_and_ancestors(&self) -> impl Iterator<Item = &Path> {
        let dirs = self.dirs.iter().flat_map(|dir| dir.ancestors());
        dirs.filter(|dir| dir.starts_with(&self.root))
    }

    /// The bytes that can be allocated before a group or one of its ancestors reaches its limit; `None` without a limit.
    pub fn available_memory(&self) -> Option<u64> {
        self.dirs_and_ancestors()
            .flat_map(|dir| MEMORY_FILES.map(|files| available_in(dir, files)))
            .flatten()
            .min()
    }

    /// How many processes of this group the kernel has killed for lack of memory; without that count, those of the host.
    pub fn oom_kills(&self) -> Option<u64> {
        let files = self
            .dirs_and_ancestors()
            .flat_map(|dir| ["memory.events", "memory.oom_control"].map(|name| dir.join(name)));
        files.chain(["/proc/vmstat".into()]).find_map(|path| {
            let text = fs::read_to_string(path).ok()?;
            text.lines()
                .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
        })
    }

    /// Raises the CPU weight of the unit `name` to the default, if this process runs in it and it is lower.
    pub fn restore_cpu_weight(&self, name: &str) {
        for dir in self.dirs.iter().filter(|dir| dir.ends_with(name)) {
            let path = dir.join("cpu.weight");
            let weight = fs::read_to_string(&path)
                .ok()
                .and_then(|text| text.trim().parse::<u32>().ok());
            if weight.is_some_and(|weight| weight < DEFAULT_WEIGHT)
                && let Err(error) = fs::write(&path, DEFAULT_WEIGHT.to_string())
            {
                tracing::debug!(%error, path = %path.display(), "cannot raise a weight");
            }
        }
    }

    /// Gives the lowest CPU and I/O weights to the groups whose names begin with `prefix`.
    pub fn lower_weights(&self, prefix: &str) {
        let is_own = |dir: &&PathBuf| {
            dir.file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
        };
        for dir in self.dirs.iter().filter(is_own) {
            for (name, value) in LOWEST_WEIGHTS {
                let path = dir.join(name);
                let opened = File::options().write(true).open(&path);
                if let Err(error) = opened.and_then(|mut file| file.write_all(value.as_bytes())) {
                    tracing::debug!(%error, path = %path.display(), "cannot lower a weight");
                }
            }
        }
    }
}

fn available_in(dir: &Path, [limit, usage, prefix]: [&str; 3]) -> Option<u64> {
    let read = |name| fs::read_to_string(dir.join(name)).ok();
    let number = |name| read(name)?.trim().parse::<u64>().ok();
    let (limit, usage, stat) = (number(limit)?, number(usage)?, read("memory.stat")?);
    // The usage includes caches, which the kernel frees before it kills a process.
    let caches = stat
        .lines()
        .filter_map(|line| match line.strip_prefix(prefix)?.split_once(' ')? {
            ("active_file" | "inactive_file" | "slab_reclaimable", bytes) => bytes.parse().ok(),
            _ => None,
        });
    // Version 1 does not show which part of the kernel's memory is a cache. After a restore of many files, most of it is.
    let kernel = number("memory.kmem.usage_in_bytes");
    Some(limit.saturating_sub(caches.chain(kernel).fold(usage, u64::saturating_sub)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hierarchy(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn the_limit_of_an_ancestor_applies_and_caches_are_available() {
        let root = hierarchy(&[
            ("pod/memory.max", "1000\n"),
            ("pod/memory.current", "900\n"),
            (
                "pod/memory.stat",
                "anon 600\nfile 300\nactive_file 50\ninactive_file 150\n",
            ),
            ("pod/agent/memory.max", "max\n"),
            ("pod/agent/memory.events", "oom 5\noom_kill 2\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
            ("memory/memory.usage_in_bytes", "400\n"),
            ("memory/memory.oom_control", "under_oom 0\noom_kill 7\n"),
            ("memory/memory.stat", "active_file 1\ntotal_active_file 20\n"),
        ]);
        let available = |text| Groups::parse(root.path(), text).available_memory();
        assert_eq!(available("0::/pod/agent\n"), Some(300));
        assert_eq!(available("4:memory:/docker/1f\n0::/\n"), Some(120));
        assert_eq!(available("0::/other\n"), None);
        let oom_kills = |text| Groups::parse(root.path(), text).oom_kills();
        assert_eq!(oom_kills("0::/pod/agent"), Some(2));
        assert_eq!(oom_kills("4:memory:/docker/1f"), Some(7));
    }

    #[test]
    fn a_shared_group_keeps_its_weight() {
        let files = [
            "system/test@1/cpu.weight",
            "system/cpu.weight",
            "cpu/system/cpu.shares",
        ];
        let root = hierarchy(&files.map(|name| (name, "9")));
        Groups::parse(root.path(), "1:cpu:/system\n0::/system/test@1\n").lower_weights("test@");
        let weights = files.map(|name| fs::read_to_string(root.path().join(name)).unwrap());
        assert_eq!(weights, ["1", "9", "9"]);
    }
}
