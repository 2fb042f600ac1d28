//! Tests drills, which rehearse a recovery plan in scratch space: their reports, their cleanup, and that they leave
//! production unchanged.
//!
//! `plan drill` exits with 1 if the drill fails. Exit code 4 means findings: a missed target, a failed plan check or an
//! invalid report.

mod application;

use crate::monitoring::metrics::get;
use holdfast_integration::{
    harness::{
        Archiving, Cluster, Options, Output, Receiver, Server,
        archiving::{AGENT, SOURCE},
        entries,
        exit_code::{FAILURE, FINDINGS},
        free_port, restored_root,
    },
    tree, wait,
};
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

const HOUR: u64 = 3600;
const CLOCK_STEP_PAUSE: Duration = Duration::from_millis(100);

fn drill(cluster: &Cluster, plan: &str) -> Output {
    cluster.ctl(["plan", "drill", plan, "-o", "json"])
}

fn reports(cluster: &Cluster) -> Vec<Value> {
    cluster.ctl(["plan", "reports", "-o", "json"]).ok().rows()
}

/// Waits until there are `count` drill reports, and returns the newest.
fn newest_report(cluster: &Cluster, count: usize) -> Value {
    wait::until("the drill's report", || {
        (reports(cluster).len() == count).then_some(())
    });
    cluster
        .ctl(["plan", "report", "shop", "--format", "json"])
        .ok()
        .json()
}

/// Formats the steps of a report as `NAME=STATE`, separated by spaces.
fn states(report: &Value) -> String {
    let steps = report["steps"].as_array().unwrap().iter();
    let states: Vec<String> = steps
        .map(|step| format!("{}={}", step["name"], step["state"]))
        .collect();
    states.join(" ").replace('"', "")
}

fn status(cluster: &Cluster) -> String {
    cluster.ctl(["status"]).ok().text()
}

fn processes_in(dir: &Path) -> Vec<PathBuf> {
    let mut all = entries(Path::new("/proc"));
    all.retain(|process| fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(dir)));
    all
}

fn assert_clean(scratch: &Path) {
    assert_eq!(
        (entries(scratch), processes_in(scratch)),
        (Vec::new(), Vec::new())
    );
}

/// Lists the objects in one area of a store: `packs` or `roots`.
fn objects(store: &Path, area: &str) -> Vec<PathBuf> {
    entries(&store.join(area))
        .iter()
        .flat_map(|dir| entries(dir))
        .collect()
}

/// Inverts some bytes throughout each file. A second call repairs them.
fn damage(files: &[PathBuf]) {
    assert!(!files.is_empty());
    for file in files {
        let mut bytes = fs::read(file).unwrap();
        bytes.iter_mut().step_by(61).for_each(|byte| *byte = !*byte);
        fs::write(file, bytes).unwrap();
    }
}

fn wait_for_offsite_store(cluster: &Cluster) {
    wait::until("the offsite store to catch up", || {
        let rows = cluster
            .ctl(["get", "stores", "offsite", "-o", "json"])
            .ok()
            .rows();
        (rows[0]["state"] == "ok").then_some(())
    });
}

/// PostgreSQL and files on one host, with a secondary store.
struct Shop {
    postgres: Archiving,
    scratch: PathBuf,
    uploads: PathBuf,
    offsite: PathBuf,
}

