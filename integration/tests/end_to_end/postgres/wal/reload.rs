//! Tests that a reload of `agent.toml` applies to WAL archiving, and that a change that cannot be applied puts the
//! source at risk. `status --check` then exits with code 4.

use holdfast_integration::{
    harness::{
        Archiving, Cluster,
        archiving::{AGENT, SOURCE},
        exit_code::FINDINGS,
    },
    wait,
};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;

/// Changes the text of an agent's `agent.toml`, and waits until the agent has read it.
pub fn reload(cluster: &Cluster, name: &str, change: impl FnOnce(String) -> String) {
    let (config, agent) = (&cluster.agent(name).config, cluster.agent_process(name));
    fs::write(config, change(fs::read_to_string(config).unwrap())).unwrap();
    let mark = agent.mark();
    kill_process(
        Pid::from_raw(agent.pid().try_into().unwrap()).unwrap(),
        Signal::HUP,
    )
    .unwrap();
    let is_done = |line: &str| line.contains("configuration reloaded") || line.contains("cannot reload");
    assert!(agent.wait_for_line(mark, wait::TIMEOUT, is_done).is_some());
}

#[test]
fn a_reload_reaches_the_wal_archive_or_is_reported() {
    let fixture = Archiving::start("");
    let cluster = &fixture.cluster;
    let _ = cluster.backup(SOURCE).ok();
    let valid_config = fs::read_to_string(&cluster.agent(AGENT).config).unwrap();
    let wait_for_status = |code: i32, text: &str| {
        wait::until(&format!("status to exit with {code} and report {text:?}"), || {
            let status = cluster.ctl(["status", "--check", "-o", "json"]);
            (status.code == code && status.text().contains(text)).then_some(())
        });
    };
    let socket = fixture.path("agent.sock").display().to_string();
    let data = fixture.server.data().display().to_string();

    // Narrow `allow` so that it excludes `pg_wal`. No other path in the file ends with the data directory.
    reload(cluster, AGENT, |text| {
        text.replace(&format!("{data}\"]"), &format!("{data}/base\"]"))
    });
    wait_for_status(FINDINGS, "its WAL cannot be archived");
    reload(cluster, AGENT, |_| format!("{valid_config}spool = \"32MiB\"\n"));
    wait_for_status(FINDINGS, "`spool` in [postgres.main]");
    reload(cluster, AGENT, |_| {
        valid_config.replace(&socket, &format!("{data}/PG_VERSION/socket"))
    });
    wait_for_status(FINDINGS, "`socket` in agent.toml");
    assert!(fixture.path("agent.sock").exists());
    reload(cluster, AGENT, |_| format!("mistake = 1\n{valid_config}"));
    wait_for_status(FINDINGS, "agent.toml is invalid");

    reload(cluster, AGENT, |_| {
        format!("state_dir = {:?}", cluster.agent(AGENT).state_dir)
    });
    assert!(!fixture.path("agent.sock").exists());
    reload(cluster, AGENT, |_| valid_config.clone());
    fixture.archive_all();
    wait_for_status(0, "");
}

#[test]
fn an_invalid_reload_puts_a_file_source_at_risk() {
    let mut cluster = Cluster::start();
    let root = cluster.dir().join("files");
    fs::create_dir(&root).unwrap();
    fs::write(root.join("letter"), "text").unwrap();
    cluster.add_agent("web", &[&root]);
    cluster.apply_source("web/files", &root);
    let _ = cluster.backup("web/files").ok();
    let valid_config = fs::read_to_string(&cluster.agent("web").config).unwrap();
    for (text, code) in [
        (format!("mistake = 1\n{valid_config}"), FINDINGS),
        (valid_config, 0),
    ] {
        reload(&cluster, "web", |_| text);
        wait::until(&format!("status to exit with {code}"), || {
            let status = cluster.ctl(["status", "--check"]);
            let is_reported = status.text().contains("agent.toml is invalid");
            (status.code == code && is_reported == (code == FINDINGS)).then_some(())
        });
    }
}
