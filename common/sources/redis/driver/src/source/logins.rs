//! Finds the replicas of a Sentinel group on which the agent cannot log in. ACL users are not replicated.

use holdfast_engine::{config::drop_in, sources::finding};
use holdfast_proto::v1::CheckFinding;
use holdfast_redis::{
    Client, InstanceConfig, KIND,
    topology::{Mode, Topology},
};

/// Tries each replica that Sentinel considers to be up.
pub(super) fn check(client: &Client, instance: &InstanceConfig, topology: &Topology) -> Vec<CheckFinding> {
    let group = topology.shards.iter().filter(|_| topology.mode == Mode::Sentinel);
    let findings = group.flat_map(|shard| shard.replicas()).filter_map(|address| {
        let error = client
            .connect(address)
            .and_then(|mut server| server.info())
            .err()?;
        let fix = match error.code() {
            Some(_) => drop_in::repair_advice(KIND, instance.password_file.as_deref())
                .unwrap_or_else(|| "create the agent's user on that server".into()),
            None => "make that server reachable from the agent's host".into(),
        };
        let why = format!(
            "the agent cannot log in on {address}, so a failover to it would stop the backups: {error}"
        );
        Some(finding("login", why, fix))
    });
    findings.collect()
}
