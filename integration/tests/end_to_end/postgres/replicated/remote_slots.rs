//! The slots of `protect postgres --url` on a server that Patroni manages.

use super::{
    hosts::Hosts,
    patroni::{Patroni, psql},
};
use holdfast_integration::{harness::Output, wait};
use std::fs;

const CONFIG: &str = "postgresql:
  parameters: {wal_level: logical, max_slot_wal_keep_size: 1GB}
  pg_hba: [local all all trust, host all all 127.0.0.0/8 trust, host replication all 127.0.0.0/8 trust]
";

/// Starts a server that permits both methods. Its role `backup` cannot read files.
fn start() -> (Patroni, Hosts) {
    let patroni = Patroni::start(1);
    let node = &patroni.nodes[0];
    fs::write(node.dir.join("patch.yml"), CONFIG).unwrap();
    let _ = patroni.ctl("edit-config --force --quiet --apply patch.yml").ok();
    wait::until("Patroni to apply the change", || {
        node.query("SHOW max_slot_wal_keep_size")
            .filter(|limit| limit == "1GB")
    });
    let _ = patroni.ctl("restart shop --force").ok();
    wait::until("the restart", || {
        node.query("SHOW wal_level")
            .filter(|level| level == "logical" && node.is_primary())
    });
    let statements = [
        "CREATE ROLE backup LOGIN REPLICATION IN ROLE pg_read_all_settings",
        "CREATE TABLE orders (id int PRIMARY KEY)",
    ];
    psql(&patroni.connection(), &statements).unwrap();
    (patroni, Hosts::start(&["db1"]))
}

fn protect(patroni: &Patroni, hosts: &Hosts, role: &str, options: &str) -> Output {
    let node = &patroni.nodes[0];
    let port = node.query("SHOW port").unwrap();
    let url = format!("postgresql://{role}@{}:{port}/postgres", node.address);
    hosts.agent("db1", &format!("protect postgres --url {url} --yes {options}"))
}

/// Waits until `check` asks for the entry in `ignore_slots`, or no longer does, and returns its report.
fn await_advice(hosts: &Hosts, source: &str, is_expected: bool) -> String {
    wait::until("the advice about ignore_slots to change", || {
        let report = hosts.ctl(&format!("check {source}")).text();
        (report.contains("ignore_slots") == is_expected).then_some(report)
    })
}

#[test]
fn a_logical_slot_is_listed_in_patroni_until_the_set_up_is_undone() {
    let (patroni, hosts) = start();
    let source = "db1/postgres-postgres";
    let _ = protect(&patroni, &hosts, "postgres", "--method logical").ok();
    let slots = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";
    let entry = format!("name: {}", patroni.nodes[0].query(slots).unwrap());
    assert!(patroni.ctl("show-config").ok().text().contains(&entry));
    await_advice(&hosts, source, false);

    let _ = patroni
        .ctl("edit-config --force --quiet -s ignore_slots=null")
        .ok();
    assert!(await_advice(&hosts, source, true).contains(&entry));
    let _ = protect(&patroni, &hosts, "postgres", "--method logical").ok();
    await_advice(&hosts, source, false);

    let _ = protect(&patroni, &hosts, "postgres", "--undo").ok();
    assert!(!patroni.ctl("show-config").ok().text().contains("holdfast"));
}

#[test]
fn a_role_that_cannot_read_the_list_is_asked_for_a_confirmation() {
    let (patroni, hosts) = start();
    let source = "db1/postgres";
    let _ = protect(&patroni, &hosts, "backup", "--method physical").ok();
    await_advice(&hosts, source, false);

    let removal = "edit-config --force --quiet -p holdfast_db1_postgres.ignored=null";
    let _ = patroni.ctl(removal).ok();
    let report = await_advice(&hosts, source, true);
    let (_, command) = report.rsplit_once("patronictl ").unwrap();
    let _ = patroni
        .ctl(&format!("{} --force", command.lines().next().unwrap().trim()))
        .ok();
    await_advice(&hosts, source, false);
}
