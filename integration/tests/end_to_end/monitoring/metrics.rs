//! Tests the monitoring files: every dashboard query returns data from a real Prometheus, and the alert rules use only
//! exported metrics.

use holdfast_integration::{
    harness::{Cluster, Process, free_port, source_document},
    wait,
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
};

const SOURCE: &str = "web1/data";

fn monitoring_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/monitoring")
        .join(name)
}

/// Sends an HTTP GET request to a local port. Returns the body if the status is 200.
pub(crate) fn get(port: u16, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.contains(" 200 ").then(|| body.to_owned())
}

/// Runs a Prometheus query and returns its results.
fn query(port: u16, expression: &str) -> Vec<Value> {
    let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let response = get(port, &format!("/api/v1/query?query={encoded}"));
    let response: Value = response
        .and_then(|body| serde_json::from_str(&body).ok())
        .unwrap_or_default();
    response["data"]["result"].as_array().cloned().unwrap_or_default()
}

fn expressions(dashboard: &Value) -> Vec<String> {
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    targets
        .map(|target| target["expr"].as_str().unwrap().to_owned())
        .collect()
}

/// The names of the Holdfast metrics that occur in `text`.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !(c.is_ascii_lowercase() || c == '_'));
    words.filter(|word| word.starts_with("holdfast_")).collect()
}

#[test]
fn dashboard_and_alerts_use_only_exported_metrics() {
    let mut cluster = Cluster::start();
    let (metrics_port, prometheus_port) = (free_port(), free_port());
    let config = cluster.controller_config();
    let text = fs::read_to_string(&config).unwrap();
    let listen = format!("[telemetry]\nmetrics_listen = \"127.0.0.1:{metrics_port}\"\n");
    fs::write(&config, text.replace("[telemetry]\n", &listen)).unwrap();
    cluster.stop_controller();
    cluster.start_controller(None);
    cluster.wait_ready();
    let root = cluster.dir().join("data");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("file"), "content").unwrap();
    cluster.add_agent("web1", &[&root]);
    cluster.apply(&(source_document(SOURCE, &root, &[]) + "policy: standard\n"));
    let _ = cluster.backup(SOURCE).ok();

    let exported = wait::until("store and problem metrics", || {
        get(metrics_port, "/metrics").filter(|body| body.contains("holdfast_store_free_bytes"))
    });
    let alerts = fs::read_to_string(monitoring_file("alerts.yaml")).unwrap();
    for name in metric_names(&alerts) {
        assert!(
            exported.contains(&format!("# TYPE {name} gauge")),
            "{name} is not exported:\n{exported}"
        );
    }
    let tested = Command::new("promtool")
        .args(["test", "rules"])
        .arg(monitoring_file("alerts.test.yaml"))
        .output()
        .expect("promtool, which integration/run.sh installs");
    assert!(
        tested.status.success(),
        "{}",
        String::from_utf8_lossy(&tested.stderr)
    );

    let scrape_config = cluster.dir().join("prometheus.yml");
    let targets = format!(
        "global: {{scrape_interval: 1s}}\nscrape_configs:\n  - job_name: holdfast\n    static_configs: [{{targets: ['127.0.0.1:{metrics_port}']}}]\n"
    );
    fs::write(&scrape_config, targets).unwrap();
    let mut prometheus = Command::new("prometheus");
    prometheus
        .arg(format!("--config.file={}", scrape_config.display()))
        .arg(format!(
            "--storage.tsdb.path={}",
            cluster.dir().join("tsdb").display()
        ))
        .arg(format!("--web.listen-address=127.0.0.1:{prometheus_port}"));
    let _prometheus = Process::start("prometheus", prometheus, None);
    let dashboard = fs::read_to_string(monitoring_file("grafana.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    for expression in expressions(&dashboard) {
        let results = wait::until(&format!("a result for {expression}"), || {
            Some(query(prometheus_port, &expression)).filter(|results| !results.is_empty())
        });
        assert!(results[0]["value"][1].is_string(), "{expression}: {results:?}");
    }
}
