//! Checks that the pages in `docs/reference/` match the programs. `HOLDFAST_BLESS=1` rewrites their generated parts.

pub(super) mod commands;
mod settings;

use crate::monitoring::metrics::get;
use holdfast_core::ErrorKind;
use holdfast_integration::{
    harness::{Archiving, archiving::SOURCE, exit_code::FAILURE, free_port, source_document},
    wait,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

/// The line that separates a page's introduction from its generated part.
const MARKER: &str = "<!-- The rest of this page is generated; see CONTRIBUTING.md. -->\n";

fn page(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs/reference")
        .join(name)
}

/// Asserts that the part of page `name` after `MARKER` equals `generated`, or rewrites it under `HOLDFAST_BLESS`.
fn assert_current(name: &str, generated: &str) {
    let text = fs::read_to_string(page(name)).unwrap();
    let (introduction, _) = text.split_once(MARKER).expect("the marker line");
    let expected = format!("{introduction}{MARKER}\n{}\n", generated.trim());
    if std::env::var_os("HOLDFAST_BLESS").is_some() {
        return fs::write(page(name), expected).unwrap();
    }
    assert!(
        text == expected,
        "docs/reference/{name} is stale; rerun this test with HOLDFAST_BLESS=1. First difference: {:#?}",
        text.lines().zip(expected.lines()).find(|(old, new)| old != new)
    );
}

/// The names that a deserialisation error lists as acceptable.
fn expected_names(error: &str) -> Vec<String> {
    let (_, list) = error.split_once("expected").expect(error);
    let list = list.split([';', '\n']).next().unwrap();
    // Every second piece is inside backticks.
    list.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn exit_codes_are_current() {
    // The error for an unknown variant lists all error kinds.
    let error = serde_json::from_str::<ErrorKind>("\"?\"").unwrap_err();
    let mut kinds = BTreeMap::from([(0, Vec::new())]);
    for name in expected_names(&error.to_string()) {
        let code = ErrorKind::from_wire(&name).unwrap().exit_code();
        kinds.entry(code).or_default().push(format!("`{name}`"));
    }
    let mut text = String::from("| Code | Meaning | Error kinds |\n| --- | --- | --- |\n");
    for (code, kinds) in kinds {
        let meaning = match code {
            0 => "Success",
            1 => "Failure",
            2 => "Invalid usage or input",
            3 => "Partial result: some data could not be read or restored",
            4 => "Problems or differences found",
            10 => "Not found",
            11 => "Conflict",
            12 => "Access denied",
            13 => "No quorum of controllers",
            14 => "A second person must approve the operation",
            130 => "Interrupted",
            _ => panic!("describe exit code {code} here"),
        };
        text += &format!("| {code} | {meaning} | {} |\n", kinds.join(", "));
    }
    assert_current("exit-codes.md", &text);
}

#[test]
fn metrics_are_current() {
    let Scraped { controller, agent } = scrape_all_metrics();
    let text = format!(
        "## Controller\n\n{}\n## Agent\n\n{}",
        metric_table(&controller),
        metric_table(&agent)
    );
    assert_current("metrics.md", &text);
}

/// The Prometheus text output of both services.
pub(super) struct Scraped {
    pub(super) controller: String,
    pub(super) agent: String,
}

/// Some metrics appear only with a PostgreSQL source, a schedule, a secondary store, a drill or a finished job.
pub(super) fn scrape_all_metrics() -> Scraped {
    let mut fixture = Archiving::start("");
    let (controller, agent) = (free_port(), free_port());
    let with_metrics_port = |text: String, port: u16| {
        let section = format!("[telemetry]\nmetrics_listen = \"127.0.0.1:{port}\"\n");
        text.replace("[telemetry]\n", &section)
    };
    let scratch = fixture.path("scratch");
    fixture.reconfigure(|text| format!("scratch = {scratch:?}\n{}", with_metrics_port(text, agent)));
    let copy = fixture.cluster.dir().join("copy");
    fs::create_dir(&copy).unwrap();
    let cluster = &mut fixture.cluster;
    cluster.apply(&format!(
        "kind: Store\nname: copy\nsite: standby\nlocation: {}\n",
        copy.display()
    ));
    cluster.apply(&(source_document("db1/files", &copy, &[]) + "policy: standard\n"));
    let _ = cluster.backup(SOURCE).ok();
    cluster.apply(
        "kind: RecoveryPlan\nname: shop\ndrill: {schedule: '@every 30d'}\n\
         steps: [{name: db, restore: {source: db1/main, agent: db1, to: /srv/pg}}]\n",
    );
    // The drill's restore succeeds and is measured, but the drill fails because the agent does not allow the plan's
    // real target.
    let _ = cluster.ctl(["plan", "drill", "shop"]).expect_code(FAILURE);
    // This source's stream follower fails, which still produces a sample of each metric.
    cluster.apply_redis("db1/cache", "continuous: true");
    let config = cluster.controller_config();
    fs::write(
        &config,
        with_metrics_port(fs::read_to_string(&config).unwrap(), controller),
    )
    .unwrap();
    cluster.stop_controller();
    cluster.start_controller(None);
    cluster.wait_ready();

    let scrape = |port: u16, awaited: &[&str]| {
        wait::until(&format!("samples of {awaited:?}"), || {
            // Some gauges are refreshed only every 30 s, and scraping continuously until then wastes CPU time.
            wait::pause_for(Duration::from_millis(500));
            let has = |body: &str, name: &str| body.contains(&format!("\nholdfast_{name}{{"));
            get(port, "/metrics").filter(|body| awaited.iter().all(|name| has(body, name)))
        })
    };
    let controller = scrape(
        controller,
        &[
            "copy_free_bytes",
            "copy_up",
            "member_up",
            "source_overdue_seconds",
            "source_recovery_limited",
            "source_stream_up",
        ],
    );
    let agent = scrape(
        agent,
        &[
            "agent_jobs_ended_total",
            "agent_stream_up",
            "agent_wal_ready_bytes",
        ],
    );
    Scraped { controller, agent }
}

/// The description of one metric.
pub(super) struct Metric<'a> {
    pub(super) name: &'a str,
    pub(super) kind: &'a str,
    pub(super) labels: Vec<&'a str>,
    help: &'a str,
}

impl<'a> Metric<'a> {
    /// Parses Prometheus text output. A metric's labels are those of its first sample.
    pub(super) fn parse_all(scraped: &'a str) -> Vec<Self> {
        let rest_of_line = |prefix: String| scraped.lines().find_map(|line| line.strip_prefix(&prefix));
        let mut metrics = Vec::new();
        for line in scraped.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
            let (name, kind) = line.split_once(' ').unwrap();
            let pairs = rest_of_line(format!("{name}{{")).unwrap_or_default().split("\",");
            metrics.push(Self {
                name,
                kind,
                labels: pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).collect(),
                help: rest_of_line(format!("# HELP {name} ")).unwrap(),
            });
        }
        metrics
    }
}

/// Converts Prometheus text output into a Markdown table with one row per metric.
fn metric_table(scraped: &str) -> String {
    let mut rows = BTreeSet::new();
    for Metric {
        name,
        kind,
        labels,
        help,
    } in Metric::parse_all(scraped)
    {
        let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
        rows.insert(format!(
            "| `{name}` | {kind} | {} | {help} |\n",
            labels.join(", ")
        ));
    }
    String::from("| Metric | Type | Labels | Description |\n| --- | --- | --- | --- |\n")
        + &String::from_iter(rows)
}
