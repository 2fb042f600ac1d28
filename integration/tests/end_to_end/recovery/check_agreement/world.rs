//! The fixture of the plan check tests: one agent with a source of each kind. Each source has two snapshots, whose data
//! is marked `old` and `new`.

use crate::sources::commands::random_bytes;
use holdfast_integration::harness::{
    Archiving, Cluster, Output, Server, archiving::AGENT, entries, git, redis,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// A source kind, and how it is restored: the `Into` variants into a server or command, the others to a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Files,
    Git,
    Postgres,
    Redis,
    Dump,
    Command,
    IntoRedis,
    IntoPostgres,
    IntoCommand,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Git => "git",
            Self::Postgres => "main",
            Self::Redis | Self::IntoRedis => "cache",
            Self::Dump | Self::IntoPostgres => "dump",
            Self::Command | Self::IntoCommand => "app",
        }
    }

    fn source(self) -> String {
        format!("{AGENT}/{}", self.name())
    }
}

pub struct World {
    cache: redis::Server,
    postgres: Archiving,
    /// For each source, the largest pack that only its newer snapshot needs.
    packs: BTreeMap<&'static str, PathBuf>,
}

/// An object that was removed from the store and that verification has found missing. Dropping this puts it back.
pub struct MissingObject<'w> {
    cluster: &'w Cluster,
    path: PathBuf,
    content: Vec<u8>,
}

impl Drop for MissingObject<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            fs::write(&self.path, &self.content).unwrap();
            let _ = self.cluster.ctl(["verify"]).ok();
        }
    }
}

impl World {
    pub fn start() -> Self {
        let mut postgres = Archiving::start("");
        let cache = redis::Server::start(&postgres.cluster.dir().join("redis"), "");
        let (base, connection) = (postgres.path(""), postgres.server.connection());
        for dir in ["restores", "data/files", "data/other/empty", "data/other/full"] {
            fs::create_dir_all(base.join(dir)).unwrap();
        }
        fs::write(base.join("data/other/full/file"), "content").unwrap();
        let (dir, url) = (base.display(), &cache.url);
        // Each `-down` section is a restore target that cannot be reached.
        let sections = format!(
            "[command.app]\nbackup = 'cat {dir}data/export'\nrestore = 'test ! -e {dir}reject && cat >{dir}imported'\n\
             [command.app-down]\nrestore = ['{dir}absent']\nrestore_from = ['{AGENT}/app']\n\
             [postgres_dump.dump]\nconnection = '{connection}'\nallow_restore = true\n\
             [postgres_dump.dump-down]\nconnection = 'host={dir}absent'\nallow_restore = true\n\
             restore_from = ['{AGENT}/dump']\n\
             [redis.cache]\nurl = '{url}'\nallow_restore = true\n\
             [redis.cache-down]\nurl = 'unix://{dir}absent'\nallow_restore = true\n"
        );
        postgres.reconfigure(|text| {
            let mut config: toml::Table = format!("{text}\n{sections}").parse().unwrap();
            let path = |name: &str| toml::Value::from(base.join(name).to_str().unwrap());
            config["allow"].as_array_mut().unwrap().push(path("data"));
            config.insert("restore_targets".into(), vec![path("restores")].into());
            config.insert("scratch".into(), path("scratch"));
            config.to_string()
        });
        for (name, settings) in [
            ("files", format!("files: {{roots: [{dir}data/files]}}")),
            ("other", format!("files: {{roots: [{dir}data/other]}}")),
            ("git", format!("git: {{roots: [{dir}data/git]}}")),
            ("cache", "redis: {}".into()),
            ("dump", "postgres_dump: {databases: [postgres]}".into()),
            ("app", "command: {}".into()),
            ("main", "postgres: {fast_checkpoint: true}".into()),
        ] {
            let document = format!("kind: Source\nname: {AGENT}/{name}\npolicy: none\n{settings}\n");
            postgres.cluster.apply(&document);
        }
        let _ = postgres.cluster.backup(&format!("{AGENT}/other")).ok();
        let mut world = Self {
            cache,
            postgres,
            packs: BTreeMap::new(),
        };
        world.back_up("old", 0);
        world.back_up("new", 100);
        world
    }

    /// Writes `version` to every source and backs it up. Random filler gives each snapshot its own pack.
    fn back_up(&mut self, version: &str, seed: u64) {
        let filler = |number| random_bytes(seed + number, 100_000);
        let content = |number| [version.as_bytes(), &filler(number)[..]].concat();
        fs::write(self.path("data/files/version"), content(1)).unwrap();
        fs::write(self.path("data/export"), content(2)).unwrap();
        git::commit(&self.path("data/git/app"), "filler", filler(3));
        git::commit(&self.path("data/git/app"), "version", version);
        self.cache.run(&format!("SET version {version}"));
        let mut set = ::redis::cmd("SET");
        set.arg("filler").arg(filler(4));
        set.exec(&mut self.cache.connect()).unwrap();
        let server = &self.postgres.server;
        fs::write(server.data().join("version"), content(5)).unwrap();
        server.execute(&format!(
            "DROP TABLE IF EXISTS data; CREATE TABLE data AS SELECT '{version}'::text AS version, \
             md5(random()::text) AS filler FROM generate_series(1, 5000)"
        ));
        for kind in [
            Kind::Files,
            Kind::Git,
            Kind::Postgres,
            Kind::Redis,
            Kind::Dump,
            Kind::Command,
        ] {
            let before = self.objects("packs");
            let _ = self.cluster().backup(&kind.source()).ok();
            let mut added = self.objects("packs");
            added.retain(|pack| !before.contains(pack));
            let largest = added
                .into_iter()
                .max_by_key(|pack| pack.metadata().unwrap().len());
            self.packs.insert(kind.name(), largest.unwrap());
        }
        self.postgres.archive_all();
    }

