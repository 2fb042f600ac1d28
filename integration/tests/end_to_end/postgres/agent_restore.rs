//! An agent brings a PostgreSQL cluster onto its host and starts it: exactly what was committed by the target is there, nothing is
//! written where the host does not allow it, and what a kill interrupts is no cluster until it is completed.

use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        entries,
    },
    wait,
};
use serde_json::Value;
use std::{
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    thread::JoinHandle,
};

/// The agent of the host that the cluster is brought to: of the same vault, and no server of its own.
const OTHER: &str = "db2";

struct World {
    archiving: Archiving,
    /// A moment between two transactions.
    time: String,
}

impl World {
    /// 1000 rows in the backup, 1000 more by the time, and 1000 after it; all in a tablespace.
    fn start() -> Self {
        let mut archiving = Archiving::start("");
        let (space, targets) = (archiving.path("space"), archiving.path("restores"));
        Server::make_dir(&space);
        Server::make_dir(&targets);
        let base = archiving.base.path().to_owned();
        archiving.cluster.kill_agent(AGENT);
        set(&archiving, AGENT, "allow", &base);
        archiving.cluster.start_agent(AGENT, None);
        archiving.cluster.wait_connected(AGENT);
        // What a restored server finds; the running one was told otherwise when it was started.
        let path = archiving.server.data().join("postgresql.conf");
        let mut settings = File::options().append(true).open(path).unwrap();
        writeln!(
            settings,
            "listen_addresses = ''\nport = 5432\nunix_socket_directories = '{}'",
            archiving.path("restored.socket").display()
        )
        .unwrap();
        let server = &archiving.server;
        server.execute(&format!("CREATE TABLESPACE space LOCATION '{}'", space.display()));
        server.execute("CREATE TABLE rows (i int PRIMARY KEY) TABLESPACE space");
        let rows = |first: i64| {
            let insert = format!("INSERT INTO rows SELECT generate_series({first}, {first} + 999)");
            server.execute(&insert);
        };
        rows(1);
        let _ = archiving.cluster.backup(SOURCE).ok();
        rows(1001);
        let now = "to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
        let time = server.query(&format!("SELECT {now}"));
        rows(2001);
        archiving.archive_all();
        let mut world = Self { archiving, time };
        world.join();
        world
    }

    fn join(&mut self) {
        let targets = self.archiving.path("restores");
        let cluster = &mut self.archiving.cluster;
        let token = cluster.dir().join("other.token");
        let to = token.to_str().unwrap();
        let _ = cluster
            .ctl(["token", "create", OTHER, "--vault", AGENT, "--out", to])
            .ok();
        cluster.rejoin_agent(OTHER, &token, &[]);
        set(&self.archiving, OTHER, "restore_targets", &targets);
        self.restart();
    }

    fn restart(&mut self) {
        self.archiving.cluster.start_agent(OTHER, None);
        self.archiving.cluster.wait_connected(OTHER);
    }

    fn to(&self) -> PathBuf {
        self.archiving.path("restores/pg")
    }

    /// Has the other agent restore to the time.
    fn begin(&self, more: &[&str]) -> JoinHandle<Output> {
        let to = self.to();
        let fixed = [
            "restore",
            SOURCE,
            "--agent",
            OTHER,
            "--at",
            &self.time,
            "-o",
            "json",
            "--to",
            to.to_str().unwrap(),
        ];
        let args: Vec<&str> = fixed.into_iter().chain(more.iter().copied()).collect();
        self.archiving.cluster.ctl_beside(&args)
    }

    fn restore(&self, more: &[&str]) -> Output {
        self.begin(more).join().unwrap()
    }

    fn limit(&self, limits: &str) {
        self.archiving.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\nlimits: {limits}\n"
        ));
    }

    /// A server that was started by an agent, or is not started yet.
    fn restored(&self) -> Server {
        Server::at(&self.to(), &self.archiving.path("restored.socket"))
    }
}

/// Names one directory in an agent's configuration.
fn set(archiving: &Archiving, agent: &str, key: &str, dir: &Path) {
    let path = &archiving.cluster.agent(agent).config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert(key.into(), vec![dir.to_str().unwrap()].into());
    fs::write(path, toml::to_string(&config).unwrap()).unwrap();
}

#[test]
fn a_cluster_is_brought_to_a_host_by_its_agent_and_started() {
    let mut world = World::start();
    let space = format!("space={}", world.archiving.path("restores/space").display());
    let nothing = Vec::<PathBuf>::new();

    // The tablespace's own place, and others outside of what the host allows.
    let outside = format!("space={}", world.archiving.path("elsewhere").display());
    for more in [&[][..], &["--tablespace", &outside]] {
        let refused = world.restore(more).expect_code(12);
        assert!(refused.stderr.contains("tablespace space"), "{}", refused.stderr);
        assert!(refused.stderr.contains("restore_targets"), "{}", refused.stderr);
    }
    let elsewhere = world.archiving.path("elsewhere");
    let args = [
        "restore",
        SOURCE,
        "--agent",
        OTHER,
        "--to",
        elsewhere.to_str().unwrap(),
    ];
    let _ = world.archiving.cluster.ctl(args).expect_code(12);
    assert!(!elsewhere.exists());
    assert_eq!(entries(&world.archiving.path("restores")), nothing);

    // Killed in the middle, which lasts as long as the limit says.
    world.limit("{bandwidth: 1MiB/s}");
    let begun = world.begin(&["--tablespace", &space]);
    wait::until("files of the cluster to be there", || {
        (!entries(&world.to().join("base")).is_empty()).then_some(())
    });
    world.archiving.cluster.kill_agent(OTHER);
    assert!(!world.to().join("global/pg_control").exists());
    let _ = world.restored().fails_to_start();
    world.restart();
    let interrupted = begun.join().unwrap().expect_code(130);
    assert!(
        interrupted.stderr.contains("--in-place"),
        "{}",
        interrupted.stderr
    );
    world.limit("{}");
    let _ = world.restore(&["--tablespace", &space]).expect_code(11);

    let done = world.restore(&["--tablespace", &space, "--in-place", "--start"]);
    let mut server = world.restored().adopt();
    let job = done.ok().json();
    let cluster = &job["postgres"];
    assert_eq!(cluster["complete"], true, "{job:#}");
    assert_eq!(cluster["server"]["state"], "ready", "{job:#}");
    assert_eq!(cluster["server"]["timeline"], 2, "{job:#}");
    let reason = cluster["server"]["reason"].as_str().unwrap();
    assert!(reason.starts_with("after LSN"), "{job:#}");
    assert_eq!(
        server.query("SELECT count(*), min(i), max(i) FROM rows"),
        "2000|1|2000"
    );
    assert_eq!(server.query("SHOW archive_mode"), "off");
    let place = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'space'";
    assert_eq!(format!("space={}", server.query(place)), space);
    server.execute("INSERT INTO rows VALUES (0)");

    // A server that runs is left alone; the job can be looked at later.
    let refused = world
        .restore(&["--tablespace", &space, "--in-place"])
        .expect_code(11);
    assert!(
        refused.stderr.contains("a server is running there"),
        "{}",
        refused.stderr
    );
    let id = job["id"].as_str().unwrap();
    assert_eq!(world.archiving.cluster.job(id)["postgres"], *cluster);
    let watched: Value = world
        .archiving
        .cluster
        .ctl(["job", "watch", id, "-o", "json"])
        .ok()
        .json();
    assert_eq!(watched["postgres"], *cluster);
    server.stop();
    world.archiving.server.stop();
}
