//! Flushes in a Redis workload.

use super::Listing;
use crate::sources::redis::{SOURCE, assert_reports, ctl};
use holdfast_integration::{
    harness::{
        Cluster, Output,
        console::Console,
        exit_code::{INVALID, NOT_FOUND},
        redis::{AGENT, Server},
    },
    wait,
};
use std::path::{Path, PathBuf};

#[test]
fn every_flush_is_listed_and_restored_to_the_preceding_command() {
    let mut cluster = Cluster::start();
    let server = Server::start(&cluster.dir().join("redis"), "--repl-backlog-size 16mb");
    server.run("SET first 1");
    cluster.add_redis_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    cluster.apply_redis(SOURCE, "continuous: true");
    let parent = cluster.dir().join("agent-restores");
    std::fs::create_dir_all(&parent).unwrap();
    wait::until("the first base", || {
        restore(&cluster, &parent, "unused", "--dry-run")
            .0
            .text()
            .contains("would replay")
            .then_some(())
    });

    let accidents = [
        ("FLUSHALL", "flushall all databases"),
        ("SELECT 3; FLUSHDB ASYNC", "flushdb database 3"),
        ("MULTI; SET inside 1; FLUSHDB; EXEC", "flushdb database 0"),
        (
            "EVAL redis.call('set','inside',1)redis.call('flushall') 0",
            "flushall all databases",
        ),
    ];
    let digests = flush_between_writes(&cluster, &server, &accidents);
    let listing = wait::until("all flushes", || {
        Some(Listing::of(&cluster, SOURCE, &[])).filter(|listing| listing.items().len() >= accidents.len())
    });
    assert_eq!(listing.summary(), accidents.map(|(_, expected)| expected));
    assert_eq!(listing.not_scanned(), "[]");

    state_before_each_flush_is_restored(&cluster, &parent, &listing, &digests);
    let empty = Server::start(&cluster.dir().join("empty"), "");
    let id = listing.id(0);
    let _ = ctl(
        &cluster,
        &format!("restore {SOURCE} --before {id} --keys * --into {}", empty.url),
    )
    .ok();
    assert_eq!(empty.digest(), digests[0]);

    invalid_targets_are_refused(&cluster, &parent, id);
    let _console = console_previews_the_restore(&cluster, &parent, id);
    hint_skips_a_repeated_flush(&cluster, &server, &listing);
}

/// Returns the digest of the data before each flush.
fn flush_between_writes(cluster: &Cluster, server: &Server, accidents: &[(&str, &str)]) -> Vec<String> {
    let mut digests = Vec::new();
    for (index, (commands, _)) in accidents.iter().enumerate() {
        if index == 2 {
            let _ = cluster.backup(SOURCE).ok();
        }
        let writes = (0..200).map(|n| format!("SELECT {}; SET key:{index}:{n} FLUSHALL; INCR total", n % 4));
        server.run(&writes.collect::<Vec<_>>().join("; "));
        digests.push(server.digest());
        server.run(commands);
        server.run("SET after 1");
    }
    digests
}

fn state_before_each_flush_is_restored(
    cluster: &Cluster,
    parent: &Path,
    listing: &Listing,
    digests: &[String],
) {
    for (index, digest) in digests.iter().enumerate() {
        let agent = if index == 1 {
            format!("--agent {AGENT}")
        } else {
            String::new()
        };
        let (output, dir) = restore(
            cluster,
            parent,
            &index.to_string(),
            &format!("--before {} {agent}", listing.id(index)),
        );
        let _ = output.ok();
        assert_eq!(
            Server::start(&dir, "--appendonly yes").digest(),
            *digest,
            "{index}"
        );
    }
}

fn invalid_targets_are_refused(cluster: &Cluster, parent: &Path, id: &str) {
    let (head, offset) = id.rsplit_once('-').unwrap();
    let mistyped = format!("--before {head}-{}", offset.parse::<u64>().unwrap() + 1);
    assert_reports(
        restore(cluster, parent, "unused", &mistyped).0,
        NOT_FOUND,
        "do not contain event",
    );
    assert_reports(
        restore(
            cluster,
            parent,
            "unused",
            &format!("--before {id} --layout files"),
        )
        .0,
        INVALID,
        "replay no changes",
    );
}

fn console_previews_the_restore(cluster: &Cluster, parent: &Path, id: &str) -> Console {
    let console = Console::start(cluster);
    let page = console.get(&format!("/source?source={SOURCE}&events=1"));
    assert!(
        page.links()
            .iter()
            .any(|link| link.ends_with(&format!("before={id}")))
    );
    let form = console.get(&format!("/restore?source={SOURCE}&before={id}"));
    let to = parent.join("console");
    let preview = console.follow(console.submit(&form, &[("to", to.to_str().unwrap())]));
    let _ = preview.shows(&[
        "Just before the flush of",
        &format!("(event {id})"),
        &format!("--before {id}"),
        "replay 400 commands",
    ]);
    console
}

/// The hint skips a repeated flush.
fn hint_skips_a_repeated_flush(cluster: &Cluster, server: &Server, listing: &Listing) {
    server.run("FLUSHALL");
    let text = wait::until("the repeated flush", || {
        Some(cluster.ctl(["events", SOURCE]).stderr).filter(|text| text.contains("5 events"))
    });
    assert!(text.contains(&format!("--before {} ", listing.id(3))), "{text}");
    assert!(text.contains("only FLUSHALL and FLUSHDB"), "{text}");
}

fn restore(cluster: &Cluster, parent: &Path, name: &str, options: &str) -> (Output, PathBuf) {
    let dir = parent.join(name);
    (
        ctl(
            cluster,
            &format!("restore {SOURCE} --to {} {options}", dir.display()),
        ),
        dir,
    )
}
