//! A FUSE file system that simulates power cuts: data that was not synced is lost. Tests mount it under the directories
//! of real processes.
//!
//! It follows the strict POSIX rules, not those of a more forgiving file system. A file's content is durable after an
//! `fsync` of that file, a name is durable after an `fsync` of its directory, and neither implies the other.

mod adapter;
mod model;

pub use model::{IgnoredSyncs, Model, Survival};

use anyhow::Context as _;
use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// A mounted file system whose power can be cut. Unmounted on drop.
#[derive(Debug)]
pub struct PowerCut {
    model: Arc<Mutex<Model>>,
    mount_point: PathBuf,
    session: Option<fuser::BackgroundSession>,
}

impl PowerCut {
    /// Mounts `model` at the existing directory `at`.
    pub fn mount(model: Model, at: &Path) -> anyhow::Result<Self> {
        let model = Arc::new(Mutex::new(model));
        let mut config = fuser::Config::default();
        config.mount_options = vec![
            fuser::MountOption::FSName("holdfast-powercut".into()),
            fuser::MountOption::NoSuid,
            fuser::MountOption::NoDev,
        ];
        let session = fuser::spawn_mount(adapter::Adapter::new(model.clone()), at, &config).with_context(|| {
            format!(
                "mount a FUSE file system at {}: this needs /dev/fuse and either root or fusermount3 (Debian package fuse3)",
                at.display()
            )
        })?;
        Ok(Self {
            model,
            mount_point: at.to_path_buf(),
            session: Some(session),
        })
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Runs `action` on the model, for example to schedule a cut, count syncs or ignore some syncs.
    pub fn with<T>(&self, action: impl FnOnce(&mut Model) -> T) -> T {
        action(&mut self.model.lock().unwrap())
    }

    /// Unmounts the file system and returns the model. All processes that use it must have exited.
    pub fn unmount(mut self) -> Model {
        self.session = None;
        self.model.lock().unwrap().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        fs::{self, File},
        io::Write as _,
        os::unix::fs::FileExt as _,
    };

    struct TestMount {
        // Declared before `dir`, because a mount point cannot be removed.
        power: Option<PowerCut>,
        dir: tempfile::TempDir,
    }

    impl TestMount {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let power = PowerCut::mount(Model::new(), dir.path()).unwrap();
            Self {
                dir,
                power: Some(power),
            }
        }

        fn path(&self, name: &str) -> PathBuf {
            self.dir.path().join(name)
        }

        fn sync_dir(&self, name: &str) {
            File::open(self.path(name)).unwrap().sync_all().unwrap();
        }

        /// Cuts the power and remounts what survives.
        fn power_cycle(&mut self, survival: Survival) {
            let mut model = self.power.take().unwrap().unmount();
            model.cut_now();
            self.power = Some(PowerCut::mount(model.after_power_cut(survival), self.dir.path()).unwrap());
        }

        #[expect(clippy::disallowed_methods, reason = "the tests cover its lack of durability")]
        fn rename(&self, from: &str, to: &str) {
            fs::rename(self.path(from), self.path(to)).unwrap();
        }
    }

    #[test]
    fn unsynced_data_and_names_are_lost() {
        let mut fs_mount = TestMount::new();
        fs::write(fs_mount.path("unsynced"), b"data").unwrap();
        let file = File::create(fs_mount.path("no-entry")).unwrap();
        (&file).write_all(b"data").unwrap();
        file.sync_all().unwrap();
        drop(file);
        assert_eq!(fs::read(fs_mount.path("unsynced")).unwrap(), b"data");
        fs_mount.power_cycle(Survival::Nothing);
        assert!(!fs_mount.path("unsynced").exists());
        assert!(
            !fs_mount.path("no-entry").exists(),
            "an entry without a directory sync must not survive"
        );
    }

    #[test]
    fn an_entry_whose_file_was_not_synced_is_empty() {
        let mut fs_mount = TestMount::new();
        fs::write(fs_mount.path("file"), b"data").unwrap();
        fs_mount.sync_dir("");
        fs_mount.power_cycle(Survival::Nothing);
        assert_eq!(fs::read(fs_mount.path("file")).unwrap(), b"");
    }

    #[test]
    fn rename_survives_only_after_a_directory_sync() {
        let mut fs_mount = TestMount::new();
        fs::create_dir(fs_mount.path("dir")).unwrap();
        fs_mount.sync_dir("");
        fs::write(fs_mount.path("dir/final"), b"old").unwrap();
        File::open(fs_mount.path("dir/final"))
            .unwrap()
            .sync_all()
            .unwrap();
        fs_mount.sync_dir("dir");
        fs::write(fs_mount.path("dir/temp"), b"new").unwrap();
        File::open(fs_mount.path("dir/temp"))
            .unwrap()
            .sync_data()
            .unwrap();
        fs_mount.rename("dir/temp", "dir/final");
        assert_eq!(fs::read(fs_mount.path("dir/final")).unwrap(), b"new");
        fs_mount.power_cycle(Survival::Nothing);
        assert_eq!(
            fs::read(fs_mount.path("dir/final")).unwrap(),
            b"old",
            "a rename without a directory sync"
        );
        fs::write(fs_mount.path("dir/temp"), b"new").unwrap();
        File::open(fs_mount.path("dir/temp"))
            .unwrap()
            .sync_data()
            .unwrap();
        fs_mount.rename("dir/temp", "dir/final");
        fs_mount.sync_dir("dir");
        fs_mount.power_cycle(Survival::Nothing);
        assert_eq!(fs::read(fs_mount.path("dir/final")).unwrap(), b"new");
        assert!(!fs_mount.path("dir/temp").exists());
    }

