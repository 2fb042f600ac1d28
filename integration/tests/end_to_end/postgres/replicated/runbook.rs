//! Runs the commands of the runbooks for Patroni and for a failed server on two nodes.

use super::{
    hosts::{Hosts, SLOT_IS_CURRENT, UNFINISHED},
    ledger::{DIGEST, Ledger},
    patroni::{Node, Patroni},
};
use holdfast_integration::{harness::Output, wait};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use std::{fs, path::Path};

const RUNBOOKS: &str = concat!(
    include_str!("../../../../../docs/runbooks/patroni.md"),
    include_str!("../../../../../docs/runbooks/failed-server.md")
);
const SOURCE: &str = "db1/postgres";
const STARTED_AT: &str = "SELECT pg_postmaster_start_time()";

/// Runs the first block that contains `text` on a node, with the test's paths. Returns the last output.
fn run(hosts: &Hosts, node: &mut Node, text: &str, time: &str) -> Option<Output> {
    let mut blocks = RUNBOOKS
        .split("```sh\n")
        .skip(1)
        .map(|rest| rest.split("```").next().unwrap());
    let (dir, host) = (
        node.dir.display().to_string(),
        hosts.dir(node.name).display().to_string(),
    );
    let binaries = hosts.cluster.binaries();
    let protect = format!(
        "{} protect postgres --config {host}/agent.toml --user postgres --data-dir {dir}/data --yes",
        binaries.agent().display()
    );
    let block = (blocks.find(|block| block.contains(text)).unwrap())
        .replace("\\\n", "")
        .replace(" db3", "")
        .replace("--in-place", "--in-place --yes")
        .replace("10GiB", "1GiB")
        .replace("--agent db1", &format!("--agent {}", node.name))
        .replace("2027-03-01 09:30 UTC", time)
        .replace("15/main", "data")
        .replace(r#", "/var/lib/redis""#, "")
        .replace("/var/lib/postgresql", &dir)
        .replace("/etc/patroni", &dir)
        .replace("/etc/holdfast", &host)
        .replace("patronictl", "printf 'shop\\nYes I am aware\\n' | patronictl")
        .replace("holdfastctl", binaries.ctl().to_str().unwrap())
        .replace("holdfast-agent protect postgres", &protect);
    let mut last: Option<Output> = None;
    for line in block.trim().lines().map(str::trim) {
        let _ = last.take().map(Output::ok);
        match line {
            "systemctl start patroni" => node.start(),
            "systemctl reload holdfast-agent" => {
                let agent = &hosts.agents[node.name];
                let mark = agent.mark();
                kill_process(Pid::from_raw(agent.pid().cast_signed()).unwrap(), Signal::HUP).unwrap();
                agent
                    .wait_for_line(mark, wait::TIMEOUT, |line| {
                        line.contains("connected to the controllers")
                    })
                    .unwrap();
            }
            _ => {
                let as_self = line
                    .strip_prefix("runuser -u postgres -- ")
                    .filter(|_| !geteuid().is_root());
                let mut shell = hosts.cluster.command(Path::new("sh"));
                shell.args(["-c", as_self.unwrap_or(line)]);
                let output = last.insert(Output::of(shell));
                println!("{}$ {line}\n{}{}", node.name, output.text(), output.stderr);
            }
        }
    }
    last
}

/// Returns the cluster to `time`, with the node `first` as its primary.
fn rebuild(hosts: &Hosts, patroni: &mut Patroni, first: usize, time: &str) {
    let leader = patroni.leader();
    patroni.nodes[1 - leader].stop();
    patroni.nodes[leader].stop();
    for block in ["remove shop", "restore_targets", "--in-place", "pg_ctl"] {
        if block == "--in-place" {
            // As if the cluster had been stopped in maintenance mode.
            let file = patroni.nodes[first].data().join("patroni.dynamic.json");
            let paused = fs::read_to_string(&file)
                .unwrap()
                .replacen('{', r#"{"pause": true, "#, 1);
            fs::write(file, paused).unwrap();
        }
        let _ = run(hosts, &mut patroni.nodes[first], block, time).map(Output::ok);
    }
    patroni.nodes[first].start();
    assert_eq!(patroni.leader(), first);
    wait::until("the leader to publish its configuration", || {
        patroni
            .ctl("show-config")
            .text()
            .contains("holdfast")
            .then_some(())
    });
    for block in ["mv ", "backup run"] {
        let _ = run(hosts, &mut patroni.nodes[1 - first], block, time).map(Output::ok);
        patroni.await_healthy();
    }
    hosts.await_protected(SOURCE, patroni.nodes[first].name);
}

#[test]
fn patroni_is_protected_switched_over_without_holdfast_and_rebuilt_twice() {
    let mut patroni = Patroni::start(2);
    let mut hosts = Hosts::start(&["db1", "db2"]);
    let ledger = Ledger::start(patroni.connection());
    // A standby cannot see the slots that a limit would invalidate.
    let plan = hosts
        .protect("db2", &patroni.nodes[1].data(), "--slot-limit 64MiB --dry-run")
        .ok()
        .text();
    assert!(plan.contains("add to ignore_slots") && !plan.contains("64MB"));
    let started_at = patroni.nodes[0].query(STARTED_AT);
    for (node, block, code) in [
        (0, "protect", 0),
        (1, "protect", UNFINISHED),
        (0, "add-member", 0),
    ] {
        let _ = run(&hosts, &mut patroni.nodes[node], block, "")
            .unwrap()
            .expect_code(code);
    }
    assert_eq!(hosts.sources(), [SOURCE]);
    assert_eq!(patroni.nodes[0].query(STARTED_AT), started_at);
    hosts.await_node("db2", "ready", true);

    let before = ledger.next();
    hosts.cluster.kill_controller();
    patroni.switch_over(1);
    let after = ledger.next();
    patroni.await_healthy();
    hosts.cluster.start_controller(None);
    hosts.cluster.wait_ready();
    ledger.next();
    drop(ledger);
    hosts.await_protected(SOURCE, "db2");
    hosts.await_node("db1", "ready", true);
    let _ = run(&hosts, &mut patroni.nodes[0], "check", "").unwrap().ok();
    wait::until("the slot to advance", || {
        patroni.nodes[0]
            .query(SLOT_IS_CURRENT)
            .filter(|is_current| is_current == "t")
    });

    // The rebuilds keep a setting that is newer than the backup.
    let _ = patroni
        .ctl("edit-config --force --quiet -p work_mem=5MB -s ignore_slots=null")
        .ok();
    hosts.await_status("a warning", |status| status.to_string().contains("ignore_slots"));
    let _ = run(&hosts, &mut patroni.nodes[1], "protect", "").unwrap().ok();

    for (first, mark) in [(1, after), (0, before)] {
        rebuild(&hosts, &mut patroni, first, &mark.at.to_string());
        for node in &patroni.nodes {
            assert_eq!(node.query(DIGEST).unwrap(), mark.digest);
            assert_eq!(node.query("SHOW listen_addresses").unwrap(), node.address);
            assert_eq!(node.query("SHOW max_slot_wal_keep_size").unwrap(), "1GB");
            assert_eq!(node.query("SHOW work_mem").unwrap(), "5MB");
            let overrides =
                "SELECT string_agg(name, ' ') FROM pg_file_settings WHERE sourcefile LIKE '%auto.conf'";
            assert_eq!(node.query(overrides).unwrap(), "");
        }
        assert_eq!(hosts.query_copy(SOURCE, DIGEST), mark.digest);
    }
    for node in patroni.nodes.iter().rev() {
        assert!(patroni.ctl("show-config").text().contains("holdfast"));
        let _ = hosts.protect(node.name, &node.data(), "--undo").ok();
    }
    assert!(!patroni.ctl("show-config").ok().text().contains("holdfast"));
}
