//! Protection follows an application from host to host: `plan run --agent` and `protect recovered`.

use crate::sources::volumes::mock::Mock;
use holdfast_integration::{
    harness::{
        Cluster, Output, Process, Server,
        exit_code::{CONFLICT, FINDINGS, INVALID, NOT_FOUND, PARTIAL},
        redis::{self, Client, RestoredServer},
        stdout_of,
    },
    seed, wait,
};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// Hosts in the vault of `h0`. They share one file system, and may restore below `base`.
struct Hosts {
    agents: BTreeMap<String, Process>,
    cluster: Cluster,
    base: tempfile::TempDir,
}

impl Hosts {
    fn new() -> Self {
        let (cluster, base) = (Cluster::start(), Server::base());
        fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o711)).unwrap();
        Self {
            agents: BTreeMap::new(),
            cluster,
            base,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.base.path().join(name)
    }

    fn ctl(&self, line: &str) -> Output {
        let output = self.cluster.ctl(line.split_whitespace());
        println!("$ holdfastctl {line}\n{}{}", output.text(), output.stderr);
        output
    }

    fn agent(&self, host: &str, line: &str) -> Command {
        let mut command = self.cluster.command(&self.cluster.binaries().agent());
        command
            .args(line.split_whitespace())
            .args(["--config", &format!("{host}.toml")]);
        command
    }

    fn join(&mut self, host: &str, sections: &str) {
        let vault = if host == "h0" { "" } else { "--vault h0" };
        let _ = self
            .ctl(&format!(
                "token create {host} --allow-protect --out {host}.token {vault}"
            ))
            .ok();
        let (dir, base) = (self.cluster.dir(), self.base.path());
        let config = format!(
            "state_dir = {:?}\ndiscovery = false\nrestore_targets = [{base:?}]\nscratch = {:?}\n{sections}",
            dir.join(host),
            self.path(&format!("scratch-{host}"))
        );
        fs::create_dir(self.path(&format!("scratch-{host}"))).unwrap();
        fs::write(dir.join(format!("{host}.toml")), config).unwrap();
        let _ = Output::of(self.agent(host, &format!("join --token-file {host}.token"))).ok();
        self.start(host);
    }

    fn start(&mut self, host: &str) {
        let process = Process::start(host, self.agent(host, "run"), None);
        self.agents.insert(host.into(), process);
        wait::until("the agent", || self.cluster.is_connected(host).then_some(()));
    }

    fn lose(&mut self, host: &str) {
        self.agents.remove(host).unwrap().kill();
        wait::until("the loss", || (!self.cluster.is_connected(host)).then_some(()));
    }

    fn protect(&self, host: &str, line: &str) -> Output {
        let output = Output::of(self.agent(host, &format!("protect {line} --yes")));
        println!("{host}$ protect {line}\n{}{}", output.text(), output.stderr);
        output
    }

    fn plan(&self, restore: &str) {
        self.cluster.apply(&format!(
            "kind: RecoveryPlan\nname: app\nsteps:\n- {{name: data, restore: {restore}}}\n"
        ));
    }

    fn state(&self, source: &str) -> String {
        let status = self.cluster.ctl(["status", "-o", "json"]).json();
        let mut all = status["protection"].as_array().unwrap().iter();
        all.find(|row| row["source"] == source).unwrap()["state"]
            .as_str()
            .unwrap()
            .into()
    }
}

#[track_caller]
fn assert_says(output: Output, code: i32, parts: &[&str]) {
    let output = output.expect_code(code);
    let text = output.text() + &output.stderr;
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}

fn sqlite(file: &Path, sql: &str) -> String {
    stdout_of(Command::new("sqlite3").arg(file).arg(sql))
        .trim()
        .into()
}

fn now() -> String {
    format!("{:.3}", jiff::Timestamp::try_from(holdfast_core::now()).unwrap())
}