impl Shop {
    fn start() -> Self {
        let mut postgres = Archiving::start("autovacuum = off");
        let [scratch, uploads, offsite] = ["scratch", "uploads", "offsite"].map(|name| postgres.path(name));
        for dir in [&uploads, &offsite] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(uploads.join("invoice"), "paid").unwrap();
        let (base, connection) = (postgres.base.path().to_owned(), postgres.server.connection());
        let invoice = restored_root(Path::new("files/files/root"), &uploads).join("invoice");
        let sections = format!(
            "[action.stop]\nrun = 'touch {}/stopped'\n\
             [check.live]\npostgres = '{connection}'\n\
             [action.serve]\nrun = 'grep paid {} && (sleep 1000 &)'\ndrill = true\n\
             [check.orders]\npostgres = 'host={{drill_dir}}/db/s user=postgres dbname=postgres'\n\
             query = 'SELECT count(*) FROM orders'\nequals = '3'\ndrill = true\n\
             [check.audit]\npostgres = 'host={{drill_dir}}/db/s user=postgres dbname=postgres'\n\
             query = 'SELECT audit()'\ndrill = true\n",
            uploads.display(),
            invoice.display()
        );
        postgres.reconfigure(|text| {
            let mut config: toml::Table = (text + &sections).parse().unwrap();
            config.insert("scratch".into(), scratch.to_str().unwrap().into());
            config.insert("allow".into(), vec![base.to_str().unwrap()].into());
            config.insert(
                "restore_targets".into(),
                vec![base.join("real").to_str().unwrap(), uploads.to_str().unwrap()].into(),
            );
            toml::to_string(&config).unwrap()
        });
        let cluster = &postgres.cluster;
        cluster.apply(&format!(
            "kind: Store\nname: offsite\nsite: remote\nlocation: {}\n",
            offsite.display()
        ));
        cluster.apply(&format!(
            "kind: Policy\nname: copied\nsites: [remote]\n---\n\
             kind: Source\nname: {AGENT}/uploads\npolicy: copied\nfiles: {{roots: [{}]}}\n",
            uploads.display()
        ));
        postgres.server.execute("CREATE TABLE orders AS SELECT 1 AS id");
        let _ = cluster.backup(SOURCE).ok();
        let _ = cluster.backup("db1/uploads").ok();
        Self {
            postgres,
            scratch,
            uploads,
            offsite,
        }
    }

    fn apply_plan(&self, name: &str, settings: &str) {
        let real = self.postgres.path("real");
        let (data, uploads) = (real.display(), self.uploads.display());
        self.postgres.cluster.apply(&format!(
            "kind: RecoveryPlan
name: {name}
rto: 1h
rpo: 1h
drill: {settings}
steps:
  - {{name: stop, command: {{agent: db1, name: stop}}}}
  - parallel:
      - {{name: db, restore: {{source: db1/main, agent: db1, to: {data}, in_place: true, start: true}}}}
      - {{name: files, restore: {{source: db1/uploads, agent: db1, to: {uploads}, in_place: true}}}}
  - {{name: ask, approval: {{message: '<script>Switch?'}}}}
  - {{name: start, command: {{agent: db1, name: stop}}, drill: {{command: {{agent: db1, name: serve}}}}}}
  - {{name: orders, check: {{agent: db1, name: live}}, drill: {{check: {{agent: db1, name: orders}}}}}}
"
        ));
    }

    fn assert_fails(&self, plan: &str, step: &str, reason: &str) {
        let report = drill(&self.postgres.cluster, plan).expect_code(FAILURE).json();
        assert_eq!(report["verdict"], "failed", "{report:#}");
        assert!(states(&report).contains(&format!("{step}=failed")), "{report:#}");
        assert!(report["steps"].to_string().contains(reason), "{report:#}");
        assert!(report["rto"]["measured_ms"].is_null() && report["rpo"]["measured_ms"].is_null());
        assert_clean(&self.scratch);
    }
}

#[test]
fn a_drill_proves_the_backups_and_leaves_production_unchanged() {
    let shop = Shop::start();
    let (postgres, cluster) = (&shop.postgres, &shop.postgres.cluster);
    wait_for_offsite_store(cluster);
    let before_wal = objects(&shop.offsite, "packs");
    postgres.server.execute("INSERT INTO orders VALUES (2), (3)");
    postgres.archive_all();
    // WAL counts as copied only after a later replication round, which another backup starts.
    let _ = cluster.backup("db1/uploads").ok();
    wait_for_offsite_store(cluster);
    shop.apply_plan("shop", "{store: offsite}");
    shop.apply_plan("local", "{}");
    fs::write(shop.uploads.join("invoice"), "newer than the backup").unwrap();
    let (uploads, archive) = (tree::read(&shop.uploads), postgres.archived_names());
    let started = postgres.server.query("SELECT pg_postmaster_start_time()");

    // The `orders` check expects three rows, two of which exist only in the WAL.
    let report = drill(cluster, "shop").ok().json();
    assert_eq!(
        (&report["verdict"], &report["store"]),
        (&"passed".into(), &"offsite".into())
    );
    assert_eq!(
        states(&report),
        "stop=skipped db=succeeded files=succeeded ask=skipped start=succeeded orders=succeeded cleanup=succeeded"
    );
    for measure in ["rto", "rpo"] {
        assert!(report[measure]["measured_ms"].as_u64().unwrap() > 0, "{report:#}");
        assert_eq!(report[measure]["target_ms"], HOUR * 1000);
    }
    assert_clean(&shop.scratch);
    altered_reports_fail_verification(cluster);

    // Damage only the offsite store: first its WAL packs, then its root objects.
    let mut wal = objects(&shop.offsite, "packs");
    wal.retain(|pack| !before_wal.contains(pack));
    damage(&wal);
    shop.assert_fails("shop", "db", "damaged");
    assert!(status(cluster).contains("plan shop: the last drill failed"));
    damage(&wal);
    damage(&objects(&shop.offsite, "roots"));
    shop.assert_fails("shop", "files", "hash differs");
    // The plan `local` reads the primary store, which is still intact.
    let _ = drill(cluster, "local").ok();

    damage(&objects(&shop.offsite, "packs"));
    damage(&objects(&cluster.store_dir(), "packs"));
    shop.assert_fails("local", "files", "damaged");

    tree::assert_same("the uploads", &uploads, &tree::read(&shop.uploads));
    assert_eq!(postgres.archived_names(), archive);
    assert_eq!(
        postgres.server.query("SELECT pg_postmaster_start_time()"),
        started
    );
    assert_eq!(postgres.server.number("SELECT count(*) FROM orders"), 3);
}

