//! Unpacks a fixture and runs a test on it in private namespaces.
//!
//! The stored data contains absolute paths, ports and process IDs. The namespaces keep them apart from those of the
//! host and of other tests.

use super::installation::Installation;
use holdfast_integration::harness::{Binaries, Output, stdout_of};
use rustix::mount::mount_bind_recursive;
use std::{
    collections::BTreeSet,
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// Set in the copy of a test that runs in the namespaces. It names the parent of the private directories.
const PRIVATE_ROOT_VAR: &str = "HOLDFAST_TEST_PRIVATE_ROOT";

/// An archive of the data that the programs of one release stored.
pub(super) struct Fixture {
    /// The release's commit, after which the archive is named.
    pub(super) release: &'static str,
    /// The directory in which the data was written.
    pub(super) dir: &'static str,
    /// A time shortly after the last write.
    pub(super) time: &'static str,
}

impl Fixture {
    /// Reruns the calling test in new namespaces, and calls `check` there.
    pub(super) fn open(&self, check: impl FnOnce(&mut Installation)) {
        let Some(root) = env::var_os(PRIVATE_ROOT_VAR) else {
            let root = tempfile::Builder::new().prefix("holdfast-it-").tempdir().unwrap();
            self.unpack(&root.path().join("tmp"));
            return rerun_in_namespaces(root.path());
        };
        assert_eq!(
            std::process::id(),
            1,
            "{PRIVATE_ROOT_VAR} is set outside the namespaces"
        );
        let binaries = Binaries::at(Binaries::find().dir().canonicalize().unwrap());
        mount_private_directories(Path::new(&root), &binaries);
        stdout_of(Command::new("ip").args(["link", "set", "lo", "up"]));
        check(&mut Installation::new(
            Path::new(self.dir),
            binaries,
            self.time.parse().unwrap(),
        ));
    }

    fn unpack(&self, to: &Path) {
        let archive = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join(format!("tests/end_to_end/released_data/{}.tar.zst", self.release));
        fs::create_dir(to).unwrap();
        fs::set_permissions(to, fs::Permissions::from_mode(0o1777)).unwrap();
        stdout_of(
            Command::new("tar")
                .args(["--zstd", "-xf"])
                .arg(archive)
                .current_dir(to),
        );
    }
}

fn rerun_in_namespaces(root: &Path) {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    // The test runner names each thread after its test.
    let thread = std::thread::current();
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "unshare", "--kill-child"])
        .args(["--mount", "--net", "--ipc", "--pid", "--mount-proc"])
        .arg(env::current_exe().unwrap())
        .args(["--nocapture", "--exact", thread.name().unwrap()])
        .env(PRIVATE_ROOT_VAR, root)
        .env_remove("TMPDIR");
    let text = Output::of(command).ok().text();
    assert!(text.contains("1 passed"), "{text}");
}

/// Replaces `/run`, `/srv` and `/tmp` with directories below `root`. Programs that are installed there remain visible.
fn mount_private_directories(root: &Path, binaries: &Binaries) {
    let programs: BTreeSet<PathBuf> = env::split_paths(&env::var_os("PATH").unwrap())
        .chain([binaries.dir().into()])
        .filter(|dir| dir.is_dir())
        .collect();
    // A mount may hide `root`, but not the working directory.
    env::set_current_dir(root).unwrap();
    for private in ["run", "srv", "tmp"].map(Path::new) {
        let shared = Path::new("/").join(private);
        fs::create_dir_all(private).unwrap();
        let retained: BTreeSet<_> = programs
            .iter()
            .filter_map(|dir| dir.strip_prefix(&shared).ok()?.iter().next())
            .collect();
        for name in retained {
            fs::create_dir(private.join(name)).unwrap();
            mount_bind_recursive(shared.join(name), private.join(name)).unwrap();
        }
        mount_bind_recursive(private, shared).unwrap();
    }
    env::set_current_dir("/").unwrap();
}
