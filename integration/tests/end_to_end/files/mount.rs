//! `holdfastctl mount`: a mounted snapshot equals its source and its restore, and damaged data is never returned.

mod benchmark;

use super::metadata::{ClearFlagsOnDrop, assert_same_but_flags, make_tree, run_tool};
use crate::sources::redis::assert_reports;
use holdfast_integration::{
    harness::{Cluster, Output, Process, entries, exit_code::CONFLICT, restored_root},
    seed, tree, wait,
};
use rustix::{fs::SeekFrom, io::Errno};
use std::{
    fs::{self, File},
    os::unix::{
        fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::Command,
};

const SOURCE: &str = "host/data";
const NOBODY: u32 = 65534;

/// A running mount command, which is stopped on drop.
struct Mounted {
    process: Process,
    dir: PathBuf,
}

impl Mounted {
    fn start(cluster: &Cluster, selector: &str, dir: &Path, options: &[&str]) -> Self {
        let mut command = cluster.command(&cluster.binaries().ctl());
        command.args(["mount", selector]).arg(dir).args(options);
        Self::run(command, dir)
    }

    fn run(command: Command, dir: &Path) -> Self {
        let process = Process::start("mount", command, None);
        wait::until("the mount", || {
            assert!(process.exited().is_none(), "{}", process.tail(20));
            (!entries(dir).is_empty()).then_some(())
        });
        Self {
            process,
            dir: dir.into(),
        }
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if self.process.exited().is_none() {
            let _ = self.process.terminate();
        }
        let _ = Command::new("fusermount3").arg("-uqz").arg(&self.dir).status();
    }
}

fn can_read_as_nobody(path: &Path) -> bool {
    let mut command = Command::new("cat");
    command.arg(path).uid(NOBODY).gid(NOBODY);
    Output::of(command).code == 0
}

#[test]
fn mounted_snapshots_equal_the_source_and_a_restore() {
    let mut cluster = Cluster::start();
    let base = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o755))
        .tempdir()
        .unwrap();
    let [root, point, restored] = ["data", "mnt", "restored"].map(|name| base.path().join(name));
    let _clear_flags = ClearFlagsOnDrop(vec![root.clone(), restored.clone()]);
    fs::create_dir(&root).unwrap();
    make_tree(&root);
    // A directory with several nodes, and a file that only an ACL closes to `nobody`.
    fs::create_dir(root.join("many")).unwrap();
    (0..2500).for_each(|n| drop(File::create(root.join(format!("many/{n}"))).unwrap()));
    fs::write(root.join("closed"), "secret").unwrap();
    run_tool(&root, "setfacl", &["-m", &format!("u:{NOBODY}:-"), "closed"]);
    cluster.add_agent("host", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    let first = tree::read(&root);
    // The changed segment of a database file is stored as parts of chunks.
    let database = File::options().write(true).open(root.join("sparse.db")).unwrap();
    database.write_all_at(b"changed", 100_003).unwrap();
    let _ = cluster.backup(SOURCE).ok();

    let mounted = Mounted::start(&cluster, SOURCE, &point, &[]);
    let names = entries(&point);
    let latest = point.join("latest").canonicalize().unwrap();
    assert_eq!(names.len(), 3, "{names:?}");
    let older = names
        .iter()
        .find(|name| **name != latest && !name.is_symlink())
        .unwrap();
    tree::assert_same(
        "the older snapshot",
        &first,
        &tree::read(&restored_root(older, &root)),
    );
    let shown = restored_root(&latest, &root);
    assert_same_but_flags(&root, &shown);
    let _ = cluster.restore(SOURCE, &restored).ok();
    tree::assert_same("the restore", &tree::read(&restored), &tree::read(&latest));

    let sparse = File::open(shown.join("sparse-large")).unwrap();
    let hole = rustix::fs::seek(&sparse, SeekFrom::Hole(0)).unwrap();
    let data = rustix::fs::seek(&sparse, SeekFrom::Data(hole)).unwrap();
    assert!(
        hole <= 4 << 20 && (40 << 20..=44 << 20).contains(&data),
        "{hole} {data}"
    );
    assert!(sparse.metadata().unwrap().blocks() * 512 < 16 << 20);
    let refusal = fs::write(shown.join("small"), "x").unwrap_err();
    assert_eq!(Errno::from_io_error(&refusal), Some(Errno::ROFS));
    assert!(can_read_as_nobody(&root.join("zeros")) && !can_read_as_nobody(&shown.join("zeros")));

    // A new snapshot appears, and those that were read are retained.
    let _ = cluster.backup(SOURCE).ok();
    cluster.apply("kind: Policy\nname: short\nkeep: {last: 1, manual: true}\n");
    let _ = cluster.ctl(["policy", "set", "short", "--source", SOURCE]).ok();
    let plan = cluster.ctl(["retention", "plan", SOURCE]).ok().text();
    assert_eq!(plan.matches("used by a mount").count(), 2, "{plan}");
    wait::until("the new snapshot", || (entries(&point).len() == 4).then_some(()));

    // A signal unmounts even while a file is open.
    assert!(mounted.process.terminate().success());
    assert_eq!(entries(&point), Vec::<PathBuf>::new());
    assert_reports(
        cluster.ctl(["mount", SOURCE, root.to_str().unwrap()]),
        CONFLICT,
        "is not empty",
    );

    // One snapshot, for all users, from the store alone.
    cluster.kill_controller();
    let (store, kit) = (cluster.store_dir(), cluster.kit());
    let options = [
        "--allow-other",
        "--from",
        store.to_str().unwrap(),
        "--kit",
        kit.to_str().unwrap(),
    ];
    let mounted = Mounted::start(&cluster, &format!("{SOURCE}@latest"), &point, &options);
    let shown = restored_root(&point, &root);
    assert_eq!(
        fs::read(shown.join("dir/large")).unwrap(),
        fs::read(root.join("dir/large")).unwrap()
    );
    let readable = ["zeros", "locked", "closed"].map(|name| can_read_as_nobody(&shown.join(name)));
    assert_eq!(readable, [true, false, false]);
    run_tool(base.path(), "fusermount3", &["-u", "mnt"]);
    assert!(wait::until("the command to exit", || mounted.process.exited()).success());
}

