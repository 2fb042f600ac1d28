//! Volumes of a real Podman, with its own storage and socket. Needs root, podman, runc and a static `/bin/busybox`.

use super::{
    SLOW, add_agent, assert_failure, assert_reports, ctl, document, start_with_discovery, write_random,
};
use holdfast_integration::{
    harness::{Cluster, Output, Process, exit_code::FINDINGS},
    seed::Rng,
    wait,
};
use std::{
    fs,
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
        net::UnixStream,
    },
    path::PathBuf,
    process::Command,
};

const PROJECT: &str = "com.docker.compose.project=shop";
/// Counts in `/data/count`, and records a clean shutdown.
const COUNTER: &str = "trap 'echo >/data/stopped; exit' TERM; rm -f /data/stopped; while :; do echo >>/data/count; sleep 0.05; done";

pub(in super::super) struct Podman {
    pub socket: PathBuf,
    service: Option<Process>,
    dir: tempfile::TempDir,
}

impl Podman {
    pub fn start() -> Self {
        // Podman limits the length of its run directory.
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let path = dir.path().display().to_string();
        // Higher default limits cannot be set in a sandbox, and systemd may be absent.
        let config = format!(
            "[containers]\ndefault_ulimits = ['nofile=1024:1024', 'nproc=1024:1024']\nlog_driver = 'k8s-file'\n\
             [engine]\ncgroup_manager = 'cgroupfs'\nevents_logger = 'file'\nruntime = 'runc'\nlock_type = 'file'\ntmp_dir = '{path}/tmp'\n\
             [network]\nnetwork_config_dir = '{path}/networks'\n"
        );
        fs::write(dir.path().join("containers.conf"), config).unwrap();
        let bin = dir.path().join("image/bin");
        fs::create_dir_all(&bin).unwrap();
        fs::copy("/bin/busybox", bin.join("busybox")).unwrap();
        for program in ["sh", "sleep", "rm"] {
            symlink("busybox", bin.join(program)).unwrap();
        }
        let mut tar = Command::new("tar");
        tar.current_dir(dir.path())
            .args(["-C", "image", "-cf", "image.tar", "."]);
        let _ = Output::of(tar).ok();
        let mut podman = Self {
            socket: dir.path().join("api.sock"),
            service: None,
            dir,
        };
        podman.run("import image.tar localhost/box");
        let service = podman.command(&format!("system service --time 0 unix://{path}/api.sock"));
        podman.service = Some(Process::start("podman", service, None));
        wait::until("podman's socket", || UnixStream::connect(&podman.socket).ok());
        podman
    }

    fn command(&self, line: &str) -> Command {
        let (mut command, dir) = (Command::new("podman"), self.dir.path());
        command
            .current_dir(dir)
            .env("CONTAINERS_CONF", dir.join("containers.conf"))
            .env_remove("CONTAINER_HOST");
        command
            .arg("--root")
            .arg(dir.join("root"))
            .arg("--runroot")
            .arg(dir.join("run"));
        command
            .args(["--storage-driver", "vfs"])
            .args(line.split_whitespace());
        command
    }

    pub fn run(&self, line: &str) -> String {
        Output::of(self.command(line)).ok().text().trim().into()
    }

    /// The directory of a volume.
    pub fn dir(&self, volume: &str) -> PathBuf {
        self.dir.path().join(format!("root/volumes/{volume}/_data"))
    }

    fn start_counter(&self, options: &str) {
        let mut command = self.command(&format!(
            "run --detach --network none {options} localhost/box /bin/sh -c"
        ));
        command.arg(COUNTER);
        let _ = Output::of(command).ok();
    }

    fn state(&self, container: &str) -> String {
        self.run(&format!("inspect --format {{{{.State.Status}}}} {container}"))
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        for line in ["unpause --all", "rm --all --force --time 0"] {
            let _ = self.command(line).output();
        }
        self.service = None;
    }
}

#[test]
#[ignore = "needs root, podman, runc and busybox-static"]
fn a_project_is_restored_after_losing_its_volumes() {
    let (mut cluster, podman) = (start_with_discovery(), Podman::start());
    podman.run(&format!(
        "volume create --label {PROJECT} --label tier=web shop_data"
    ));
    podman.run(&format!("volume create --label {PROJECT} shop_empty"));
    podman.start_counter("--name app --volume shop_data:/data");
    let dir = podman.dir("shop_data");
    let data = write_random(&dir.join("file"), &mut Rng::new(1));
    chown(&dir, Some(70), Some(71)).unwrap();
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o2750)).unwrap();
    let section = "projects = ['shop']\nquiesce = 'pause'\nrestore_into = ['shop_*']";
    add_agent(&mut cluster, &podman.socket, &[("shop", section)]);
    let _ = ctl(&cluster, "check web1/shop").ok();
    let _ = cluster.backup("web1/shop").ok();
    assert_eq!(podman.state("app"), "running");
    assert_reports(
        ctl(&cluster, "discover --all"),
        0,
        "used by app: covered by web1/shop",
    );

    let restore = |options: &str| {
        ctl(
            &cluster,
            &format!("restore web1/shop --agent web1 --into shop {options}"),
        )
    };
    assert_failure(restore("--replace"), "stop these containers first: app");
    let _ = restore("--volume shop_data=shop_copy").ok();
    assert_eq!(fs::read(podman.dir("shop_copy").join("file")).unwrap(), data);
    assert_eq!(
        podman.run("volume inspect --format {{.Labels}} shop_copy"),
        "map[tier:web]"
    );

    podman.run("stop app");
    fs::write(dir.join("file"), "damaged").unwrap();
    assert_failure(restore(""), "add --replace");
    assert_reports(
        restore("--replace --dry-run"),
        0,
        "shop_data (replaced, deleting 1 path)",
    );
    assert!(dir.join("stopped").exists());
    let _ = restore("--replace").ok();
    assert!(fs::read(dir.join("file")).unwrap() == data && !dir.join("stopped").exists());

    podman.run("rm app");
    podman.run("volume rm --all");
    assert_failure(cluster.backup("web1/shop"), "no volume belongs");
    assert_reports(restore(""), 0, "shop_data (new), shop_empty (new)");
    assert_eq!(
        podman
            .run(&format!("volume ls --quiet --filter label={PROJECT}"))
            .lines()
            .count(),
        2
    );
    podman.start_counter("--name app --volume shop_data:/data");
    let top = dir.metadata().unwrap();
    assert_eq!((top.uid(), top.gid(), top.mode() & 0o7777), (70, 71, 0o2750));
    assert_eq!(fs::read(dir.join("file")).unwrap(), data);

    podman.run("volume rm shop_empty");
    assert_reports(
        cluster.backup("web1/shop"),
        FINDINGS,
        "shop_empty is missing or no longer selected",
    );
}

