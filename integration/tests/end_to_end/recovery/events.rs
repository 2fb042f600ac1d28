//! Tests `events` and `restore --before` with real servers.
//!
//! Expected exit codes: 2 is invalid usage, and 10 is not found.

mod bases;
mod cache;
mod day;
mod files;
mod postgres;
mod redis;
mod sizes;

use holdfast_integration::harness::Cluster;
use serde_json::Value;

/// The result of `events`.
struct Listing(Value);

impl Listing {
    fn of(cluster: &Cluster, source: &str, options: &[&str]) -> Self {
        let command = [&["events", source, "-o", "json"], options].concat();
        Self(cluster.ctl(command).ok().json())
    }

    fn items(&self) -> &[Value] {
        self.0["items"].as_array().unwrap()
    }

    fn id(&self, index: usize) -> &str {
        self.items()[index]["id"].as_str().unwrap()
    }

    /// For each event, the kind and name of its damage.
    fn summary(&self) -> Vec<String> {
        let describe = |item: &Value| {
            let all = std::iter::once(item).chain(item["others"].as_array().unwrap());
            let parts = all.map(|damage| {
                ["kind", "name"]
                    .map(|key| damage[key].as_str().unwrap())
                    .join(" ")
            });
            parts.collect::<Vec<_>>().join(", ")
        };
        self.items().iter().map(describe).collect()
    }

    fn not_scanned(&self) -> String {
        self.0["not_scanned"].to_string()
    }
}
