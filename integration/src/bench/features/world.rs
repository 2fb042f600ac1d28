//! A running fixture: a cluster with one agent and one source, further servers, and the scripts' environment.

use super::case::{Case, Distant, Fixture, Link};
use crate::{
    bench::measure::{self, Cost, Resident},
    harness::{
        Cluster, DelayProxy, ObjectServer, Options, Output,
        archiving::{AGENT, SOURCE},
        console::Console,
        free_port, http_mock,
    },
};
use anyhow::{Context as _, ensure};
use std::{
    any::Any,
    env,
    ffi::{OsStr, OsString},
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

const ROUND_TRIP: Duration = Duration::from_millis(40);
/// Empties `$OUT`, and the caches of `holdfastctl` and restic.
const RESET: &str = r#"rm -rf "$OUT" "$XDG_CACHE_HOME"; mkdir -p "$OUT""#;

/// The definitions that all scripts share.
pub(super) const FUNCTIONS: &str = r#"
set -Eeuo pipefail
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
await() {
    local deadline=$((SECONDS + 300))
    until "$@"; do
        if [ "$SECONDS" -gt "$deadline" ]; then echo "timed out: $*" >&2; return 1; fi
        sleep 0.05
    done
}
# declare_source SETTINGS [POLICY]
declare_source() {
    printf 'kind: Source\nname: %s\npolicy: %s\n%s\n' "$SOURCE" "${2:-none}" "$1" | holdfastctl apply -f -
}
back_up() { holdfastctl backup run "$SOURCE" --wait; }
protect() { holdfast-agent protect "$@" --name main --config "$AGENT.toml" --no-restore --yes; }
# page PATH [QUERY]: requests a page of the console about the source.
page() { curl -fsS -H "Cookie: $COOKIE" "$CONSOLE$1?source=$SOURCE${2:+&$2}"; }
# Peers without a repository keep their files in `archive`. download prints the path of a local copy.
download() {
    if [ "$LINK" = near ]; then echo "archive/$1"; return; fi
    curl -fsS -o "$OUT/$1" "$ARCHIVE/$1" && echo "$OUT/$1"
}
upload() {
    if [ "$LINK" = near ]; then mv "$OUT/$1" archive; else curl -fsS -H Expect: -T "$OUT/$1" "$ARCHIVE/$1"; fi
    sync "archive/$1"
}
"#;

/// The parameters of a world.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    pub fixture: &'static Fixture,
    /// The size, in the fixture's unit.
    pub amount: u64,
    pub link: Link,
    pub seed: u64,
    pub has_peer: bool,
}

/// A fixture that has been set up. Scripts run in the cluster's directory, and have these variables besides those of
/// the fixture:
///
/// | Variable | Meaning |
/// | --- | --- |
/// | `AGENT`, `SOURCE` | The names of the agent and its source |
/// | `AGENT_PID` | The agent's process |
/// | `DATA` | The directory that the agent may back up |
/// | `OUT` | An empty directory for the result, to which the agent may also restore |
/// | `SIZE`, `LINK`, `HAS_PEER` | The setting; the last is `true` or `false` |
pub(super) struct World {
    // Declared before `cluster`, so that the servers exit before its directory is removed.
    servers: Vec<Box<dyn Any>>,
    pub cluster: Cluster,
    pub setting: Setting,
    variables: Vec<(&'static str, OsString)>,
}

impl World {
    /// Starts and sets up the fixture below `base`.
    pub fn start(setting: Setting, base: &Path) -> anyhow::Result<Self> {
        let fixture = setting.fixture;
        let is_controller_far = setting.link == Link::Far && fixture.distant == Distant::Controller;
        let mut world = Self {
            servers: Vec::new(),
            cluster: start_cluster(base, is_controller_far),
            setting,
            variables: Vec::new(),
        };
        let dir = world.cluster.dir().to_owned();
        // PostgreSQL's user must be able to reach its data and the agent's scratch directory.
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        let functions = format!("{FUNCTIONS}{}", fixture.functions.concat());
        fs::write(dir.join("functions.sh"), functions)?;
        fs::create_dir(dir.join("archive"))?;
        fs::create_dir_all(dir.join("agent-restores/out"))?;
        if is_controller_far {
            let port = world.over_link(serve_archive(dir.join("archive")));
            world.set("ARCHIVE", format!("http://127.0.0.1:{port}"));
        }
        let programs = world.cluster.binaries().dir().display().to_string();
        let path = env::var("PATH")?;
        world.set("PATH", format!("{programs}:/usr/lib/postgresql/15/bin:{path}"));
        world.set("HOME", &dir);
        world.set("AGENT", AGENT);
        world.set("SOURCE", SOURCE);
        world.set("DATA", dir.join("data"));
        world.set("OUT", dir.join("agent-restores/out"));
        world.set("SIZE", setting.amount.to_string());
        world.set("LINK", setting.link.name());
        world.set("HAS_PEER", setting.has_peer.to_string());
        (fixture.start)(&mut world)?;
        let agent = world.cluster.agent_process(AGENT).pid();
        world.set("AGENT_PID", agent.to_string());
        world.run(fixture.setup).context("the setup")?;
        Ok(world)
    }

    /// The directory `$DATA`.
    pub fn data(&self) -> PathBuf {
        self.cluster.dir().join("data")
    }

