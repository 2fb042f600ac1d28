//! Tests that an agent restores a PostgreSQL cluster on its host and starts it.
//!
//! The PostgreSQL cluster contains exactly the commits up to the target time. Nothing is written outside the allowed
//! directories, and a restore interrupted by a kill cannot be started until it is completed.
//!
//! Expected exit codes: 11 is a conflict, 12 is access denied, and 130 is interrupted.

use super::NO_FSYNC;
use holdfast_integration::{
    harness::{
        Archiving, Output, Server,
        archiving::{AGENT, SOURCE},
        entries,
        exit_code::{CONFLICT, DENIED, INTERRUPTED},
    },
    wait,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    thread::JoinHandle,
};

/// The agent on the restore host. It shares the source's vault and has no server of its own.
const RESTORE_AGENT: &str = "db2";

struct Fixture {
    archiving: Archiving,
    /// The recovery target: a time between two transactions.
    target_time: String,
}

impl Fixture {
    /// Inserts 1000 rows before the backup, 1000 more before the target time and 1000 after it, all in a tablespace.
    fn start() -> Self {
        let mut archiving = Archiving::start(NO_FSYNC);
        let (tablespace, targets) = (archiving.path("space"), archiving.path("restores"));
        Server::make_dir(&tablespace);
        Server::make_dir(&targets);
        let base = archiving.base.path().to_owned();
        archiving.cluster.kill_agent(AGENT);
        set_directory_list(&archiving, AGENT, "allow", &base);
        archiving.cluster.start_agent(AGENT, None);
        archiving.cluster.wait_connected(AGENT);
        let server = &archiving.server;
        server.execute(&format!(
            "CREATE TABLESPACE space LOCATION '{}'",
            tablespace.display()
        ));
        server.execute("CREATE TABLE rows (i int PRIMARY KEY) TABLESPACE space");
        let insert_rows = |first: i64| {
            let insert = format!("INSERT INTO rows SELECT generate_series({first}, {first} + 999)");
            server.execute(&insert);
        };
        insert_rows(1);
        let _ = archiving.cluster.backup(SOURCE).ok();
        insert_rows(1001);
        let now = "to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')";
        let time = server.query(&format!("SELECT {now}"));
        insert_rows(2001);
        archiving.archive_all();
        let mut fixture = Self {
            archiving,
            target_time: time,
        };
        fixture.join_restore_agent();
        fixture
    }

    fn join_restore_agent(&mut self) {
        let targets = self.archiving.path("restores");
        let cluster = &mut self.archiving.cluster;
        let token = cluster.dir().join("other.token");
        let to = token.to_str().unwrap();
        let _ = cluster
            .ctl(["token", "create", RESTORE_AGENT, "--vault", AGENT, "--out", to])
            .ok();
        cluster.rejoin_agent(RESTORE_AGENT, &token, &[]);
        set_directory_list(&self.archiving, RESTORE_AGENT, "restore_targets", &targets);
        self.start_restore_agent();
    }

    fn start_restore_agent(&mut self) {
        self.archiving.cluster.start_agent(RESTORE_AGENT, None);
        self.archiving.cluster.wait_connected(RESTORE_AGENT);
    }

    fn target_dir(&self) -> PathBuf {
        self.archiving.path("restores/pg")
    }

    /// Starts a restore to the target time on the restore agent, in the background.
    fn start_restore(&self, extra_args: &[&str]) -> JoinHandle<Output> {
        let to = self.target_dir();
        let fixed = [
            "restore",
            SOURCE,
            "--agent",
            RESTORE_AGENT,
            "--at",
            &self.target_time,
            "-o",
            "json",
            "--to",
            to.to_str().unwrap(),
        ];
        let args: Vec<&str> = fixed.into_iter().chain(extra_args.iter().copied()).collect();
        self.archiving.cluster.ctl_in_background(&args)
    }

    fn restore(&self, extra_args: &[&str]) -> Output {
        self.start_restore(extra_args).join().unwrap()
    }

