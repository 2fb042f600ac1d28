//! Lists the replicas that could replace an instance's primaries.

use crate::{Address, Client, Info, topology::Topology, upstream::real_replicas};
use holdfast_core::limits::LISTED_REPLICAS_MAX;
use std::collections::BTreeSet;

/// The replicas that are connected to the primary of any shard, as `IP:PORT`. Returns `None` if they are unknown.
pub fn list(client: &Client, topology: &Topology) -> Option<Vec<String>> {
    let states = topology.shards.iter().map(|shard| {
        client
            .connect(&shard.primary)
            .and_then(|mut primary| primary.info())
            .inspect_err(|error| tracing::warn!(%error, "cannot list the Redis server's replicas"))
            .ok()
    });
    merge(states)
}

/// The replicas in one server's reply to `INFO`, in the form of [`list`].
pub fn of(info: &Info) -> Option<Vec<String>> {
    merge([Some(info.clone())])
}

/// Merges the primaries' replies to `INFO`, where `None` is a failed query.
fn merge(states: impl IntoIterator<Item = Option<Info>>) -> Option<Vec<String>> {
    let mut addresses = BTreeSet::new();
    let mut is_complete = true;
    for state in states {
        let Some(info) = state else {
            is_complete = false;
            continue;
        };
        // A replica does not list the other replicas of its primary.
        is_complete &= info.text("role") == "master";
        for replica in real_replicas(&info) {
            match address(replica) {
                Some(address) => addresses.extend([address.to_string()]),
                None => is_complete = false,
            }
        }
    }
    // An incomplete list still proves that there are replicas, unless it is empty.
    (is_complete || !addresses.is_empty()).then(|| addresses.into_iter().take(LISTED_REPLICAS_MAX).collect())
}

/// The address in a description such as `ip=10.0.0.2,port=6379,state=online`.
fn address(replica: &str) -> Option<Address> {
    let field = |prefix: &str| replica.split(',').find_map(|field| field.strip_prefix(prefix));
    Some(Address::Tcp(field("ip=")?.into(), field("port=")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICA: &str = "ip=10.0.0.2,port=6379,state=online,offset=7,lag=0";

    fn info(role: &str, replicas: &[&str]) -> Info {
        let mut text = format!("role:{role}\r\nconnected_slaves:{}\r\n", replicas.len());
        for (index, replica) in replicas.iter().enumerate() {
            text.push_str(&format!("slave{index}:{replica}\r\n"));
        }
        Info::parse(&text)
    }

    #[test]
    fn the_replicas_of_all_shards_are_listed_by_address() {
        let first = info("master", &["ip=fd00::3,port=6380,state=wait_bgsave"]);
        let second = info("master", &[REPLICA]);
        assert_eq!(
            merge([Some(first), Some(second)]).unwrap(),
            ["10.0.0.2:6379", "[fd00::3]:6380"]
        );
    }

    #[test]
    fn the_links_of_agents_are_not_replicas() {
        let links = ["ip=::1,port=0,state=online", "ip=::1,port=65536,state=online"];
        assert_eq!(merge([Some(info("master", &links))]), Some(Vec::new()));
    }

    #[test]
    fn a_followed_server_reveals_a_replica_that_is_attached_later() {
        let link = "ip=127.0.0.1,port=0,state=online";
        assert_eq!(of(&info("master", &[link])), Some(Vec::new()));
        assert_eq!(of(&info("master", &[link, REPLICA])).unwrap(), ["10.0.0.2:6379"]);
        assert_eq!(of(&info("slave", &[link])), None);
    }

    #[test]
    fn an_incomplete_list_is_never_empty() {
        assert_eq!(merge([None, Some(info("master", &[]))]), None);
        assert_eq!(merge([Some(info("slave", &[]))]), None);
        assert_eq!(merge([Some(info("master", &["state=online"]))]), None);
        assert_eq!(
            merge([None, Some(info("master", &[REPLICA]))]).unwrap(),
            ["10.0.0.2:6379"]
        );
    }

    #[test]
    fn the_list_is_bounded() {
        let states = (7000..7100).map(|port| Some(info("master", &[&format!("ip=10.0.0.2,port={port}")])));
        assert_eq!(merge(states).unwrap().len(), LISTED_REPLICAS_MAX);
    }
}
