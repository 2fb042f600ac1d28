//! The command line, the console, a recovery plan and the API restore the same state to the same destination, on this
//! machine and on an agent. PostgreSQL itself reports which state was restored.

use crate::{postgres::NO_FSYNC, security::audit_log::control};
use holdfast_integration::{
    harness::{
        Archiving, Server,
        archiving::{AGENT, SOURCE},
        console::Console,
        entries,
    },
    seed::{self, Rng},
    wait,
};
use holdfast_proto::{job_state, v1};
use serde_json::json;
use std::{fs, path::Path};

const ROWS: usize = 6;
/// The rows after which a backup is taken.
const BACKUPS: [usize; 2] = [1, 4];

#[derive(Debug, Clone, Copy)]
enum Interface {
    Command { agent: Option<&'static str> },
    Console { agent: Option<&'static str> },
    Plan,
    Api,
}

const INTERFACES: [Interface; 6] = [
    Interface::Command { agent: None },
    Interface::Command { agent: Some(AGENT) },
    Interface::Console { agent: None },
    Interface::Console { agent: Some(AGENT) },
    Interface::Plan,
    Interface::Api,
];

/// A recovery target, as a user types it and as the API takes it.
#[derive(Debug, Clone)]
struct Time {
    text: String,
    millis: u64,
}

struct Fixture {
    archiving: Archiving,
    console: Console,
    /// For each number of rows, a time at which the table had that many.
    times: Vec<Time>,
}

impl Fixture {
    fn start() -> Self {
        let mut archiving = Archiving::start(NO_FSYNC);
        let targets = archiving.path("restores");
        Server::make_dir(&targets);
        archiving.reconfigure(|text| {
            let mut config: toml::Table = text.parse().unwrap();
            config.insert("restore_targets".into(), vec![targets.to_str().unwrap()].into());
            config.to_string()
        });
        let server = &archiving.server;
        server.execute("CREATE TABLE rows (i int)");
        let mut times = vec![pass_time(server)];
        for row in 1..=ROWS {
            server.execute(&format!("INSERT INTO rows VALUES ({row})"));
            if BACKUPS.contains(&row) {
                let _ = archiving.cluster.backup(SOURCE).ok();
            }
            times.push(pass_time(server));
        }
        archiving.archive_all();
        Self {
            console: Console::start(&archiving.cluster),
            archiving,
            times,
        }
    }

    /// Restores the state at a time, or else the newest state. Returns the refusal if the restore fails.
    fn restore(&self, interface: Interface, to: &Path, at: Option<&Time>) -> Result<(), String> {
        let to = to.to_str().unwrap();
        let text = at.map(|time| time.text.as_str());
        match interface {
            Interface::Command { agent } => self.run_command(&["restore", SOURCE, "--to", to], text, agent),
            Interface::Console { agent } => self.restore_in_console(to, text, agent),
            Interface::Plan => {
                let steps = json!([{"name": "db", "restore": {"source": SOURCE, "agent": AGENT, "to": to}}]);
                let name = to.rsplit('/').next().unwrap();
                let plan = format!("kind: RecoveryPlan\nname: {name}\nsteps: {steps}\n");
                self.archiving.cluster.apply(&plan);
                self.run_command(&["plan", "run", name], text, None)
            }
            Interface::Api => {
                let runtime = tokio::runtime::Runtime::new().unwrap();
                runtime.block_on(self.restore_by_api(to, at.map_or(0, |time| time.millis)))
            }
        }
    }

    fn run_command(&self, command: &[&str], at: Option<&str>, agent: Option<&str>) -> Result<(), String> {
        let mut arguments = command.to_vec();
        arguments.extend(at.into_iter().flat_map(|time| ["--at", time]));
        arguments.extend(agent.into_iter().flat_map(|agent| ["--agent", agent]));
        let output = self.archiving.cluster.ctl(arguments);
        if output.code != 0 {
            return Err(output.text() + &output.stderr);
        }
        if let ["restore", .., to] = command {
            let printed = output.text();
            assert!(
                printed.contains(&format!("destination: directory {to}\n")),
                "{printed}"
            );
            let point = at.map_or("latest, which is 20", |time| &time[..19]);
            assert!(printed.contains(&format!("recovery point: {point}")), "{printed}");
        }
        Ok(())
    }

    fn restore_in_console(&self, to: &str, at: Option<&str>, agent: Option<&str>) -> Result<(), String> {
        let fields = [
            ("source", SOURCE),
            ("to", to),
            ("agent", agent.unwrap_or_default()),
            ("until", at.map_or("latest", |_| "time")),
            ("at", at.unwrap_or_default()),
        ];
        let created = self.console.post("/restore/preview", &fields);
        let address = created.header("location").ok_or_else(|| created.text())?;
        let started = self.console.post(&format!("{address}/start"), &[]);
        let mut page = started
            .header("location")
            .ok_or_else(|| started.text())?
            .to_owned();
        // A restore on an agent leads to the page of its job.
        let finished = wait::until("the end of the restore", || {
            let response = self.console.get(&page);
            if let Some(next) = response.header("location") {
                page = next.to_owned();
                return None;
            }
            (!response.reloads()).then(|| response.text())
        });
        match finished.to_lowercase().contains("succeeded") {
            true => Ok(()),
            false => Err(finished),
        }
    }

    async fn restore_by_api(&self, to: &str, at: u64) -> Result<(), String> {
        let mut control = control(&self.archiving.cluster).await;
        let wanted = v1::PlanRestoreRequest {
            source: SOURCE.into(),
            at,
            ..Default::default()
        };
        let plan = control.plan_restore(wanted).await;
        let plan = plan.map_err(|status| status.to_string())?.into_inner();
        let request = v1::RunClusterRestoreRequest {
            agent: AGENT.into(),
            restore: Some(v1::ClusterRestoreSpec {
                snapshot: plan.snapshot,
                recovery: plan.recovery,
                target: to.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let job = control
            .run_cluster_restore(request)
            .await
            .unwrap()
            .into_inner()
            .job;
        let mut updates = control
            .watch_job(v1::WatchJobRequest { job })
            .await
            .unwrap()
            .into_inner();
        let mut last = v1::Job::default();
        while let Some(update) = updates.message().await.unwrap() {
            last = update.job.unwrap();
        }
        match last.state == job_state::SUCCEEDED {
            true => Ok(()),
            false => Err(last.error),
        }
    }

    /// Starts the restored cluster, and counts its rows.
    fn rows_in(&self, data: &Path) -> usize {
        let mut server = Server::at(data, &self.archiving.path("restored.socket"));
        // A plan restores a replacement, whose new timeline would become the source's newest state.
        server.set_option("archive_mode=off");
        server.start();
        server.number("SELECT count(*) FROM rows") as usize
    }
}

/// Returns a time between the last commit and the next.
fn pass_time(server: &Server) -> Time {
    let millis = server.number("SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint + 2");
    let time = format!("to_timestamp({millis} / 1000.0)");
    server.execute(&format!("SELECT pg_sleep_until({time} + '2 ms')"));
    let format = r#"YYYY-MM-DD"T"HH24:MI:SS.MS"Z""#;
    Time {
        text: server.query(&format!("SELECT to_char({time} AT TIME ZONE 'UTC', '{format}')")),
        millis: millis as u64,
    }
}

#[test]
fn every_interface_restores_the_same_state_to_the_same_directory() {
    let fixture = Fixture::start();
    let mut rng = Rng::new(seed::of_run("restore_agreement"));
    let counts: Vec<usize> = (1..=ROWS).collect();
    for rows in rng.subset(&counts, 2) {
        let at = (rows < ROWS).then(|| &fixture.times[rows]);
        for (number, interface) in INTERFACES.into_iter().enumerate() {
            let to = fixture.archiving.path(&format!("restores/pg{rows}-{number}"));
            if rng.chance(0.5) {
                Server::make_dir(&to);
            }
            assert_eq!(
                fixture.restore(interface, &to, at),
                Ok(()),
                "{interface:?} {at:?}"
            );
            assert_eq!(fixture.rows_in(&to), rows, "{interface:?} {at:?}");
            fs::remove_dir_all(&to).unwrap();
            assert_eq!(entries(to.parent().unwrap()).len(), 0, "{interface:?}");
        }
    }
}

#[test]
fn every_interface_refuses_an_invalid_restore_before_it_writes() {
    let fixture = Fixture::start();
    let mut rng = Rng::new(seed::of_run("restore_refusals"));
    for (number, interface) in INTERFACES.into_iter().enumerate() {
        let early = fixture.archiving.path(&format!("restores/early{number}"));
        let before_first_backup = Some(&fixture.times[0]);
        assert!(
            fixture.restore(interface, &early, before_first_backup).is_err(),
            "{interface:?}"
        );
        assert!(!early.exists(), "{interface:?}");

        let occupied = fixture.archiving.path(&format!("restores/occupied{number}"));
        Server::make_dir(&occupied);
        fs::write(occupied.join("work"), "").unwrap();
        let at = fixture.times[..ROWS].get(1 + rng.index(ROWS));
        assert!(
            fixture.restore(interface, &occupied, at).is_err(),
            "{interface:?} {at:?}"
        );
        assert_eq!(
            entries(&occupied),
            [occupied.join("work")],
            "{interface:?} {at:?}"
        );
    }
}