    /// Sets a variable of the scripts.
    pub fn set(&mut self, name: &'static str, value: impl AsRef<OsStr>) {
        self.variables.push((name, value.as_ref().to_owned()));
    }

    /// Keeps a server running for as long as the world exists.
    pub fn keep(&mut self, server: impl Any) {
        self.servers.push(Box::new(server));
    }

    /// The port at which a server's `port` is reached over the link.
    pub fn over_link(&self, port: u16) -> u16 {
        match self.setting.link {
            Link::Near => port,
            Link::Far => DelayProxy::to(port, ROUND_TRIP).port,
        }
    }

    /// Starts the agent with these sections of `agent.toml`, and creates `$DATA` if necessary.
    pub fn start_agent(&mut self, sections: &str) {
        self.cluster.add_agent_with(AGENT, Some("data"), sections);
    }

    /// Starts an S3 server, and returns a credentials file that reaches it over the link. Sets `S3` to its URL over the
    /// link, `NEAR_S3` to its own, and `SECRET` to the key of the user `tester`.
    pub fn start_s3(&mut self) -> PathBuf {
        let server = ObjectServer::s3();
        let port = self.over_link(server.port);
        let credentials = server.credentials(port, ObjectServer::SECRET);
        self.set("S3", format!("http://127.0.0.1:{port}"));
        self.set("NEAR_S3", format!("http://127.0.0.1:{}", server.port));
        self.set("SECRET", ObjectServer::SECRET);
        self.keep(server);
        credentials
    }

    /// Measures and checks one round of Holdfast. Its cost includes the agent, the controller and the console.
    pub fn measure_holdfast(&self, case: &Case) -> anyhow::Result<Cost> {
        self.prepare(case)?;
        let resident = |name: &str, pid: u32| Resident {
            name: name.into(),
            pid,
        };
        let agent = self.cluster.agent_process(AGENT).pid();
        let mut residents = vec![
            resident("agent", agent),
            resident("controller", self.cluster.controller().pid()),
        ];
        let mut command = self.timed(case.holdfast);
        let console = case.uses_console.then(|| Console::start(&self.cluster));
        if let Some(console) = &console {
            residents.push(resident("console", console.process.pid()));
            command.env("CONSOLE", format!("http://{}{}", console.address, console.base));
            command.env("COOKIE", &console.cookie);
        }
        // The agent runs programs such as `pg_dump`.
        let children_before = measure::reaped_cpu_s(agent)?;
        let mut cost = measure::run("holdfast", command, &residents)?;
        cost.cpu_s += measure::reaped_cpu_s(agent)? - children_before;
        self.run(case.check).context("the check of Holdfast's result")?;
        Ok(cost)
    }

    /// Measures and checks one round of the peer, if the case has one and it is installed.
    pub fn measure_peer(&self, case: &Case) -> anyhow::Result<Option<Cost>> {
        let Some(script) = case.peer.filter(|_| self.setting.has_peer) else {
            return Ok(None);
        };
        self.prepare(case)?;
        let cost = measure::run("peer", self.timed(script), &[])?;
        let check = case.peer_check.unwrap_or(case.check);
        self.run(check).context("the check of the peer's result")?;
        Ok(Some(cost))
    }

    fn prepare(&self, case: &Case) -> anyhow::Result<()> {
        let script = format!("{RESET}\n{}", case.prepare);
        self.run(&script).context("the preparation")?;
        rustix::fs::sync();
        Ok(())
    }

    fn timed(&self, script: &str) -> Command {
        self.command(&format!("exec >printed\n{script}"))
    }

    fn run(&self, script: &str) -> anyhow::Result<()> {
        let output = Output::of(self.command(script));
        ensure!(output.code == 0, "{}{}", output.text(), output.stderr);
        Ok(())
    }

    fn command(&self, script: &str) -> Command {
        let mut command = self.cluster.command(Path::new("/bin/bash"));
        let of_cluster: Vec<(OsString, OsString)> = command
            .get_envs()
            .filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())))
            .collect();
        // Do not inherit the settings, proxies or keys of the user who runs the benchmark.
        command.env_clear().envs(of_cluster).envs(self.variables.clone());
        command.arg("-c").arg(format!(". ./functions.sh\n{script}"));
        command
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // An SSH server cannot be stopped while the controller has a session with it.
        self.cluster.kill_controller();
    }
}

/// Starts a controller. A far one is reached only through a proxy.
fn start_cluster(base: &Path, is_far: bool) -> Cluster {
    let port = free_port();
    let public_port = if is_far {
        DelayProxy::to(port, ROUND_TRIP).port
    } else {
        port
    };
    let options = Options {
        base: Some(base.into()),
        log: Some("warn".into()),
        ..Options::default()
    };
    Cluster::start_behind(public_port, port, options)
}

/// Starts an HTTP server that reads and writes the files in `dir`, and returns its port.
fn serve_archive(dir: PathBuf) -> u16 {
    http_mock::serve(move |request| {
        let path = dir.join(request.target().rsplit('/').next().unwrap_or_default());
        let result = match request.method() {
            "PUT" => fs::write(path, &request.body).map(|()| Vec::new()),
            _ => fs::read(path),
        };
        let Ok(body) = result else {
            return http_mock::response(404, "");
        };
        let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
        [head.into_bytes(), body].concat()
    })
}