#[test]
fn a_drill_cannot_reach_production_and_reports_what_a_real_start_lacks() {
    let shop = Shop::start();
    let (postgres, cluster) = (&shop.postgres, &shop.postgres.cluster);
    let (server, certificate, tablespace) =
        (&postgres.server, postgres.path("absent.crt"), postgres.path("ts"));
    Server::make_dir(&tablespace);
    // The running server does not reload these settings, so they affect only a restored one.
    for statement in [
        format!(
            "CREATE EXTENSION dblink; CREATE FUNCTION audit() RETURNS text LANGUAGE plpgsql AS $$ BEGIN \
             RETURN dblink_exec('{}', 'INSERT INTO orders VALUES (9)'); \
             EXCEPTION WHEN OTHERS THEN RETURN 'refused'; END $$",
            server.connection()
        ),
        format!("CREATE TABLESPACE ts LOCATION '{}'", tablespace.display()),
        format!("ALTER SYSTEM SET ssl_cert_file = '{}'", certificate.display()),
        "ALTER SYSTEM SET ssl = on".into(),
        "ALTER SYSTEM SET shared_preload_libraries = plpgsql, absent_library".into(),
    ] {
        server.execute(&statement);
    }
    assert_eq!(server.query("SELECT audit()"), "INSERT 0 1");
    let _ = cluster.backup(SOURCE).ok();
    postgres.archive_all();
    let real = postgres.path("real");
    let apply = |options: &str| {
        cluster.apply(&format!(
            "kind: RecoveryPlan\nname: shop\nsteps:\n\
             - {{name: db, restore: {{source: db1/main, agent: db1, to: {}/data, start: true{options}}}}}\n\
             - {{name: audit, check: {{agent: db1, name: live}}, drill: {{check: {{agent: db1, name: audit}}}}}}\n",
            real.display()
        ));
    };
    let check = || {
        cluster
            .ctl(["plan", "check", "shop"])
            .expect_code(FINDINGS)
            .text()
    };
    let missing = [
        "absent.crt (ssl_cert_file)",
        "server.key (ssl_key_file)",
        "absent_library",
    ];
    apply("");
    let text = check();
    assert!(text.contains("tablespace ts"), "{text}");
    apply(&format!(", tablespaces: ['ts={}/ts']", real.display()));
    let text = check();
    assert!(
        missing.iter().all(|name| text.contains(name)) && !text.contains("plpgsql"),
        "{text}"
    );

    let report = drill(cluster, "shop").expect_code(FAILURE).json();
    assert_eq!(server.number("SELECT count(*) FROM orders"), 2);
    let findings = report["findings"].to_string();
    assert_eq!(states(&report), "db=succeeded audit=succeeded cleanup=succeeded");
    for text in missing
        .into_iter()
        .chain(["replaced the backed-up settings", "tablespaces"])
    {
        assert!(findings.contains(text), "{report:#}");
    }
    assert_clean(&shop.scratch);
}