#[test]
#[ignore = "needs root, podman, runc and busybox-static"]
fn real_containers_are_suspended_and_resumed() {
    let (mut cluster, podman) = (Cluster::start(), Podman::start());
    podman.start_counter("--name app --volume data:/data");
    let dir = podman.dir("data");
    let section = |quiesce: &str, pre: &str| {
        format!(
            "names = ['data']\ntimeout = '1m'\n{quiesce}\n\
             exec = [{{container = 'app', pre = ['/bin/sh', '-c', 'echo >/data/locked; {pre}'], post = ['/bin/rm', '/data/locked']}}]"
        )
    };
    let (stop, pause, failing) = (
        section("quiesce = 'stop'", ""),
        section("quiesce = 'pause'", ""),
        section("", "exit 7"),
    );
    add_agent(
        &mut cluster,
        &podman.socket,
        &[
            ("stop", &stop),
            ("pause", &pause),
            ("failing", &failing),
            ("commands", &section("", "")),
        ],
    );
    let is_resumed = || podman.state("app") == "running" && !dir.join("locked").exists();

    let _ = cluster.backup("web1/stop").ok();
    assert!(is_resumed());
    let restored = cluster.dir().join("restored");
    let _ = cluster.restore("web1/stop", &restored).ok();
    assert!(
        ["locked", "stopped"]
            .iter()
            .all(|name| restored.join("volumes/data").join(name).exists())
    );

    assert_failure(cluster.backup("web1/failing"), "exited with status 7");
    assert!(is_resumed());

    podman.start_counter("--name temporary --rm --volume data:/data");
    assert_failure(cluster.backup("web1/stop"), "the engine would remove it");
    podman.run("stop temporary");

    // An updater replaces the container during the read. `post` runs in the new one.
    write_random(&dir.join("file"), &mut Rng::new(2));
    cluster.apply(&document("commands", SLOW));
    let job = cluster.start_backup("web1/commands");
    wait::until("the `pre` command", || dir.join("locked").exists().then_some(()));
    podman.run("rm --force --time 0 app");
    podman.start_counter("--name app --volume data:/data");
    cluster.apply(&document("commands", ""));
    cluster.wait_for_job(&job, "succeeded", |job| job["state"] == "succeeded");
    assert!(is_resumed());

    write_random(&dir.join("file"), &mut Rng::new(1));
    cluster.apply(&document("pause", SLOW));
    let _ = cluster.start_backup("web1/pause");
    for is_killed in [false, true] {
        wait::until("the pause", || (podman.state("app") == "paused").then_some(()));
        if is_killed {
            cluster.kill_agent("web1");
            assert_eq!(podman.state("app"), "paused");
            cluster.kill_controller();
        } else {
            assert!(cluster.agent_process("web1").terminate().success());
            assert!(is_resumed());
        }
        cluster.start_agent("web1", None);
    }
    wait::until("the resumption", || is_resumed().then_some(()));
}

#[test]
#[ignore = "needs root, podman, runc and busybox-static"]
fn protect_sets_up_volumes_and_undoes_that() {
    let (mut cluster, podman) = (Cluster::start(), Podman::start());
    podman.start_counter("--name db --volume db:/data");
    fs::write(podman.dir("db").join("PG_VERSION"), "17").unwrap();
    cluster.add_agent("web1", &[]);
    let _ = ctl(&cluster, "agent allow-protect web1").ok();
    let protect = |line: &str| {
        let mut command = cluster.command(&cluster.binaries().agent());
        command
            .args(["protect", "volumes", "--yes"])
            .args(line.split_whitespace());
        command
            .arg("--socket")
            .arg(&podman.socket)
            .arg("--config")
            .arg(&cluster.agent("web1").config);
        Output::of(command)
    };
    assert_failure(protect(""), "has db");
    assert_reports(protect("db --dry-run"), 0, "the copy may be unusable");
    assert_reports(protect("db --quiesce stop"), 0, "web1/volumes is protected");
    assert_eq!(podman.state("db"), "running");
    let _ = protect("db").ok();
    assert_eq!(cluster.snapshots("web1/volumes").len(), 1);
    let _ = protect("--undo").ok();
    assert_ne!(cluster.backup("web1/volumes").code, 0);
}
