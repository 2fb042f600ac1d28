//! What gives rights on a host (set-user-id programs, capabilities, devices) comes back from its own snapshots, also after it was replaced,
//! and from another host's only where it says so itself.

use holdfast_integration::harness::{Cluster, restored_root};
use rustix::fs::{CWD, FileType};
use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Command,
};

const SOURCE: &str = "web1/programs";

struct World {
    cluster: Cluster,
    root: PathBuf,
}

impl World {
    /// Two hosts of one vault.
    fn start() -> Self {
        let mut cluster = Cluster::start();
        let root = cluster.dir().join("programs");
        fs::create_dir(&root).unwrap();
        for (name, mode) in [("sudo", 0o4755), ("ping", 0o755)] {
            fs::write(root.join(name), "a program").unwrap();
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        let capable = Command::new("setcap")
            .arg("cap_net_raw+ep")
            .arg(root.join("ping"))
            .status();
        assert!(capable.unwrap().success());
        rustix::fs::mknodat(
            CWD,
            root.join("null"),
            FileType::CharacterDevice,
            0o666.into(),
            rustix::fs::makedev(1, 3),
        )
        .unwrap();
        cluster.add_agent("web1", &[&root]);
        cluster.apply_source(SOURCE, &root);
        let _ = cluster.backup(SOURCE).ok();
        let mut world = Self { cluster, root };
        world.join("web2", &["--vault", "web1"]);
        world
    }

    fn join(&mut self, agent: &str, more: &[&str]) {
        let token = self.cluster.dir().join("next.token");
        let args = ["token", "create", agent, "--out", token.to_str().unwrap()];
        let _ = self.cluster.ctl(args.iter().chain(more)).ok();
        self.cluster.rejoin_agent(agent, &token, &[&self.root]);
        self.cluster.start_agent(agent, None);
        self.cluster.wait_connected(agent);
    }

    /// Restores onto a host; gives what came back with rights, and what was said.
    fn restore(&self, agent: &str, to: &str) -> (Vec<&'static str>, String) {
        let to = self.cluster.dir().join("agent-restores").join(to);
        let args = ["restore", SOURCE, "--agent", agent, "--in-place", "--to"];
        let said = self
            .cluster
            .ctl(args.iter().copied().chain(to.to_str()))
            .ok()
            .stderr;
        (rights(&restored_root(&to, &self.root)), said)
    }
}

fn rights(dir: &Path) -> Vec<&'static str> {
    let is_set = fs::metadata(dir.join("sudo")).unwrap().mode() & 0o4000 != 0;
    let is_capable = rustix::fs::getxattr(dir.join("ping"), "security.capability", &mut [0; 64]).is_ok();
    let found = [
        (is_set, "sudo"),
        (is_capable, "ping"),
        (dir.join("null").exists(), "null"),
    ];
    found
        .into_iter()
        .filter_map(|(has, name)| has.then_some(name))
        .collect()
}

#[test]
fn another_hosts_snapshot_gives_no_rights() {
    if !rustix::process::geteuid().is_root() {
        eprintln!("only root can give any");
        return;
    }
    let mut world = World::start();
    let all = vec!["sudo", "ping", "null"];
    let (own, said) = world.restore("web1", "own");
    assert_eq!(own, all);
    assert!(!said.contains("privileges"), "{said}");

    let (foreign, said) = world.restore("web2", "foreign");
    assert!(foreign.is_empty(), "{foreign:?}");
    for named in [
        "/sudo (set-user-id)",
        "/ping (capabilities)",
        "/null (device",
        "restore_foreign_privileges",
    ] {
        assert!(said.contains(named), "{named}: {said}");
    }
    let path = &world.cluster.agent("web2").config;
    let config = fs::read_to_string(path).unwrap();
    fs::write(path, format!("restore_foreign_privileges = true\n{config}")).unwrap();
    world.cluster.kill_agent("web2");
    world.cluster.start_agent("web2", None);
    world.cluster.wait_connected("web2");
    assert_eq!(world.restore("web2", "foreign").0, all);

    // A new machine under the old name has another key.
    world.cluster.kill_agent("web1");
    let state = &world.cluster.agent("web1").state_dir;
    assert!(
        Command::new("mv")
            .arg(state)
            .arg(world.cluster.dir().join("old"))
            .status()
            .unwrap()
            .success()
    );
    world.join("web1", &["--replace"]);
    assert_eq!(world.restore("web1", "again").0, all);
}
