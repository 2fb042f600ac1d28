//! Tests that a restored Redis server stays inside its directory, and what a restore reports about it.

use super::{SOURCE, assert_reports, ctl, setup};
use holdfast_integration::harness::{
    exit_code::{CONFLICT, FAILURE},
    redis::{KEYS, RestoredServer, Server},
};
use holdfast_integration::wait;
use holdfast_redis::isolation::{Handling, OUTSIDE_SETTINGS};
use std::{collections::BTreeMap, fs, net::TcpListener};

const INTERNAL_SETTINGS: &str = include_str!("isolation/internal_settings.txt");

#[test]
fn restored_servers_are_isolated_tried_first_and_count_only_live_keys() {
    let (cluster, server) = setup("--pidfile original.pid --appendonly yes");
    // The snapshot contains this key, which has expired by the time it is restored.
    server.run("DEBUG SET-ACTIVE-EXPIRE 0; SET brief value PX 1");
    let _ = cluster.backup(SOURCE).ok();
    let dir = cluster.dir().join("copy");
    let to = dir.display().to_string();

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let pid_file = cluster.dir().join("shared.pid");
    fs::write(&pid_file, "kept").unwrap();
    for (options, code, text) in [
        (
            format!("--port {}", taken.local_addr().unwrap().port()),
            CONFLICT,
            "another server uses port",
        ),
        (
            "--maxmemory-policy none-such".to_owned(),
            FAILURE,
            "failed to start",
        ),
        (
            format!("--pidfile {}", pid_file.display()),
            0,
            "were not tried: pidfile",
        ),
    ] {
        let dry_run = ["restore", SOURCE, "--to", &to, "--start", "--dry-run"];
        let output = cluster.ctl([&dry_run[..], &["--server-options", &options]].concat());
        assert_reports(output, code, text);
    }
    assert!(!dir.exists() && fs::read_to_string(&pid_file).unwrap() == "kept");

    let started = RestoredServer::at(&dir);
    for options in [format!("--to {to}-files"), format!("--to {to} --start")] {
        let report = ctl(&cluster, &format!("restore {SOURCE} {options} -o json"))
            .ok()
            .json();
        assert_eq!(report["counts"]["keys"], 3 * KEYS, "{report}");
        assert_eq!(report["counts"]["keys_expired"], 1, "{report}");
    }

    let settings: BTreeMap<String, String> = started.0.query("CONFIG GET *");
    let internal: Vec<&str> = INTERNAL_SETTINGS
        .lines()
        .skip(1)
        .flat_map(str::split_whitespace)
        .collect();
    let mut unknown = Vec::new();
    for (name, value) in &settings {
        match OUTSIDE_SETTINGS
            .iter()
            .find(|(_, names)| names.contains(&name.as_str()))
        {
            Some((Handling::Disabled(["no", "one"]), _)) => assert_eq!(value, "", "{name}"),
            Some((Handling::Disabled(values), _)) => assert_eq!(*value, values.join(" "), "{name}"),
            Some((Handling::Default, _)) if name == "dir" => assert_eq!(*value, to),
            Some((Handling::Default, _)) if name.ends_with("port") => assert_eq!(value, "0", "{name}"),
            Some((Handling::Default, _)) => {
                assert!(!value.contains(['/', ' ']) && value != "yes", "{name} {value}")
            }
            None if !internal.contains(&name.as_str()) => unknown.push(name),
            _ => {}
        }
    }
    assert!(settings.len() > 150, "{settings:?}");
    assert!(
        unknown.is_empty(),
        "add {unknown:?} to OUTSIDE_SETTINGS if they reach outside the directory, or else to internal_settings.txt"
    );

    // A service with the source's configuration takes over the writes of the started server.
    started.0.run("SET later value");
    drop(started);
    wait::until("the server to exit", || {
        (!dir.join("redis.sock").exists()).then_some(())
    });
    let service = Server::start(&dir, "--appendonly yes");
    assert_eq!(service.query::<String>("GET later"), "value");
}
