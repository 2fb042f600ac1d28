//! The address of Patroni's REST API that `protect postgres` records, and the agent's query for the leader.

use super::{failovers::protect, hosts::Hosts, patroni::Patroni, setup::SOURCE};
use std::fs;

#[test]
fn the_address_of_the_nodes_own_patroni_is_recorded() {
    let patroni = Patroni::start(1);
    let (node, hosts) = (&patroni.nodes[0], Hosts::start(&["db1"]));
    let _ = hosts.protect("db1", &node.data(), "").ok();

    let config = fs::read_to_string(node.dir.join("config.yml")).unwrap();
    let (_, rest) = config.split_once("restapi: {listen: \"").unwrap();
    let expected = format!("patroni_url = \"http://{}\"", rest.split('"').next().unwrap());
    let settings = fs::read_to_string(hosts.dir("db1").join("agent.d/source-postgres.toml")).unwrap();
    assert!(settings.contains(&expected), "{settings}");
}

#[test]
fn a_second_primary_is_followed_once_patroni_makes_it_the_leader() {
    let mut patroni = Patroni::start(2);
    let hosts = protect(&patroni);
    let _ = patroni.ctl("pause --wait").ok();
    patroni.nodes[1].query("SELECT pg_promote()").unwrap();
    patroni.nodes[1].query("CREATE TABLE later AS SELECT 7").unwrap();
    hosts.await_node("db2", "role", "copy");

    // Without Patroni's answer, a copy that has no standbys would remain one.
    patroni.nodes[0].stop();
    patroni.nodes[0].crash();
    hosts.await_protected(SOURCE, "db2");
    assert_eq!(hosts.query_copy(SOURCE, "TABLE later"), "7");
}
