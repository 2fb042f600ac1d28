//! Tests point-in-time recovery of a managed PostgreSQL server from its dumps and its logical stream. A restore exits
//! with 10 (not found) if its target time is not recoverable.

mod control;
mod day;
mod deploys;
mod events;
mod migrations;
mod property;
mod ranges;
mod replay;
mod truncations;
mod undo;
mod wal_bound;

use holdfast_integration::{
    harness::{
        Cluster, Options, Output, Server,
        exit_code::{NOT_FOUND, PARTIAL},
        managed::{ADMIN, BACKUP, DATABASE, Flavor, Managed},
    },
    wait,
};
use serde_json::Value;
use std::time::Duration;

pub(crate) const AGENT: &str = "db1";
pub(crate) const SOURCE: &str = "db1/main";
/// The exit code of a restore whose target is not recoverable.
pub(crate) const NOT_RECOVERABLE: i32 = NOT_FOUND;

/// Providers let their administrators set this parameter.
pub(crate) const ALLOW_UNDO: &str = "GRANT SET ON PARAMETER session_replication_role TO master";

/// Prints a line for each table of the current database: its name, its number of rows, and a digest of its column names
/// and rows. It writes nothing, and sees a single snapshot in a `REPEATABLE READ` transaction.
pub(crate) const CONTENTS: &str = r#"DO $contents$ DECLARE t record; line text; lines text := ''; BEGIN
    FOR t IN SELECT format('%I.%I', nspname, relname) COLLATE "C" AS name,
            (SELECT string_agg(attname || ' ' || format_type(atttypid, atttypmod), ',' ORDER BY attname)
             FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS columns
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind = 'r' AND relpersistence = 'p' AND nspname !~ '^(pg_|information_schema$)' ORDER BY 1
    LOOP
        EXECUTE format('SELECT count(*) || '' '' || md5(concat(%L, string_agg(digest, '''' ORDER BY digest)))
            FROM (SELECT md5(ROW(r.*)::text) COLLATE "C" AS digest FROM ONLY %s r) digests', t.columns, t.name) INTO line;
        lines := lines || t.name || ' ' || line || E'\n';
    END LOOP;
    PERFORM set_config('test.contents', lines, false);
END $contents$; SELECT current_setting('test.contents')"#;

/// The result of [`CONTENTS`] in a database of any server.
pub(crate) fn contents(server: &Server, database: &str) -> String {
    server.query_in(database, &format!("SET timezone = 'UTC'; {CONTENTS}"))
}

/// Options for a cluster that finds the server's programs, writes markers often, and soon starts a new range.
pub(crate) fn options(db: &Managed) -> Options {
    Options {
        env: vec![
            db.path_variable(),
            ("HOLDFAST_TEST_MARKER_MS".into(), "800".into()),
            ("HOLDFAST_TEST_NEW_RANGE_MS".into(), "500".into()),
        ],
        ..Options::default()
    }
}

/// A cluster whose agent protects the database [`DATABASE`] of a managed server as [`SOURCE`].
pub(crate) struct Protected {
    pub(crate) cluster: Cluster,
    pub(crate) db: Managed,
}

impl Protected {
    /// Starts PostgreSQL 15 with the roles of RDS, runs `schema` as the application, and waits until it is protected.
    pub(crate) fn start(schema: &str) -> Self {
        let db = Managed::new(Flavor::Rds, 15, "");
        db.sql(schema);
        Self::on(Cluster::start_with(options(&db)), db, "")
    }

    /// Adds the agent, declares the source with additional `settings`, and waits until it is protected.
    pub(crate) fn on(mut cluster: Cluster, db: Managed, settings: &str) -> Self {
        cluster.add_dump_agent(AGENT, &db.section("main", BACKUP));
        let this = Self { cluster, db };
        this.apply(settings);
        this.wait_protected();
        this
    }

    /// Declares the source with additional settings in YAML flow style, such as `exclude_tables: [log]`.
    pub(crate) fn apply(&self, settings: &str) {
        self.cluster.apply(&format!(
            "kind: Source\nname: {SOURCE}\npostgres_dump: {{continuous: true, databases: [{DATABASE}], {settings}}}\n"
        ));
    }

    /// Runs a restore to `time` with `--dry-run`.
    pub(crate) fn dry_run(&self, time: &str) -> Output {
        self.cluster
            .ctl(["restore", SOURCE, "--at", time, "--to", "unused", "--dry-run"])
    }

    /// Waits until `time`, a result of [`Managed::now`], is recoverable.
    pub(crate) fn wait_recoverable(&self, time: &str) {
        if let Err(refusal) = self.poll_recoverable(time, wait::TIMEOUT) {
            panic!("{time} never became recoverable: {refusal}\n{}", self.journal());
        }
    }

    /// Waits until a time after this call is recoverable, and returns it. After the end of a range, this includes the
    /// next dump.
    pub(crate) fn wait_protected(&self) -> String {
        // A time before the next dump never becomes recoverable, so each attempt takes a new one.
        let mut patience = Duration::from_secs(1);
        loop {
            let time = self.db.now();
            match self.poll_recoverable(&time, patience) {
                Ok(()) => return time,
                Err(_) if patience < wait::TIMEOUT / 4 => patience = patience.mul_f32(1.3),
                Err(refusal) => panic!("protection did not start: {refusal}\n{}", self.journal()),
            }
        }
    }

    fn poll_recoverable(&self, time: &str, timeout: Duration) -> Result<(), String> {
        let mut refusal = String::new();
        let found = wait::poll(timeout, || {
            wait::pause_for(Duration::from_millis(200));
            let output = self.dry_run(time);
            refusal = output.stderr;
            // A time is recoverable even if some tables are outdated.
            [0, PARTIAL].contains(&output.code).then_some(())
        });
        found.ok_or(refusal)
    }

    /// Restores the database into the same server as `name`, as a superuser. `options` are such as `["--at", time]`.
    pub(crate) fn restore_as(&self, name: &str, options: &[&str]) -> Output {
        let into = self.db.connection();
        let command = [
            "restore",
            SOURCE,
            "--into",
            &into,
            "--database",
            DATABASE,
            "--as",
            name,
        ];
        self.cluster.ctl(command.iter().chain(options))
    }

    /// Asserts that a restore to `time` has the `expected` result of [`contents`].
    #[track_caller]
    pub(crate) fn assert_restores(&self, time: &str, expected: &str) {
        let _ = self.restore_as("restored", &["--at", time]).ok();
        assert_eq!(contents(&self.db, "restored"), expected, "at {time}");
        self.db.execute("DROP DATABASE restored WITH (FORCE)");
    }

    /// Runs `undo` as the administrator, who is no superuser.
    pub(crate) fn undo(&self, event: &str, options: &[&str]) -> Output {
        let (url, password, ca) = (
            self.db.url(ADMIN, DATABASE),
            self.db.password_file(),
            self.db.ca_file(),
        );
        let files = [
            "--password-file",
            password.to_str().unwrap(),
            "--tls-ca-file",
            ca.to_str().unwrap(),
        ];
        (self.cluster).ctl([&["undo", SOURCE, event, "--into", &url], &files[..], options].concat())
    }

    /// Waits for the stream, and returns the listed events, oldest first.
    pub(crate) fn events(&self, options: &[&str]) -> Vec<Value> {
        self.wait_protected();
        let command = [&["events", SOURCE, "-o", "json"], options].concat();
        self.cluster.ctl(command).ok().rows()
    }

    /// Waits for the stream, and returns the listed incidents, oldest first.
    pub(crate) fn incidents(&self, options: &[&str]) -> Vec<Value> {
        self.wait_protected();
        let command = [&["events", SOURCE, "-o", "json"], options].concat();
        self.cluster.ctl(command).ok().json()["incidents"]
            .as_array()
            .unwrap()
            .clone()
    }

    /// The output of `describe journal`, which includes the reasons for gaps.
    pub(crate) fn journal(&self) -> Value {
        let output = self.cluster.ctl(["describe", "journal", SOURCE, "-o", "json"]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| output.stderr.into())
    }
}
