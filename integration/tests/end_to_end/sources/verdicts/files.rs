//! The verdicts for files, among them a SQLite database.

use super::{Effect, Subject};
use crate::{
    files::live_data::{setup, sql},
    sources::redis::ctl,
};
use holdfast_integration::harness::{
    Cluster,
    exit_code::{CONFLICT, PARTIAL},
    restored_root,
};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

/// The content of each file, by its path below a directory.
pub(crate) type Contents = BTreeMap<PathBuf, Vec<u8>>;

pub(crate) fn files_below(top: &Path) -> Contents {
    let mut contents = Contents::new();
    let mut dirs = vec![top.to_owned()];
    while let Some(dir) = dirs.pop() {
        for path in fs::read_dir(dir)
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
        {
            if path.is_dir() {
                dirs.push(path);
            } else {
                contents.insert(path.strip_prefix(top).unwrap().into(), fs::read(&path).unwrap());
            }
        }
    }
    contents
}

/// Fills a directory with enough files that its loss is noticed, and one that differs in each round.
pub(super) fn fill(dir: &Path, round: usize) {
    fs::create_dir_all(dir).unwrap();
    for number in 0..20 {
        fs::write(dir.join(number.to_string()), format!("file {number}")).unwrap();
    }
    fs::write(dir.join("round"), round.to_string()).unwrap();
}

/// Creates or removes the files by which a running PostgreSQL server in `dir` is recognised.
pub(crate) fn imitate_server(dir: &Path, is_running: bool) {
    let _ = fs::remove_dir_all(dir);
    if is_running {
        fs::create_dir(dir).unwrap();
        for name in ["PG_VERSION", "postmaster.pid"] {
            fs::write(dir.join(name), "1").unwrap();
        }
    }
}

#[test]
fn success_means_complete_files() {
    super::run::<Files>();
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mishap {
    CorruptPages,
    DestroyedHeader,
    RunningServer,
    UnmountedRoot,
}

struct Files {
    cluster: Cluster,
    /// The parent of the roots `data` and `uploads`.
    top: PathBuf,
    round: usize,
}

impl Files {
    fn database(&self) -> PathBuf {
        self.top.join("data/app.db")
    }

    fn assert_intact_database(&self, target: &Path) {
        let copy = restored_root(target, &self.database());
        assert_eq!(
            sql(&copy, "PRAGMA integrity_check; SELECT count(*) FROM t"),
            "ok\n500\n"
        );
    }
}

impl Subject for Files {
    type State = Contents;
    type Mishap = Mishap;

    const SOURCE: &str = "web1/app";
    const MISHAPS: &[(Mishap, Effect)] = &[
        (Mishap::CorruptPages, Effect::Gap),
        (Mishap::DestroyedHeader, Effect::Gap),
        (Mishap::RunningServer, Effect::Gap),
        (Mishap::UnmountedRoot, Effect::Gap),
    ];
    const IS_TESTED: bool = true;

    fn start() -> Self {
        let (cluster, top) = setup();
        let roots = [top.join("data"), top.join("uploads")];
        cluster.apply(&format!(
            "kind: Source\nname: {}\nfiles: {{roots: {roots:?}}}\n",
            Self::SOURCE
        ));
        Self {
            cluster,
            top,
            round: 0,
        }
    }

    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn write(&mut self, round: usize, mishap: Option<Mishap>) -> Contents {
        self.round = round;
        for root in ["data", "uploads"] {
            fill(&self.top.join(root), round);
        }
        imitate_server(&self.top.join("data/pg"), mishap == Some(Mishap::RunningServer));
        let database = self.database();
        let _ = fs::remove_file(&database);
        sql(
            &database,
            &format!("CREATE TABLE t AS SELECT {round}, printf('%.500c', 'x') FROM generate_series(1, 500)"),
        );
        let overwrite = |offset| {
            let file = fs::File::options().write(true).open(&database).unwrap();
            file.write_all_at(&[0; 4096], offset).unwrap();
        };
        match mishap {
            Some(Mishap::CorruptPages) => overwrite(40_960),
            Some(Mishap::DestroyedHeader) => overwrite(0),
            Some(Mishap::UnmountedRoot) => fs::remove_dir_all(self.top.join("uploads")).unwrap(),
            Some(Mishap::RunningServer) | None => {}
        }
        files_below(&self.top)
    }

    fn read(&self, dir: &Path) -> Contents {
        files_below(&restored_root(dir, &self.top))
    }

    /// Damaged and lost items come from their last intact copies, and the others are current.
    fn check_partial(&self, dir: &Path) {
        let restored = self.read(dir);
        assert_eq!(
            restored[Path::new("data/round")],
            self.round.to_string().as_bytes()
        );
        assert_eq!(restored[Path::new("uploads/7")], b"file 7");
        self.assert_intact_database(dir);
    }

    /// Each file on its own is either current or the last intact copy.
    fn check_items(&self, mishap: Option<Mishap>) {
        let source = Self::SOURCE;
        let cat = |path: &Path| ctl(&self.cluster, &format!("cat {source} {}", path.display()));
        assert_eq!(
            cat(&self.top.join("data/round")).ok().text(),
            self.round.to_string()
        );
        if matches!(mishap, Some(Mishap::CorruptPages | Mishap::DestroyedHeader)) {
            let _ = cat(&self.database()).expect_code(CONFLICT);
        }
        let arguments = |target: &str| format!("{source} --to {target} --path {}", self.database().display());
        let [online, offline] = ["online", "offline"].map(|name| format!("{name}{}", self.round));
        let restored = ctl(&self.cluster, &format!("restore {}", arguments(&online)));
        assert!([0, PARTIAL].contains(&restored.code), "{restored:?}");
        let _ = super::recover(&self.cluster, &arguments(&offline)).expect_code(restored.code);
        for target in [online, offline] {
            self.assert_intact_database(&self.cluster.dir().join(target));
        }
    }
}