    #[test]
    fn cut_fails_the_interrupted_sync_and_all_later_operations() {
        let mut fs_mount = TestMount::new();
        let file = File::create(fs_mount.path("file")).unwrap();
        fs_mount.sync_dir("");
        file.write_all_at(b"one", 0).unwrap();
        file.sync_data().unwrap();
        let next = fs_mount
            .power
            .as_ref()
            .unwrap()
            .with(|model| model.sync_count() + 1);
        fs_mount.power.as_ref().unwrap().with(|model| model.cut_at(next));
        file.write_all_at(b"two", 0).unwrap();
        assert!(file.sync_data().is_err());
        assert!(File::create(fs_mount.path("more")).is_err());
        assert!(file.write_all_at(b"three", 0).is_err());
        drop(file);
        fs_mount.power_cycle(Survival::Nothing);
        assert_eq!(fs::read(fs_mount.path("file")).unwrap(), b"one");
    }

    #[test]
    fn ignored_sync_loses_the_data() {
        let mut fs_mount = TestMount::new();
        fs_mount
            .power
            .as_ref()
            .unwrap()
            .with(|model| model.ignore_syncs(IgnoredSyncs::of_paths_containing("precious")));
        for name in ["precious", "plain"] {
            fs::write(fs_mount.path(name), b"data").unwrap();
            File::open(fs_mount.path(name)).unwrap().sync_all().unwrap();
        }
        fs_mount.sync_dir("");
        fs_mount.power_cycle(Survival::Nothing);
        assert_eq!(fs::read(fs_mount.path("plain")).unwrap(), b"data");
        assert_eq!(fs::read(fs_mount.path("precious")).unwrap(), b"");
    }

    #[test]
    fn ordinary_file_operations_work() {
        let fs_mount = TestMount::new();
        fs::create_dir_all(fs_mount.path("a/b/c")).unwrap();
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(fs_mount.path("a/log"))
            .unwrap();
        file.write_all(b"one").unwrap();
        file.write_all(b"two").unwrap();
        assert_eq!(fs::read(fs_mount.path("a/log")).unwrap(), b"onetwo");
        file.set_len(4).unwrap();
        assert_eq!(fs::read(fs_mount.path("a/log")).unwrap(), b"onet");
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 10).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 10);
        assert!(File::create_new(fs_mount.path("a/log")).is_err());
        file.try_lock().unwrap();
        assert!(File::open(fs_mount.path("a/log")).unwrap().try_lock().is_err());
        fs::hard_link(fs_mount.path("a/log"), fs_mount.path("a/b/same")).unwrap();
        fs::remove_file(fs_mount.path("a/log")).unwrap();
        file.write_all(b"!").unwrap();
        assert_eq!(fs::read(fs_mount.path("a/b/same")).unwrap(), b"onet\0\0\0\0\0\0!");
        assert!(fs::remove_dir(fs_mount.path("a/b")).is_err());
        fs::remove_dir(fs_mount.path("a/b/c")).unwrap();
        let names: Vec<_> = fs::read_dir(fs_mount.path("a/b"))
            .unwrap()
            .map(|e| e.unwrap().file_name())
            .collect();
        assert_eq!(names, ["same"]);
        fs_mount.rename("a/b", "moved");
        assert!(fs_mount.path("moved/same").exists() && !fs_mount.path("a/b").exists());
        fs::remove_dir_all(fs_mount.path("moved")).unwrap();
        let many = 3_000;
        for number in 0..many {
            fs::write(fs_mount.path(&format!("a/{number}")), b"").unwrap();
        }
        assert_eq!(fs::read_dir(fs_mount.path("a")).unwrap().count(), many);
    }

    #[test]
    fn partial_survival_keeps_synced_data_and_some_unsynced_writes() {
        let mut seen_lost = false;
        let mut seen_kept = false;
        for seed in 0..20 {
            let mut fs_mount = TestMount::new();
            fs::write(fs_mount.path("file"), vec![1; 64 * 1024]).unwrap();
            let file = File::options().write(true).open(fs_mount.path("file")).unwrap();
            file.sync_all().unwrap();
            fs_mount.sync_dir("");
            file.write_all_at(&vec![2; 32 * 1024], 0).unwrap();
            fs::write(fs_mount.path("other"), b"x").unwrap();
            drop(file);
            fs_mount.power_cycle(Survival::Some(seed));
            let bytes = fs::read(fs_mount.path("file")).unwrap();
            assert!(
                bytes[32 * 1024..].iter().all(|byte| *byte == 1),
                "synced bytes changed"
            );
            assert!(bytes.len() == 64 * 1024 && bytes.iter().all(|byte| matches!(byte, 1 | 2)));
            seen_kept |= bytes.contains(&2);
            seen_lost |= bytes[..32 * 1024].contains(&1);
        }
        assert!(seen_kept && seen_lost);
    }
}
