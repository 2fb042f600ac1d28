//! Locates the programs under test.

use std::{
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The environment variable that names the programs' directory, if it is not the one that the test was built into.
const BIN_DIR: &str = "HOLDFAST_BIN_DIR";

/// The three programs.
#[derive(Debug, Clone)]
pub struct Binaries {
    dir: PathBuf,
}

impl Binaries {
    /// Finds the programs in `HOLDFAST_BIN_DIR`, or else in the Cargo profile directory of the running test.
    ///
    /// Panics if a program is missing or older than its sources, because the test would not cover the current code.
    pub fn find() -> Self {
        let dir = match std::env::var_os(BIN_DIR) {
            Some(dir) => PathBuf::from(dir),
            None => {
                let test_exe = std::env::current_exe().expect("the path of this test");
                // Cargo puts the programs in target/<profile>, and the tests at some depth below it.
                let mut dirs = test_exe.ancestors().skip(1);
                let profile = dirs.find(|dir| dir.join("holdfastctl").is_file());
                profile.or(test_exe.parent()).expect("a directory").to_path_buf()
            }
        };
        let found = Self { dir };
        for program in [found.controller(), found.agent(), found.ctl()] {
            assert!(
                program.is_file(),
                "{} is missing: run `cargo build --workspace --bins` first, or set {BIN_DIR}",
                program.display()
            );
            let newer =
                newer_source(&program).unwrap_or_else(|e| panic!("sources of {}: {e}", program.display()));
            assert!(
                newer.is_none(),
                "{} is older than {}: run `cargo build --workspace --bins` first",
                program.display(),
                newer.unwrap_or_default().display()
            );
        }
        found
    }

    /// Uses the programs in `dir`.
    pub fn at(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// `holdfast-controller`
    pub fn controller(&self) -> PathBuf {
        self.dir.join("holdfast-controller")
    }

    /// `holdfast-agent`
    pub fn agent(&self) -> PathBuf {
        self.dir.join("holdfast-agent")
    }

    /// `holdfastctl`
    pub fn ctl(&self) -> PathBuf {
        self.dir.join("holdfastctl")
    }

    /// The directory that contains the programs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Returns a source file that changed after `program` was built, according to Cargo's `.d` file. Without that file, the
/// program was built elsewhere and cannot be checked.
fn newer_source(program: &Path) -> io::Result<Option<PathBuf>> {
    let list = match std::fs::read_to_string(program.with_extension("d")) {
        Ok(list) => list,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let built = std::fs::metadata(program)?.modified()?;
    let changed = |source: &Path| -> Option<SystemTime> { source.metadata().ok()?.modified().ok() };
    // A missing source file was renamed or removed, which also counts as a change.
    Ok(sources(&list)
        .into_iter()
        // Git's files determine only the output of `--version`, and change if a commit is made during a test run.
        .filter(|source| !source.iter().any(|name| name == ".git"))
        .find(|source| changed(source).is_none_or(|changed| changed > built)))
}

/// Parses the files of a Makefile rule, `program: file file …`. Spaces in names are escaped with a backslash.
fn sources(list: &str) -> Vec<PathBuf> {
    let rule = list.lines().next().unwrap_or_default();
    let files = rule.split_once(": ").map_or("", |(_, files)| files);
    let marked = files.replace("\\ ", "\0");
    let names = marked.split(' ').filter(|name| !name.is_empty());
    names.map(|name| PathBuf::from(name.replace('\0', " "))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs::File, time::Duration};

    #[test]
    fn programs_older_than_their_sources_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let (program, source) = (dir.path().join("program"), dir.path().join("a source.rs"));
        std::fs::write(&program, "").unwrap();
        std::fs::write(&source, "").unwrap();
        assert!(newer_source(&program).unwrap().is_none(), "built elsewhere");
        let escaped = source.display().to_string().replace(' ', "\\ ");
        std::fs::write(
            program.with_extension("d"),
            format!("{}: {escaped}\n", program.display()),
        )
        .unwrap();
        let built = std::fs::metadata(&program).unwrap().modified().unwrap();
        let touch = |at| File::open(&source).unwrap().set_modified(at).unwrap();
        touch(built - Duration::from_secs(1));
        assert_eq!(newer_source(&program).unwrap(), None);
        touch(built + Duration::from_secs(1));
        assert_eq!(newer_source(&program).unwrap(), Some(source.clone()));
        std::fs::remove_file(&source).unwrap();
        assert_eq!(newer_source(&program).unwrap(), Some(source));
    }
}
