//! `holdfast-agent protect`. Every command selects its server, because other tests run servers on the same machine.

mod console;
mod continuity;
mod files;
mod host_lists;
mod postgres;
mod rebuilt;
mod reconcile;
mod redis;
mod remote;

use holdfast_integration::{
    harness::{
        Cluster, Options, Output, Process, Server,
        exit_code::{CONFLICT, DENIED, FAILURE, FINDINGS, INVALID, KILLED, NOT_FOUND},
        git, restored_root,
    },
    seed,
};
use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt as _, path::PathBuf};

/// The host `db1`, with the configuration exactly as `join` writes it.
struct Host {
    agent: Process,
    cluster: Cluster,
    base: tempfile::TempDir,
}

impl Host {
    fn join(options: &str) -> Self {
        Self::join_cluster(Options::default(), options)
    }

    fn join_cluster(cluster: Options, options: &str) -> Self {
        let base = Server::base();
        let cluster = Cluster::start_with(cluster);
        // The database's account must be able to reach the restore and scratch directories.
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o711)).unwrap();
        let agent = Self::enrol(&cluster, "db1", options);
        Self { agent, cluster, base }
    }

    /// Joins with a new token, and starts the agent. `token` is the agent's name, followed by any options.
    fn enrol(cluster: &Cluster, token: &str, options: &str) -> Process {
        let _ = fs::remove_file(cluster.dir().join("token"));
        let line = format!("token create {token} --allow-protect --out token");
        let _ = cluster.ctl(line.split(' ')).ok();
        let mut join = cluster.command(&cluster.binaries().agent());
        join.args("join --token-file token --state-dir state --config agent.toml".split(' '))
            .args(options.split_whitespace());
        let _ = Output::of(join).ok();
        Self::start_agent(cluster, token.split(' ').next().unwrap())
    }

    fn start_agent(cluster: &Cluster, name: &str) -> Process {
        let mut command = cluster.command(&cluster.binaries().agent());
        command.args(["run", "--config", "agent.toml"]);
        let agent = Process::start(name, command, None);
        holdfast_integration::wait::until("the agent to connect", || {
            let is_running = fs::read_to_string(cluster.dir().join("state/running.json"))
                .is_ok_and(|text| text.contains(&format!(":{},", agent.pid())));
            (is_running && cluster.is_connected(name)).then_some(())
        });
        agent
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    fn ctl(&self, line: &str) -> Output {
        self.cluster.ctl(line.split_whitespace())
    }

    fn run(&self, line: &str, kill_after: usize) -> Output {
        let mut command = self.cluster.command(&self.cluster.binaries().agent());
        command.arg("protect").args(line.split_whitespace());
        if !line.contains("--config ") {
            command.args(["--config", "agent.toml"]);
        }
        command.env("HOLDFAST_TEST_KILL_AFTER_STEP", kill_after.to_string());
        let output = Output::of(command);
        println!("$ protect {line}\n{}{}", output.text(), output.stderr);
        output
    }

    fn protect(&self, line: &str) -> Output {
        self.run(&format!("{line} --yes"), 0)
    }

    /// Asserts that a command fails with this code and message, and writes no file.
    #[track_caller]
    fn assert_refused(&self, line: &str, code: i32, message: &str) {
        let before = self.source_files();
        let output = self.protect(line).expect_code(code);
        assert!(output.stderr.contains(message), "{}", output.stderr);
        assert_eq!(self.source_files(), before);
    }

    /// Repeats a command, and kills it after each of its steps in turn, until it completes.
    fn kill_at_each_step(&self, line: &str) -> Output {
        let (mut killed_after, mut step) = (BTreeSet::new(), 1);
        loop {
            let output = self.run(&format!("{line} --yes"), step);
            if output.code != KILLED {
                assert!(killed_after.len() > 2, "{output:?}");
                return output.ok();
            }
            // Most steps disappear from the plan once they are done. Skip those that are repeated.
            let text = output.text();
            let last = text.lines().rfind(|line| line.starts_with('[')).unwrap();
            step += usize::from(!killed_after.insert(last.split_once("] ").unwrap().1.to_owned()));
        }
    }

    /// Undoes set-ups that were killed at various steps, and calls `assert_clean` after each.
    fn undo_killed_runs(&self, line: &str, assert_clean: impl Fn()) {
        let plan = self.run(&format!("{line} --no-restore --dry-run"), 0).ok().text();
        let steps: Vec<usize> = plan
            .lines()
            .filter_map(|line| line.split_once('.')?.0.trim().parse().ok())
            .collect();
        for step in seed::Rng::new(seed::of_run("protect")).phases(&steps, 2) {
            let _ = self
                .run(&format!("{line} --name killed{step} --no-restore --yes"), step)
                .expect_code(KILLED);
            let _ = self.protect(&format!("{line} --undo")).ok();
            assert_clean();
        }
    }

    fn source_files(&self) -> BTreeSet<String> {
        let entries = fs::read_dir(self.path("agent.d")).into_iter().flatten();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name != "restores.toml").collect()
    }
}