#[test]
fn an_application_survives_one_disaster_after_another() {
    let mut hosts = Hosts::new();
    hosts.join("h0", "");
    let (mut files, site) = (hosts.path("first/files"), hosts.path("site"));
    fs::create_dir_all(&files).unwrap();
    sqlite(
        &files.join("app.db"),
        "PRAGMA journal_mode = WAL; CREATE TABLE t (i)",
    );
    let mut postgres = start_postgres(&hosts);
    let socket = postgres.socket_dir().to_owned();
    let first_redis = redis::Server::start(&hosts.path("first/redis"), "");
    let mut cache = RestoredServer(Client {
        url: first_redis.url.clone(),
    });
    protect_application(&hosts, &postgres, &first_redis, &files, &site);

    let (mut group, mut before_the_first_loss) = ("shop".to_owned(), None);
    for generation in 1..=seed::count(2, 3) {
        let (old, new) = (format!("h{}", generation - 1), format!("h{generation}"));
        back_up_new_data(&hosts, &group, &files, &new);
        before_the_first_loss.get_or_insert_with(now);
        write_after_the_backup(&hosts, &postgres, &cache, &old);

        hosts.lose(&old);
        postgres.stop_with("immediate");
        drop((cache, postgres));
        // Redis removes its socket last.
        wait::until("Redis to exit", || {
            (!site.join("redis/redis.sock").exists()).then_some(())
        });
        let _ = fs::remove_dir_all(&site);
        Server::make_dir(&site);
        hosts.join(&new, "");
        postgres = Server::at(&site.join("pg"), &socket).adopt();
        (cache, files) = (RestoredServer::at(&site.join("redis")), site.join("files"));

        plan_recovers_every_write(&hosts, &postgres, &cache, &files, &old, &new, generation);
        new_host_succeeds_the_old_one(&hosts, &postgres, &old, &new);
        group = format!("shop-{new}");
    }

    let last = hosts.agents.keys().next().unwrap().clone();
    only_the_last_host_is_reported(&hosts, &last);
    old_names_lead_to_the_successors(&hosts, &group, &files, &last);
    // The targets are occupied, so only the selection matters.
    let earlier = format!(
        "plan run app --dry-run --agent {last} --at {}",
        before_the_first_loss.unwrap()
    );
    let earlier = hosts.ctl(&earlier).text();
    assert!(earlier.contains("Snapshot: h0/uploads@"), "{earlier}");
}

fn start_postgres(hosts: &Hosts) -> Server {
    let mut postgres = Server::init_small(hosts.base.path(), "pg");
    let socket = postgres.socket_dir().to_owned();
    postgres.configure(&format!(
        "listen_addresses = ''\nunix_socket_directories = '{}'",
        socket.display()
    ));
    postgres.start();
    postgres.execute("CREATE TABLE t (i int)");
    postgres
}

fn protect_application(
    hosts: &Hosts,
    postgres: &Server,
    first_redis: &redis::Server,
    files: &Path,
    site: &Path,
) {
    hosts
        .cluster
        .apply("kind: Policy\nname: gold\nschedule: '@daily'\n");
    for line in [
        format!("postgres --data-dir {}", postgres.data().display()),
        format!("redis --port {}", first_redis.port),
        format!(
            "files {} --exclude *.tmp --on-change --name uploads",
            files.display()
        ),
    ] {
        let _ = hosts.protect("h0", &format!("{line} --policy gold")).ok();
    }
    hosts
        .cluster
        .apply("kind: Group\nname: shop\npolicy: gold\nmembers: [h0/postgres, h0/redis, h0/uploads]\n");
    hosts.plan(&format!(
        "{{group: shop, agent: h1, members: [\
         {{source: h0/postgres, to: {:?}, start: true, replay: latest}}, \
         {{source: h0/redis, to: {:?}, start: true, replay: latest}}, \
         {{source: h0/uploads, to: {:?}, strip_prefix: {files:?}}}]}}",
        site.join("pg"),
        site.join("redis"),
        site.join("files")
    ));
}

fn back_up_new_data(hosts: &Hosts, group: &str, files: &Path, new: &str) {
    fs::write(files.join(new), "upload").unwrap();
    fs::write(files.join("unwanted.tmp"), "").unwrap();
    sqlite(&files.join("app.db"), "INSERT INTO t VALUES (1)");
    wait::until("a run of the group", || {
        (hosts.ctl(&format!("backup run --group {group} --wait")).code == 0).then_some(())
    });
}

/// Only the streams have these writes.
fn write_after_the_backup(hosts: &Hosts, postgres: &Server, cache: &RestoredServer, old: &str) {
    postgres.execute("INSERT INTO t VALUES (1)");
    cache.0.run("INCR orders");
    let end = postgres.query("SELECT pg_current_wal_flush_lsn()");
    let confirmed = format!("SELECT count(*) FROM pg_stat_replication WHERE replay_lsn >= '{end}'");
    wait::until("the stream of WAL", || {
        (postgres.number(&confirmed) > 0).then_some(())
    });
    let probe = format!("restore {old}/redis --at {} --to probe --dry-run", now());
    wait::until("the stream of Redis", || {
        cache.0.run("INCR clock");
        let probed = hosts.cluster.ctl(probe.split(' '));
        (probed.code == 0 || probed.stderr.contains("arrived late")).then_some(())
    });
}