fn altered_reports_fail_verification(cluster: &Cluster) {
    let other = Cluster::init(Options::default());
    let root_of = |cluster: &Cluster| {
        cluster
            .config_dir()
            .join("root-certificate.pem")
            .display()
            .to_string()
    };
    for name in ["report.json", "report.html"] {
        let _ = cluster.ctl(["plan", "report", "shop", "--out", name]).ok();
        let path = cluster.dir().join(name);
        let (file, text) = (path.to_str().unwrap(), fs::read_to_string(&path).unwrap());
        assert_eq!(
            text.contains("&lt;script&gt;Switch?"),
            name == "report.html",
            "{text}"
        );
        let _ = cluster.ctl(["plan", "verify-report", file]).ok();
        // Verification needs only the signing cluster's root certificate, and no running controller.
        let _ = other
            .ctl(["plan", "verify-report", file, "--ca", &root_of(cluster)])
            .ok();
        let _ = other.ctl(["plan", "verify-report", file]).expect_code(FINDINGS);
        for altered in [
            text.replacen("skipped", "succeeded", 1),
            format!("{text}<p>"),
            text[..text.len() / 2].into(),
        ] {
            fs::write(&path, altered).unwrap();
            let _ = cluster.ctl(["plan", "verify-report", file]).expect_code(FINDINGS);
        }
    }
}

/// Adds an agent with one backup of a file, and commands for its drills. Returns its scratch directory.
fn add_files_agent(cluster: &mut Cluster) -> PathBuf {
    let sections = "[action.live]\nrun = 'true'\n\
                    [action.hang]\nrun = 'touch started && sleep 1000'\ndrill = true";
    cluster.add_agent_with("web1", Some("data"), sections);
    fs::write(cluster.dir().join("data/file"), "content").unwrap();
    cluster.apply_source("web1/data", &cluster.dir().join("data"));
    let _ = cluster.backup("web1/data").ok();
    cluster.dir().join("scratch")
}

/// Applies the plan `shop`, which restores files and runs a command. In a drill, the action `command` replaces that
/// command.
fn apply_files_plan(cluster: &Cluster, settings: &str, command: Option<&str>) {
    let replacement = command.map_or_else(String::new, |name| {
        format!(", drill: {{command: {{agent: web1, name: {name}}}}}")
    });
    let to = cluster.dir().join("agent-restores/data");
    cluster.apply(&format!(
        "kind: RecoveryPlan\nname: shop\n{settings}\nsteps:\n\
         - {{name: files, restore: {{source: web1/data, agent: web1, to: {to:?}}}}}\n\
         - {{name: start, command: {{agent: web1, name: live}}{replacement}}}\n"
    ));
}

fn wait_for_hanging_command(scratch: &Path) {
    wait::until("the drill's command", || {
        scratch.join("drill-shop/started").exists().then_some(())
    });
}

fn start_hanging_drill(cluster: &Cluster, scratch: &Path) {
    let _ = cluster.ctl(["plan", "drill", "shop", "--detach"]).ok();
    wait_for_hanging_command(scratch);
}

#[test]
fn a_drill_cleans_up_after_a_refusal_a_stop_and_restarts() {
    let mut cluster = Cluster::start();
    let scratch = add_files_agent(&mut cluster);
    apply_files_plan(&cluster, "", Some("live"));
    let report = drill(&cluster, "shop").expect_code(FAILURE).json();
    assert!(
        report["findings"][0]
            .as_str()
            .unwrap()
            .contains("cannot run in a drill"),
        "{report:#}"
    );
    assert_clean(&scratch);

    apply_files_plan(&cluster, "", Some("hang"));
    start_hanging_drill(&cluster, &scratch);
    assert!(drill(&cluster, "shop").stderr.contains("has not finished"));
    cluster.kill_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    let _ = cluster.ctl(["plan", "stop", "shop", "--now"]).ok();
    assert_eq!(newest_report(&cluster, 2)["verdict"], "stopped");
    assert_clean(&scratch);
    assert!(
        status(&cluster).contains("the last drill failed"),
        "a stop does not clear a failure"
    );

    start_hanging_drill(&cluster, &scratch);
    cluster.kill_agent("web1");
    cluster.start_agent("web1", None);
    let report = newest_report(&cluster, 3);
    assert_eq!(report["verdict"], "failed");
    assert_eq!(
        states(&report),
        "files=succeeded start=interrupted cleanup=succeeded"
    );
    assert_clean(&scratch);

    // The reports survive a takeover, also a repeated one. `doctor` waits until they are in the store.
    let (before, _) = (reports(&cluster), cluster.ctl(["doctor"]));
    let old_kit = crate::stores::takeover::reinit_cluster(&mut cluster);
    for _ in 0..2 {
        let _ = crate::stores::takeover::with_kit(&cluster, &old_kit, &["takeover"]).ok();
        assert_eq!(reports(&cluster), before);
    }
    assert_eq!(newest_report(&cluster, 3)["run"], report["run"]);
}