#[test]
fn files_and_repositories_are_protected_and_undone() {
    let host = Host::join("--restore-to back");
    let (work, joined) = (host.path("srv/work"), fs::read(host.path("agent.toml")).unwrap());
    git::commit(&work, "file", "content");
    fs::create_dir(host.path("empty")).unwrap();
    host.assert_refused("files missing", NOT_FOUND, "missing");
    host.assert_refused("files srv srv/work", INVALID, "is inside");
    host.assert_refused("files srv --policy unknown", NOT_FOUND, "unknown");
    host.assert_refused("git empty", INVALID, "no Git repository");
    let _ = host.ctl("agent deny-protect db1").ok();
    host.assert_refused("files srv", DENIED, "allow-protect");
    let _ = host.ctl("agent allow-protect db1").ok();

    let preview = host.run("files srv", 0).expect_code(INVALID).text();
    assert!(
        host.run("files srv --dry-run", 0)
            .ok()
            .text()
            .starts_with(&preview)
    );
    assert!(host.source_files().is_empty());
    let done = host.protect("files srv").ok().text();
    assert!(done.starts_with(&preview) && done.contains("db1/files is protected"));
    assert!(
        host.kill_at_each_step("git srv")
            .text()
            .contains("db1/git is protected")
    );
    assert_eq!(host.cluster.snapshots("db1/git").len(), 1);
    host.assert_refused("files srv/work --name files", CONFLICT, "--name");
    assert!(
        host.protect("files srv/work --policy none")
            .ok()
            .text()
            .contains("db1/files-work has a backup")
    );
    host.assert_refused("files --undo", INVALID, "--undo --name files-work");

    // A drop-in file cannot override the main file.
    fs::write(host.path("agent.d/bad.toml"), "state_dir = '/'").unwrap();
    host.assert_refused("files srv", INVALID, "bad.toml");
    fs::remove_file(host.path("agent.d/bad.toml")).unwrap();

    for selector in ["files srv", "files --name files-work", "git", "git"] {
        let _ = host.protect(&format!("{selector} --undo")).ok();
    }
    assert!(host.source_files().is_empty() && !host.path("state-restore").exists());
    assert_ne!(host.cluster.backup("db1/files").code, 0);
    let to = host.path("back/files");
    let _ = host
        .ctl(&format!(
            "restore db1/files --at now --agent db1 --to {}",
            to.display()
        ))
        .ok();
    assert_eq!(
        fs::read(restored_root(&to, &work).join("file")).unwrap(),
        b"content"
    );
    assert_eq!(fs::read(host.path("agent.toml")).unwrap(), joined);

    // A source is resumed only by name and with the same settings, and gets a new backup.
    host.assert_refused("files srv", CONFLICT, "--name files");
    host.assert_refused("files srv --name files --exclude x", CONFLICT, "exclusions");
    let _ = host.ctl("policy set none --source db1/files").ok();
    assert!(
        host.protect("files srv --name files")
            .expect_code(FINDINGS)
            .stderr
            .contains("policy set standard")
    );
    assert_eq!(host.cluster.snapshots("db1/files").len(), 2);
    host.agent.kill();
    host.assert_refused("files srv", FAILURE, "not running");
}