fn plan_recovers_every_write(
    hosts: &Hosts,
    postgres: &Server,
    cache: &RestoredServer,
    files: &Path,
    old: &str,
    new: &str,
    generation: usize,
) {
    let advice = format!("on {new}: holdfast-agent protect recovered");
    assert_says(
        hosts.ctl(&format!("plan run app --agent {new}")),
        0,
        &[&advice, &format!("{old}/uploads@")],
    );
    let expected = generation.to_string();
    assert_eq!(postgres.query("SELECT count(*) FROM t"), expected);
    assert_eq!(cache.0.query::<String>("GET orders"), expected);
    assert_eq!(sqlite(&files.join("app.db"), "SELECT count(*) FROM t"), expected);
    assert!((1..=generation).all(|number| files.join(format!("h{number}")).exists()));
    assert!(!files.join("unwanted.tmp").exists());
    assert_says(
        hosts.ctl("status --check"),
        FINDINGS,
        &["holdfast-agent protect recovered"],
    );
}

fn new_host_succeeds_the_old_one(hosts: &Hosts, postgres: &Server, old: &str, new: &str) {
    let started = postgres.query("SELECT pg_postmaster_start_time()");
    assert_says(
        hosts.protect(new, "recovered"),
        0,
        &[&format!("{new}/postgres instead of h0/postgres")],
    );
    assert_eq!(postgres.query("SELECT pg_postmaster_start_time()"), started);

    let uploads = hosts.ctl(&format!("describe source {new}/uploads"));
    assert_says(uploads, 0, &["gold", "*.tmp", "on_change"]);
    assert_eq!(hosts.state(&format!("{old}/redis")), "retired");
    let _ = hosts.ctl("status --check").ok();
}

fn only_the_last_host_is_reported(hosts: &Hosts, last: &str) {
    assert_says(hosts.protect(last, "recovered --plan app"), 0, &["is protected"]);
    let status = hosts.ctl("status --check").ok().text();
    assert!(
        !status.contains("h0/") && !status.contains("start the agent"),
        "{status}"
    );
    assert_says(hosts.ctl("audit"), 0, &[&format!("on {last} instead of h1")]);
}

fn old_names_lead_to_the_successors(hosts: &Hosts, group: &str, files: &Path, last: &str) {
    assert_says(
        hosts.ctl("restore --group shop --to newest"),
        0,
        &[&format!("group {group} replaced shop")],
    );
    let newest = hosts.cluster.dir().join("newest").join(last).join("uploads");
    assert!(newest.join(files.strip_prefix("/").unwrap()).join(last).exists());
    for (source, reason) in [
        ("uploads", "replaced h0/uploads"),
        ("postgres", "not a file source"),
    ] {
        let line = format!("restore h0/{source} --path {}/a --in-place", files.display());
        assert_says(hosts.ctl(&line), INVALID, &[reason]);
    }
    assert_says(
        hosts.ctl("restore h0/uploads --to oldest"),
        CONFLICT,
        &[&format!("has ended, because {last}/uploads replaced it")],
    );
    assert_says(
        hosts.ctl("restore h0/uploads --at now --to oldest"),
        0,
        &[&format!("{last}/uploads replaced h0/uploads")],
    );
    let offline = |arguments: &str| crate::sources::verdicts::recover(&hosts.cluster, arguments);
    assert_says(
        offline("h0/uploads --to offline"),
        CONFLICT,
        &[&format!("recover {last}/uploads instead")],
    );
    let _ = offline("h0/uploads --at now --to offline").ok();
    let _ = offline(&format!("{last}/uploads --to offline-successor")).ok();
}