    pub fn cluster(&self) -> &Cluster {
        &self.postgres.cluster
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.postgres.path(name)
    }

    /// A plan step that restores to `dir` or, for a dump into a server, to the database `name`.
    pub fn step(
        &self,
        kind: Kind,
        name: &str,
        dir: &Path,
        (overwrites, is_reachable): (bool, bool),
    ) -> Value {
        let into = format!("{}{}", kind.name(), if is_reachable { "" } else { "-down" });
        let mut step = match kind {
            Kind::Files => {
                json!({"to": dir, "in_place": overwrites, "strip_prefix": self.path("data/files")})
            }
            Kind::Postgres => json!({"to": dir, "in_place": overwrites, "replay": "snapshot"}),
            Kind::Git | Kind::Redis | Kind::Dump | Kind::Command => {
                json!({"to": dir, "in_place": overwrites})
            }
            Kind::IntoRedis => {
                self.cache.run("SET version other");
                json!({"into": into, "keys": "*", "replace": true})
            }
            Kind::IntoPostgres => {
                json!({"into": into, "database": "postgres", "rename": name, "replace": overwrites})
            }
            Kind::IntoCommand => {
                fs::write(self.path("imported"), "other").unwrap();
                json!({"into": into})
            }
        };
        (step["source"], step["agent"]) = (json!(kind.source()), json!(AGENT));
        step
    }

    /// A plan step that restores another source, which has the directories `empty` and `full`.
    pub fn other_step(&self, dir: &Path) -> Value {
        json!({"source": format!("{AGENT}/other"), "agent": AGENT, "to": dir, "strip_prefix": self.path("data/other")})
    }

    /// Fills the target with unrelated data, or with the older snapshot.
    pub fn occupy(&self, kind: Kind, name: &str, dir: &Path, is_stale: bool) {
        match kind {
            Kind::IntoRedis | Kind::IntoCommand => {}
            Kind::IntoPostgres => self.postgres.server.execute(&format!("CREATE DATABASE {name}")),
            Kind::Files if is_stale => {
                fs::create_dir(dir).unwrap();
                fs::write(dir.join("version"), "old").unwrap();
            }
            _ if is_stale => {
                let older = self.cluster().snapshots(&kind.source()).remove(1);
                let _ = self
                    .cluster()
                    .restore(&format!("{}@{older}", kind.source()), dir)
                    .ok();
            }
            _ => {
                fs::create_dir(dir).unwrap();
                fs::write(dir.join("unrelated"), "data").unwrap();
            }
        }
    }

    /// Reads the version that was restored to the target of [`Self::step`].
    pub fn version(&self, kind: Kind, name: &str, dir: &Path) -> String {
        // These files start with `old` or `new`, followed by filler.
        let start_of = |path: PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap()[..3]).into_owned();
        match kind {
            Kind::Files => start_of(dir.join("version")),
            Kind::Postgres => {
                assert!(dir.join("global/pg_control").exists());
                start_of(dir.join("version"))
            }
            Kind::Command => start_of(dir.join("app")),
            Kind::IntoCommand => start_of(self.path("imported")),
            Kind::Git => {
                let _ = git::checked_refs(&dir.join("app/.git"));
                git::git(&dir.join("app"), "show HEAD:version").trim().into()
            }
            Kind::Redis => redis::Server::start(dir, "").query("GET version"),
            Kind::IntoRedis => self.cache.query("GET version"),
            Kind::Dump => {
                let (copy, server): (_, &Server) = (self.path(name), &self.postgres.server);
                // The server's user cannot read the restored file.
                fs::write(&copy, fs::read(dir.join("postgres-dump/postgres.dump")).unwrap()).unwrap();
                server.execute(&format!("CREATE DATABASE {name}"));
                let mut command = server.client("pg_restore");
                command.arg(format!("--dbname={name}")).arg(copy);
                let _ = Output::of(command).ok();
                self.version(Kind::IntoPostgres, name, dir)
            }
            Kind::IntoPostgres => (self.postgres.server).query_in(name, "SELECT DISTINCT version FROM data"),
        }
    }

    /// Removes a pack that only the newer snapshot needs, until the result is dropped.
    pub fn lose_pack(&self, kind: Kind) -> MissingObject<'_> {
        self.lose(self.packs[kind.name()].clone())
    }

    /// Removes the root object of the newer snapshot, until the result is dropped.
    pub fn lose_root(&self, kind: Kind) -> MissingObject<'_> {
        let newer = self.cluster().snapshots(&kind.source()).remove(0);
        let mut roots = self.objects("roots").into_iter();
        self.lose(
            roots
                .find(|root| root.to_string_lossy().contains(&newer))
                .unwrap(),
        )
    }

    fn lose(&self, path: PathBuf) -> MissingObject<'_> {
        let (cluster, content) = (self.cluster(), fs::read(&path).unwrap());
        fs::remove_file(&path).unwrap();
        assert_ne!(cluster.ctl(["verify"]).code, 0);
        MissingObject {
            cluster,
            path,
            content,
        }
    }

    /// Lists the objects in one area of the primary store: `packs` or `roots`.
    fn objects(&self, area: &str) -> Vec<PathBuf> {
        let dirs = entries(&self.cluster().store_dir().join(area));
        dirs.iter().flat_map(|dir| entries(dir)).collect()
    }
}