    fn set_limits(&self, limits: &str) {
        self.archiving.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres: {{fast_checkpoint: true}}\nlimits: {limits}\n"
        ));
    }

    /// A handle for the restored server, whether or not the agent has started it.
    fn restored(&self) -> Server {
        Server::at(&self.target_dir(), &self.target_dir())
    }
}

/// Sets `key` in an agent's configuration to a list that contains only `dir`.
fn set_directory_list(archiving: &Archiving, agent: &str, key: &str, dir: &Path) {
    let path = &archiving.cluster.agent(agent).config;
    let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
    config.insert(key.into(), vec![dir.to_str().unwrap()].into());
    fs::write(path, toml::to_string(&config).unwrap()).unwrap();
}

#[test]
fn agent_restores_and_starts_a_cluster_on_its_host() {
    let mut fixture = Fixture::start();
    let tablespace = format!("space={}", fixture.archiving.path("restores/space").display());
    let no_entries = Vec::<PathBuf>::new();

    // The tablespace's original location and other paths outside `restore_targets` are refused.
    let outside = format!("space={}", fixture.archiving.path("elsewhere").display());
    for extra_args in [&[][..], &["--tablespace", &outside]] {
        let refused = fixture.restore(extra_args).expect_code(DENIED);
        assert!(refused.stderr.contains("tablespace space"), "{}", refused.stderr);
        assert!(refused.stderr.contains("restore_targets"), "{}", refused.stderr);
    }
    let elsewhere = fixture.archiving.path("elsewhere");
    let args = [
        "restore",
        SOURCE,
        "--agent",
        RESTORE_AGENT,
        "--to",
        elsewhere.to_str().unwrap(),
    ];
    let _ = fixture.archiving.cluster.ctl(args).expect_code(DENIED);
    assert!(!elsewhere.exists());
    assert_eq!(entries(&fixture.archiving.path("restores")), no_entries);

    // Kill the agent during the restore, which the bandwidth limit slows down.
    fixture.set_limits("{bandwidth: 1MiB/s}");
    let running = fixture.start_restore(&["--tablespace", &tablespace]);
    wait::until("the first restored files", || {
        (!entries(&fixture.target_dir().join("base")).is_empty()).then_some(())
    });
    fixture.archiving.cluster.kill_agent(RESTORE_AGENT);
    assert!(!fixture.target_dir().join("global/pg_control").exists());
    let _ = fixture.restored().fails_to_start();
    fixture.start_restore_agent();
    let interrupted = running.join().unwrap().expect_code(INTERRUPTED);
    assert!(
        interrupted.stderr.contains("--in-place"),
        "{}",
        interrupted.stderr
    );
    fixture.set_limits("{}");
    let _ = fixture
        .restore(&["--tablespace", &tablespace])
        .expect_code(CONFLICT);

    let output = fixture.restore(&["--tablespace", &tablespace, "--in-place", "--yes", "--start"]);
    let mut server = fixture.restored().adopt();
    let job = output.ok().json();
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
    let location_query = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'space'";
    assert_eq!(format!("space={}", server.query(location_query)), tablespace);
    server.execute("INSERT INTO rows VALUES (0)");

    // A restore over a running server is refused. The finished job can still be inspected.
    let refused = fixture
        .restore(&["--tablespace", &tablespace, "--in-place", "--yes"])
        .expect_code(CONFLICT);
    assert!(
        refused.stderr.contains("a server is using that directory"),
        "{}",
        refused.stderr
    );
    let id = job["id"].as_str().unwrap();
    assert_eq!(fixture.archiving.cluster.job(id)["postgres"], *cluster);
    let watched: Value = fixture
        .archiving
        .cluster
        .ctl(["job", "watch", id, "-o", "json"])
        .ok()
        .json();
    assert_eq!(watched["postgres"], *cluster);
    server.stop();
    fixture.archiving.server.stop();
}
