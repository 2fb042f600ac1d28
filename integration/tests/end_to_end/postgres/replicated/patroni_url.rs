//! The address of Patroni's REST API that `protect postgres` records.

use super::{hosts::Hosts, patroni::Patroni};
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
