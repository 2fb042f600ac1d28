//! A container engine without containers. Four imaginary ones use the volume `data`: `app` is running, `reader` is
//! running without write access, `frozen` is paused, and `idle` has exited.

use holdfast_integration::harness::http_mock::response;
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixListener,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
};

/// The value of an environment variable of each container.
pub(super) const SECRET: &str = "plantedvalue";

pub(crate) struct Mock {
    pub socket: PathBuf,
    engine: Arc<Mutex<Engine>>,
}

/// An unusual situation of `app`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quirk {
    /// An anonymous volume and an image are mounted inside `data`.
    InnerVolume,
    /// `reader` uses its network.
    SharedNetwork,
    /// It is removed when it has stopped.
    Removed,
    /// It is in a loop of restarts.
    Restarting,
    /// It is killed by a stop.
    Killed,
    /// It has bind mounts of the directories in `binds`, and an anonymous volume around `data`.
    OtherMounts,
    /// It has been removed, as have all other containers.
    NoContainers,
}

struct Engine {
    root: PathBuf,
    /// The state of `app`.
    state: &'static str,
    starts: u32,
    refused: &'static str,
    quirk: Option<Quirk>,
    /// The requests for changes.
    calls: Vec<String>,
}

impl Mock {
    pub fn start(dir: &Path) -> Self {
        let engine = Engine {
            root: dir.join("volumes"),
            state: "running",
            starts: 0,
            refused: "",
            quirk: None,
            calls: Vec::new(),
        };
        let mock = Self {
            socket: dir.join("engine.sock"),
            engine: Arc::new(Mutex::new(engine)),
        };
        for name in ["data", "empty", "nfs", "plugin"] {
            fs::create_dir_all(mock.dir(name)).unwrap();
        }
        let (listener, engine) = (
            UnixListener::bind(&mock.socket).unwrap(),
            Arc::clone(&mock.engine),
        );
        thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                let lines = BufReader::new(&client).lines().map_while(Result::ok);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                if let Some(request) = head.first() {
                    let (status, body) = engine.lock().unwrap().answer(request);
                    let _ = client.write_all(&response(status, &body.to_string()));
                }
            }
        });
        mock
    }

    pub fn dir(&self, volume: &str) -> PathBuf {
        self.engine.lock().unwrap().dir(volume)
    }

    /// The state of `app`.
    pub fn state(&self) -> &'static str {
        self.engine.lock().unwrap().state
    }

    /// Makes one action fail from now on, such as `unpause`.
    pub fn refuse(&self, action: &'static str) {
        self.engine.lock().unwrap().refused = action;
    }

    /// Makes `app` run with this quirk.
    pub fn set_quirk(&self, quirk: Quirk) {
        let mut engine = self.engine.lock().unwrap();
        (engine.quirk, engine.state) = (Some(quirk), "running");
    }

    pub fn clear_quirk(&self) {
        self.engine.lock().unwrap().quirk = None;
    }

    pub fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.engine.lock().unwrap().calls)
    }
}

impl Engine {
    fn dir(&self, volume: &str) -> PathBuf {
        self.root.join(volume).join("_data")
    }

    fn answer(&mut self, request: &str) -> (u16, Value) {
        let path = request.split([' ', '?']).nth(1).unwrap();
        let path = path.trim_start_matches("/v1.41/");
        let containers = [
            ("app", self.state),
            ("frozen", "paused"),
            ("idle", "exited"),
            ("reader", "running"),
        ];
        if request.starts_with("POST") {
            return self.change(path.trim_start_matches("containers/"));
        }
        let has = |quirk| self.quirk == Some(quirk);
        let body = match path {
            "containers/app/json" if has(Quirk::Removed) && self.state == "exited" => {
                return (404, json!({"message": "no such container"}));
            }
            "/_ping" | "/version" | "version" => json!({"ApiVersion": "1.41"}),
            "volumes" => {
                let volumes = ["data", "empty", "hidden", "nfs", "plugin"].map(|name| self.volume(name));
                json!({"Volumes": volumes})
            }
            "containers/json" if has(Quirk::NoContainers) => json!([]),
            "containers/json" => json!(containers.map(|(name, state)| {
                let mount = |kind, volume, path| json!({"Type": kind, "Name": volume, "Destination": path, "RW": name != "reader"});
                let mut mounts = vec![mount("volume", "data", "/data")];
                if has(Quirk::InnerVolume) {
                    mounts.extend([mount("volume", "0f3a", "/data/db"), mount("image", "tools:3", "/data/bin")]);
                }
                if has(Quirk::OtherMounts) && name == "app" {
                    let bind = |source: &Path, path, is_writable| json!({"Type": "bind", "Source": source, "Destination": path, "RW": is_writable});
                    let binds = self.root.with_file_name("binds");
                    mounts.extend([
                        bind(&binds.join("photos"), "/photos", true),
                        bind(&binds.join("logs"), "/logs", true),
                        bind(&binds.join("settings"), "/settings", false),
                        bind(&self.root.with_file_name("engine.sock"), "/engine.sock", true),
                        bind(Path::new("/etc/localtime"), "/etc/localtime", true),
                        mount("tmpfs", "", "/tmp"),
                        mount("volume", "0f3a", "/"),
                    ]);
                }
                json!({"Id": name, "Names": [format!("/{name}")], "State": state, "Mounts": mounts})
            })),
            _ => {
                let mut containers = containers.into_iter();
                let (name, state) = containers
                    .find(|(name, _)| path == format!("containers/{name}/json"))
                    .unwrap();
                let started_at = format!("2026-01-01T00:00:{:02}Z", self.starts);
                // Podman 5 has health states that Docker lacks.
                let state = json!({"Running": state != "exited", "Paused": state == "paused", "StartedAt": started_at,
                    "ExitCode": if has(Quirk::Killed) { 137 } else { 0 }, "Restarting": has(Quirk::Restarting), "Health": {"Status": "stopped"}});
                let network = if has(Quirk::SharedNetwork) && name == "reader" { "container:app" } else { "bridge" };
                json!({"Id": name, "State": state, "HostConfig": {"NetworkMode": network}, "Config": {"Env": [format!("PASSWORD={SECRET}")]}})
            }
        };
        (200, body)
    }

    fn change(&mut self, call: &str) -> (u16, Value) {
        self.calls.push(call.into());
        if self.quirk == Some(Quirk::Restarting) && call == "app/stop" {
            self.starts += 1;
        }
        self.state = match (call.trim_start_matches("app/"), self.state) {
            (action, _) if action == self.refused => return (500, json!({"message": "refused"})),
            ("pause", "running") => "paused",
            ("unpause", "paused") | ("start", "running") => "running",
            ("stop", "running") => "exited",
            ("start", "exited") => {
                self.starts += 1;
                "running"
            }
            _ => return (409, json!({"message": "unexpected request"})),
        };
        (200, Value::Null)
    }

    fn volume(&self, name: &str) -> Value {
        let labels = match name {
            "data" => json!({"backup": "yes", "com.docker.compose.project": "shop"}),
            _ => Value::Null,
        };
        let options = (name == "nfs").then(|| json!({"type": "nfs", "device": ":/export"}));
        let driver = if name == "plugin" { "plugin" } else { "local" };
        json!({"Name": name, "Driver": driver, "Mountpoint": self.dir(name), "Labels": labels, "Options": options, "Scope": "local"})
    }
}