#[test]
fn scheduled_drills_alert_when_they_miss_a_target_or_are_overdue() {
    let (receiver, port) = (Receiver::start(), free_port());
    let mut cluster = Cluster::init(Options::with_test_clock());
    let config = fs::read_to_string(cluster.controller_config()).unwrap();
    let config = config.replace(
        "[telemetry]\n",
        &format!("[telemetry]\nmetrics_listen = '127.0.0.1:{port}'\n"),
    );
    let channel = format!(
        "\n[notify.ops]\nwebhook = {{ style = 'generic', url = '{}' }}\n",
        receiver.url("/ops")
    );
    fs::write(cluster.controller_config(), config + &channel).unwrap();
    cluster.start_controller(None);
    cluster.wait_ready();
    let scratch = add_files_agent(&mut cluster);
    let wait_for_metric = |name: &str, value: u8| {
        let line = format!("\nholdfast_drill_{name}{{plan=\"shop\"}} {value}\n");
        wait::until(&line, || {
            get(port, "/metrics").filter(|body| body.contains(&line))
        });
    };
    let is_notified = |text: &str| {
        receiver
            .reported_problems("/ops", "new")
            .iter()
            .any(|problem| problem.1.contains(text))
    };
    let settings = "rpo: 30h\ndrill: {schedule: '@every 24h', grace: 2h}";
    apply_files_plan(&cluster, settings, None);
    wait_for_metric("overdue", 0);
    assert!(reports(&cluster).is_empty());

    cluster.set_clock_ahead(25 * HOUR);
    let first = newest_report(&cluster, 1);
    assert_eq!(first["verdict"], "passed", "{first:#}");
    assert!(first["rpo"]["measured_ms"].as_u64().unwrap() >= 25 * HOUR * 1000);
    wait_for_metric("passed", 1);
    assert!(!status(&cluster).contains("drill"));

    cluster.set_clock_ahead(50 * HOUR);
    let second = newest_report(&cluster, 2);
    assert_eq!(second["verdict"], "missed-target", "{second:#}");
    assert_eq!(second["trend"][0]["run"], first["run"]);
    wait_for_metric("passed", 0);
    assert!(status(&cluster).contains("plan shop: the last drill missed a target"));
    let _ = drill(&cluster, "shop").expect_code(FINDINGS);

    // The next drill hangs and becomes overdue. An alert is sent once a problem has lasted for ten minutes.
    apply_files_plan(&cluster, settings, Some("hang"));
    let mut clock_offset = 77 * HOUR;
    cluster.set_clock_ahead(clock_offset);
    wait_for_metric("overdue", 1);
    assert!(status(&cluster).contains("plan shop: the drill is overdue"));
    wait_for_hanging_command(&scratch);
    let _ = cluster.ctl(["plan", "stop", "shop", "--now"]).ok();
    assert_eq!(newest_report(&cluster, 4)["verdict"], "stopped");
    wait::until("the notifications", || {
        clock_offset += 60;
        cluster.set_clock_ahead(clock_offset);
        wait::pause_for(CLOCK_STEP_PAUSE);
        (is_notified("the drill is overdue") && is_notified("missed a target")).then_some(())
    });

    cluster.wait_connected("web1");
    apply_files_plan(&cluster, settings, None);
    let _ = cluster.backup("web1/data").ok();
    let _ = drill(&cluster, "shop").ok();
    assert!(!status(&cluster).contains("drill"));
    assert_clean(&scratch);

    // An agent that stays offline does not delay the report, and cleans up when it returns.
    apply_files_plan(&cluster, settings, Some("hang"));
    start_hanging_drill(&cluster, &scratch);
    cluster.kill_agent("web1");
    wait::until("the report", || {
        clock_offset += 60;
        cluster.set_clock_ahead(clock_offset);
        wait::pause_for(CLOCK_STEP_PAUSE);
        (reports(&cluster).len() == 6).then_some(())
    });
    let report = newest_report(&cluster, 6);
    assert_eq!(report["verdict"], "failed");
    assert!(
        report["findings"]
            .to_string()
            .contains("scratch data may remain on agent web1"),
        "{report:#}"
    );
    assert!(drill(&cluster, "shop").stderr.contains("has not cleaned up"));
    cluster.start_agent("web1", None);
    wait::until("the cleanup", || entries(&scratch).is_empty().then_some(()));
    assert_clean(&scratch);
}
