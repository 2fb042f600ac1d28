//! Tests the HTTP health endpoints, and the setting that allows metrics beyond loopback.

use super::metrics::get;
use holdfast_integration::{
    harness::{Cluster, Members, Output, exit_code::INVALID, free_port},
    wait,
};
use std::{fs, path::Path};

fn add_telemetry(config: &Path, settings: &str) {
    let text = fs::read_to_string(config).unwrap();
    let text = if text.contains("[telemetry]\n") {
        text.replace("[telemetry]\n", &format!("[telemetry]\n{settings}\n"))
    } else {
        format!("{text}\n[telemetry]\n{settings}\n")
    };
    fs::write(config, text).unwrap();
}

/// Enables the health endpoints for the next start, and returns their port.
fn add_health_port(config: &Path) -> u16 {
    let port = free_port();
    add_telemetry(config, &format!("health_listen = '127.0.0.1:{port}'"));
    port
}

fn wait_alive(port: u16, is_ready: bool) {
    wait::until(&format!("port {port} to be alive, ready: {is_ready}"), || {
        (get(port, "/healthz").is_some() && get(port, "/readyz").is_some() == is_ready).then_some(())
    });
}

#[test]
fn agent_is_ready_only_while_it_is_connected() {
    let mut cluster = Cluster::start();
    cluster.join_agent("web1", &[]);
    cluster.stop_controller();
    let controller = add_health_port(&cluster.controller_config());
    let agent = add_health_port(&cluster.agent("web1").config);
    cluster.start_agent("web1", None);
    wait_alive(agent, false);

    cluster.start_controller(None);
    wait_alive(controller, true);
    wait_alive(agent, true);
    assert_eq!(get(controller, "/metrics"), None);

    cluster.stop_controller();
    wait_alive(agent, false);
}

#[test]
fn member_is_alive_and_ready_without_a_quorum() {
    let mut cluster = Cluster::start();
    let mut members = Members::three(&mut cluster);
    for name in ["ctl1", "ctl2", "ctl3"] {
        members.process(name).kill();
    }
    let port = add_health_port(&members.all["ctl2"].config);
    members.start(&cluster, "ctl2");
    wait_alive(port, true);
}

#[test]
fn metrics_beyond_loopback_need_a_setting() {
    let mut cluster = Cluster::start();
    cluster.add_agent("web1", &[]);
    let programs = cluster.binaries();
    for (program, config) in [
        (programs.controller(), cluster.controller_config()),
        (programs.agent(), cluster.agent("web1").config.clone()),
    ] {
        // Both programs are running, so the check does not bind the addresses.
        let check = |setting: &str| {
            add_telemetry(&config, setting);
            let mut command = cluster.command(&program);
            command.args(["run", "--check", "--config"]).arg(&config);
            Output::of(command)
        };
        let refused = check("metrics_listen = '0.0.0.0:9464'").expect_code(INVALID);
        assert!(refused.stderr.contains("metrics_allow_remote = true"));
        let _ = check("metrics_allow_remote = true").ok();
        let refused = check("health_listen = '127.0.0.1:9464'").expect_code(INVALID);
        assert!(refused.stderr.contains("the same port"));
    }
}