#[test]
fn an_exercise_does_not_replace_production_and_a_failback_does() {
    let mut hosts = Hosts::new();
    hosts.join("h0", "");
    hosts.join("h1", "");
    let (data, site) = (hosts.path("data"), hosts.path("site"));
    fs::create_dir(&data).unwrap();
    fs::write(data.join("first"), "1").unwrap();
    let _ = hosts.protect("h0", &format!("files {}", data.display())).ok();
    hosts.plan(&format!(
        "{{source: h0/files, agent: h1, to: {site:?}, strip_prefix: {data:?}}}"
    ));
    assert_says(
        hosts.protect("h1", "recovered"),
        NOT_FOUND,
        &["no recovery plan has restored"],
    );
    assert_says(
        hosts.ctl("plan check app --agent h7=h1"),
        INVALID,
        &["does not use agent h7"],
    );

    // Production outlives an exercise. Even its later loss does not make the plan restore the copy.
    let _ = hosts.ctl("plan run app").ok();
    let (history, aside) = (
        hosts.cluster.dir().join("h1/restored.json"),
        hosts.path("history"),
    );
    fs::copy(&history, &aside).unwrap();
    fs::remove_file(&history).unwrap();
    assert_says(
        hosts.protect("h1", "recovered"),
        PARTIAL,
        &["no record of that restore", "plan protect app"],
    );
    fs::copy(&aside, &history).unwrap();
    assert_says(hosts.protect("h1", "recovered"), 0, &["plans still restore it"]);
    assert_eq!(hosts.state("h0/files"), "protected");
    assert_says(hosts.ctl("status"), 0, &["plan protect app --retire"]);
    fs::write(data.join("second"), "2").unwrap();
    let _ = hosts.cluster.backup("h0/files").ok();
    hosts.lose("h0");
    fs::remove_dir_all(&site).unwrap();
    assert_says(
        hosts.ctl("plan run app"),
        0,
        &["Snapshot: h0/files@", "h1/files may be newer"],
    );
    assert!(site.join("second").exists());

    // That was a real failover. When the lost host returns, an operator decides.
    fs::write(site.join("third"), "3").unwrap();
    assert_says(
        hosts.protect("h1", "recovered"),
        0,
        &["h1/files instead of h0/files"],
    );
    assert_eq!(hosts.state("h0/files"), "retired");
    hosts.start("h0");
    fs::remove_dir_all(&site).unwrap();
    assert_says(
        hosts.ctl("plan run app --agent h0"),
        CONFLICT,
        &["that host is back"],
    );
    assert_eq!(hosts.state("h0/files"), "protected");
    assert_says(
        hosts.ctl("plan protect app --retire"),
        0,
        &["h1/files instead of h0/files"],
    );
    assert_says(
        hosts.ctl("plan drill app --agent h0"),
        0,
        &["h1/files instead of h0/files"],
    );

    // A failback into the first directory resumes the first source.
    fs::remove_dir_all(&data).unwrap();
    hosts.cluster.apply(&format!(
        "kind: RecoveryPlan\nname: back\nsteps:\n\
         - {{name: data, restore: {{source: h1/files, agent: h0, to: {data:?}, strip_prefix: {site:?}}}}}\n"
    ));
    let _ = hosts.ctl("plan run back").ok();
    let _ = hosts.protect("h0", "recovered").ok();
    let _ = hosts.ctl("plan protect back --retire").ok();
    assert_eq!(
        [hosts.state("h0/files"), hosts.state("h1/files")],
        ["protected", "retired"]
    );
    assert_says(hosts.ctl("plan run app"), 0, &["Snapshot: h0/files@"]);
    assert!(site.join("third").exists());
}

#[test]
fn volumes_are_recovered_into_an_engine_and_protected_there() {
    let mut hosts = Hosts::new();
    let engine = |hosts: &Hosts, host: &str| Mock::start(&hosts.path(host));
    let mut old = engine(&hosts, "h0");
    hosts.join("h0", "");
    fs::write(old.dir("empty").join("h0"), "").unwrap();
    let _ = hosts
        .protect(
            "h0",
            &format!(
                "volumes empty --except cache --quiesce pause --name app --socket {}",
                old.socket.display()
            ),
        )
        .ok();
    hosts.plan("{source: h0/app, agent: h1, into: restore}");
    for (lost, host) in [("h0", "h1"), ("h1", "h2")] {
        hosts.lose(lost);
        old = engine(&hosts, host);
        let section = format!(
            "socket = {:?}\nrestore_into = ['*']\nrestore_from = ['{lost}/app']",
            old.socket
        );
        hosts.join(host, &format!("[volumes.restore]\n{section}"));
        let _ = hosts.ctl(&format!("plan run app --agent {host}")).ok();
        assert!(old.dir("empty").join("h0").exists() && old.dir("empty").join(lost).exists());
        fs::write(old.dir("empty").join(host), "").unwrap();
        assert_says(
            hosts.protect(host, "recovered"),
            0,
            &[&format!("{host}/app instead of h0/app")],
        );
        let section =
            fs::read_to_string(hosts.cluster.dir().join(format!("{host}.d/source-app.toml"))).unwrap();
        assert!(
            section.contains("cache") && section.contains("pause"),
            "{section}"
        );
        let _ = hosts.ctl("status --check").ok();
    }
}
