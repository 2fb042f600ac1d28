//! Backups of remote Git repositories, and of a Gitea server.

use crate::sources::redis::{assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Output, Process, entries,
        exit_code::{DENIED, FAILURE, FINDINGS, PARTIAL},
        free_port,
        git::{AGENT, SOURCE, checked_refs, commit, git},
    },
    wait,
};
use std::{
    fs,
    net::{TcpListener, TcpStream},
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
};

/// Starts a server, and waits until it accepts connections on `port`.
fn serve(name: &str, command: Command, port: u16) -> Process {
    let process = Process::start(name, command, None);
    wait::until(name, || {
        assert!(process.exited().is_none(), "{}", process.tail(30));
        TcpStream::connect(("127.0.0.1", port)).ok()
    });
    process
}

#[test]
fn remotes_are_mirrored_and_fail_independently() {
    let mut cluster = Cluster::start();
    let dir = cluster.dir().to_owned();
    let (work, app) = (dir.join("work"), dir.join("served/app.git"));
    create_repositories(&dir, &work);
    let (port, silent) = (free_port(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut daemon = cluster.command(&Path::new(&git(&dir, "--exec-path")).join("git-daemon"));
    daemon.args(["--export-all", "--listen=127.0.0.1", &format!("--port={port}")]);
    daemon.arg(format!("--base-path={}/served", dir.display()));
    let _daemon = serve("git daemon", daemon, port);
    let section = |name: &str, port| format!("[git.{name}]\nurl = 'git://127.0.0.1:{port}/{name}.git'\n");
    let silent_port = silent.local_addr().unwrap().port();
    cluster.add_git_agent(
        &(section("app", port)
            + &section("empty", port)
            + "lfs = false\n"
            + &section("shallow", port)
            + &section("silent", silent_port)),
    );

    only_configured_remotes_are_backed_up(&cluster);

    let caches = entries(&cluster.agent(AGENT).state_dir.join("cache"));
    let mirrors = caches.iter().find(|path| path.is_dir()).unwrap();
    rewritten_history_is_mirrored(&cluster, &dir, &work, &app, mirrors);
    damaged_mirror_is_repaired(&cluster, &dir, &app, mirrors);
    lost_remotes_are_reported(&cluster, &dir, mirrors);
    cancellation_stops_git(&cluster, &silent);
}

fn create_repositories(dir: &Path, work: &Path) {
    commit(work, "a", "first");
    git(work, "notes add -m note; branch doomed; checkout -qb trunk");
    git(
        dir,
        "clone -q --mirror work served/app.git; init -q --bare served/empty.git",
    );
    commit(&dir.join("deep"), "a", "first");
    commit(&dir.join("deep"), "a", "second");
    git(
        dir,
        "clone -q --bare --no-local --depth 1 deep served/shallow.git",
    );
}

fn only_configured_remotes_are_backed_up(cluster: &Cluster) {
    cluster.apply_git("remotes: [unknown]");
    assert_reports(cluster.backup(SOURCE), DENIED, "[git.unknown]");
    cluster.apply_git("remotes: [app, empty, shallow]");
    assert_reports(cluster.ctl(["check", SOURCE]), 0, "no problems found");
    let _ = cluster.backup(SOURCE).ok();
}

/// A lock from a killed fetch must not block the next one.
fn rewritten_history_is_mirrored(cluster: &Cluster, dir: &Path, work: &Path, app: &Path, mirrors: &Path) {
    fs::write(mirrors.join("app.git/refs/heads/trunk.lock"), "").unwrap();
    git(
        work,
        "commit -q --amend -m rewritten; push -qf ../served/app.git trunk :doomed",
    );
    let _ = cluster.backup(SOURCE).ok();
    assert_reports(
        ctl(cluster, &format!("restore {SOURCE} --to all")),
        0,
        "lfs.storage: /holdfast-git/remotes/empty.git",
    );
    assert_eq!(checked_refs(&dir.join("all/app.git")), checked_refs(app));
    assert_eq!(git(&dir.join("all/empty.git"), "for-each-ref"), "");
    assert_eq!(
        checked_refs(&dir.join("all/shallow.git")),
        checked_refs(&dir.join("served/shallow.git"))
    );
    let first = cluster.snapshots(SOURCE).pop().unwrap();
    let old = ctl(
        cluster,
        &format!("restore {SOURCE}@{first} --repository app --ref doomed --to old"),
    );
    assert_reports(old, 0, &git(work, "rev-parse doomed"));
}

/// A mirror that has lost files is repaired, although the remote has not changed.
fn damaged_mirror_is_repaired(cluster: &Cluster, dir: &Path, app: &Path, mirrors: &Path) {
    for (number, lost) in ["objects/pack", "refs/notes", "config"].into_iter().enumerate() {
        let lost = mirrors.join("app.git").join(lost);
        fs::remove_file(&lost)
            .or_else(|_| fs::remove_dir_all(&lost))
            .unwrap();
        let _ = cluster.backup(SOURCE).ok();
        let _ = ctl(
            cluster,
            &format!("restore {SOURCE} --repository app --to repaired{number}"),
        )
        .ok();
        assert_eq!(
            checked_refs(&dir.join(format!("repaired{number}"))),
            checked_refs(app)
        );
    }
}

fn lost_remotes_are_reported(cluster: &Cluster, dir: &Path, mirrors: &Path) {
    fs::remove_dir_all(dir.join("served/shallow.git")).unwrap();
    git(dir, "init -q --bare served/shallow.git");
    assert_reports(cluster.backup(SOURCE), PARTIAL, "lost all its refs");
    fs::remove_dir_all(mirrors.join("shallow.git")).unwrap();
    let _ = cluster.backup(SOURCE).ok();

    fs::remove_dir_all(dir.join("served/empty.git")).unwrap();
    assert_reports(cluster.ctl(["check", SOURCE]), FINDINGS, "[git.empty]");
    assert_reports(cluster.backup(SOURCE), PARTIAL, "cannot fetch it");
    cluster.apply_git("remotes: [empty]");
    assert_reports(cluster.backup(SOURCE), FAILURE, "all of them failed");
}

/// Cancelling the job stops a Git process that is waiting for a server.
fn cancellation_stops_git(cluster: &Cluster, silent: &TcpListener) {
    cluster.apply_git("remotes: [silent]");
    let job = cluster.start_backup(SOURCE);
    silent.set_nonblocking(true).unwrap();
    let (mut connection, _) = wait::until("Git to connect", || silent.accept().ok());
    let _ = cluster.ctl(["job", "cancel", &job]).ok();
    connection.set_read_timeout(Some(wait::TIMEOUT)).unwrap();
    // The copy ends when the stopped Git process closes the connection.
    std::io::copy(&mut connection, &mut std::io::sink()).unwrap();
    cluster.wait_for_job(&job, "the job to be cancelled", |job| job["state"] == "cancelled");
}

/// The UID of `nobody`. Gitea refuses to run as root.
const GITEA_USER: u32 = 65534;
const GREP_NO_MATCH: i32 = 1;
const PASSWORD: &str = "planted $ecret \"of\" Gitea";

fn gitea(home: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("gitea");
    command.uid(GITEA_USER).gid(GITEA_USER).current_dir(home);
    command.env("HOME", home).env("USER", "nobody");
    command
        .arg("--work-path")
        .arg(home)
        .arg("--config")
        .arg(home.join("app.ini"));
    command.args(arguments);
    command
}

#[test]
#[ignore = "needs gitea and git-lfs in PATH; integration/run.sh --long installs them"]
fn gitea_serves_its_restored_repositories() {
    let mut cluster = Cluster::start();
    let (dir, port, ssh_port) = (cluster.dir().to_owned(), free_port(), free_port());
    let (home, repositories) = (dir.join("git/home"), dir.join("git/repositories"));
    configure_gitea(&dir, &home, &repositories, port, ssh_port);
    let server = serve("gitea", gitea(&home, &["web"]), port);

    let encoded: String = PASSWORD.bytes().map(|byte| format!("%{byte:02x}")).collect();
    let url = format!("http://dev:{encoded}@127.0.0.1:{port}/dev/app.git");
    let work = dir.join("work");
    push_large_files(&work, &url);
    private_remote_is_mirrored(&mut cluster, &dir, &home, port, ssh_port);
    wrong_password_is_not_revealed(&cluster, &dir);
    whole_server_is_restored(&cluster, &server, &home, &repositories);
    let _server = serve("gitea", gitea(&home, &["web"]), port);
    assert_serves(&dir, &url, "restored");
    commit(&work, "large.bin", large(3));
    git(&work, "push -q origin main");
}

fn configure_gitea(dir: &Path, home: &Path, repositories: &Path, port: u16, ssh_port: u16) {
    for path in [home, repositories] {
        fs::create_dir_all(path).unwrap();
        std::os::unix::fs::chown(path, Some(GITEA_USER), Some(GITEA_USER)).unwrap();
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    let settings = format!(
        "RUN_USER=nobody\n[server]\nHTTP_ADDR=127.0.0.1\nHTTP_PORT={port}\nROOT_URL=http://127.0.0.1:{port}/\n\
         START_SSH_SERVER=true\nSSH_LISTEN_HOST=127.0.0.1\nSSH_PORT={ssh_port}\nOFFLINE_MODE=true\nLFS_START_SERVER=true\n\
         [database]\nDB_TYPE=sqlite3\n[security]\nINSTALL_LOCK=true\n[cron.update_checker]\nENABLED=false\n\
         [repository]\nROOT={}\nENABLE_PUSH_CREATE_USER=true\nDEFAULT_PUSH_CREATE_PRIVATE=true\n",
        repositories.display()
    );
    fs::write(home.join("app.ini"), settings).unwrap();
    std::os::unix::fs::chown(home.join("app.ini"), Some(GITEA_USER), Some(GITEA_USER)).unwrap();
    let _ = run(gitea(home, &["migrate"]));
    let mut create = gitea(
        home,
        &[
            "admin",
            "user",
            "create",
            "--username=dev",
            "--email=dev@example.org",
        ],
    );
    create.args(["--must-change-password=false", "--password", PASSWORD]);
    let _ = run(create);
}

fn push_large_files(work: &Path, url: &str) {
    commit(work, "README", "first");
    git(
        work,
        &format!("remote add origin {url}; push -q origin main; lfs install --local; lfs track *.bin; add ."),
    );
    commit(work, "large.bin", large(1));
    commit(work, "large.bin", large(2));
    git(work, "push -q origin main");
}

/// Back up the repository as a private remote, over HTTP and SSH.
fn private_remote_is_mirrored(cluster: &mut Cluster, dir: &Path, home: &Path, port: u16, ssh_port: u16) {
    let mut keygen = Command::new("ssh-keygen");
    keygen
        .args(["-q", "-t", "ed25519", "-N", "", "-f"])
        .arg(dir.join("ssh key"));
    let _ = run(keygen);
    let mut upload = Command::new("curl");
    upload.args([
        "--fail",
        "--noproxy",
        "*",
        "--user",
        &format!("dev:{PASSWORD}"),
        "--data",
        "title=backup",
    ]);
    upload
        .arg("--data-urlencode")
        .arg(format!("key@{}/ssh key.pub", dir.display()));
    upload.arg(format!("http://127.0.0.1:{port}/api/v1/user/keys"));
    let _ = run(upload);
    let host_key = fs::read_to_string(home.join("data/ssh/gitea.rsa.pub")).unwrap();
    fs::write(
        dir.join("known_hosts"),
        format!("[127.0.0.1]:{ssh_port} {host_key}"),
    )
    .unwrap();
    fs::write(dir.join("password"), format!("{PASSWORD}\n")).unwrap();
    cluster.add_git_agent(&format!(
        "[git.http]\nurl = 'http://127.0.0.1:{port}/dev/app.git'\nuser = 'dev'\npassword_file = '{0}/password'\n\
         [git.ssh]\nurl = 'ssh://nobody@127.0.0.1:{ssh_port}/dev/app.git'\nssh_key_file = '{0}/ssh key'\n\
         ssh_known_hosts_file = '{0}/known_hosts'\n",
        dir.display()
    ));
    cluster.apply_git("remotes: [http, ssh]");
    let _ = cluster.backup(SOURCE).ok();
    let _ = ctl(cluster, &format!("restore {SOURCE} --to mirrors")).ok();
    for name in ["http", "ssh"] {
        assert_serves(dir, &format!("file://{}/mirrors/{name}.git", dir.display()), name);
    }
}

fn wrong_password_is_not_revealed(cluster: &Cluster, dir: &Path) {
    fs::write(dir.join("password"), format!("{PASSWORD}, but wrong")).unwrap();
    let rejected = cluster.backup(SOURCE);
    assert_reports(rejected.clone(), PARTIAL, "Authentication failed");
    let mut search = Command::new("grep");
    search
        .args(["-rF", "planted"])
        .args([dir.join("mirrors"), dir.join("agents"), cluster.controller_dir()]);

    let _ = Output::of(search).expect_code(GREP_NO_MATCH);
    assert!(!format!("{rejected:?} {:?}", cluster.agent_process(AGENT).lines()).contains("planted"));
}

/// Back up and restore the whole server: its database and LFS store as files, then its repositories.
fn whole_server_is_restored(cluster: &Cluster, server: &Process, home: &Path, repositories: &Path) {
    cluster.apply_source("git1/data", home);
    cluster.apply_git(&format!("roots: [{repositories:?}]"));
    let _ = (cluster.backup("git1/data").ok(), cluster.backup(SOURCE).ok());
    server.kill();
    fs::remove_dir_all(home).unwrap();
    fs::remove_dir_all(repositories).unwrap();
    let _ = ctl(
        cluster,
        &format!("restore git1/data --to {0} --strip-prefix {0}", home.display()),
    )
    .ok();
    let _ = cluster.restore(SOURCE, repositories).ok();
}

fn run(command: Command) -> Output {
    Output::of(command).ok()
}

fn assert_serves(dir: &Path, url: &str, name: &str) {
    git(dir, &format!("clone -q {url} {name}"));
    let clone = dir.join(name);
    git(&clone, "fsck --full; lfs install --local; lfs pull");
    assert!(fs::read(clone.join("large.bin")).unwrap() == large(2));
    git(&clone, "checkout -q HEAD~");
    assert!(fs::read(clone.join("large.bin")).unwrap() == large(1));
}

fn large(version: u8) -> Vec<u8> {
    vec![version; 3 << 20]
}