#[test]
fn damaged_data_is_an_io_error() {
    const PART: usize = 256 << 10;
    let mut cluster = Cluster::start();
    let (root, point) = (cluster.dir().join("data"), cluster.dir().join("mnt"));
    let mut content = vec![0; 16 << 20];
    seed::Rng::new(seed::of_run("mount_damage")).fill(&mut content);
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), &content).unwrap();
    cluster.add_agent("host", &[&root]);
    cluster.apply_source(SOURCE, &root);
    let _ = cluster.backup(SOURCE).ok();
    let packs = entries(&cluster.store_dir().join("packs"));
    let packs = packs.iter().flat_map(|dir| entries(dir));
    let largest = packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&largest, bytes).unwrap();

    let mounted = Mounted::start(&cluster, &format!("{SOURCE}@latest"), &point, &[]);
    let file = File::open(restored_root(&point, &root).join("file")).unwrap();
    let (mut part, mut failures) = (vec![0; PART], 0);
    for (index, expected) in content.chunks(PART).enumerate() {
        match file.read_exact_at(&mut part, (index * PART) as u64) {
            Ok(()) => assert!(part == expected, "part {index} differs"),
            Err(error) => {
                assert_eq!(Errno::from_io_error(&error), Some(Errno::IO));
                failures += 1;
            }
        }
    }
    // One chunk of at most 4 MiB is affected.
    assert!((1..=17).contains(&failures), "{failures}");
    wait::until("the reason", || {
        mounted.process.tail(20).contains("file: chunk").then_some(())
    });
}
