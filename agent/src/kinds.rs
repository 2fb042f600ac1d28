//! Selects the driver for each source kind that this agent supports. See
//! `common/sources/README.md`.

use crate::check_config::CHECKS;
use holdfast_core::Result;
use holdfast_driver_postgres::config::CLUSTERS;
use holdfast_engine::{
    config::{AnyTable, Config, Tables},
    driver::AgentDriver,
    job_context::JobContext,
    sources::{SourceKind, Work, unsupported},
};
use holdfast_restore::Snapshot;
use std::{path::Path, sync::LazyLock};

/// Returns the driver of a kind.
pub(crate) fn driver(kind: &str) -> Result<&'static dyn AgentDriver> {
    holdfast_drivers::agent(kind).ok_or_else(|| unsupported(kind))
}

/// The tables of `agent.toml`.
pub(crate) fn tables() -> Tables {
    static TABLES: LazyLock<Vec<&dyn AnyTable>> = LazyLock::new(|| {
        let of_kinds = drivers().into_iter().flat_map(AgentDriver::tables);
        of_kinds.chain([&CHECKS as &dyn AnyTable]).collect()
    });
    &TABLES
}

/// Reads `agent.toml` and its drop-in files.
pub fn load_config(path: &Path) -> Result<Config> {
    Config::load(path, tables())
}

/// Whether a restore of this snapshot may create setuid programs, devices and file capabilities.
///
/// They grant nothing new if this host made the snapshot. The controllers accept a source's snapshots only from its
/// agent, so the agent's name is normally enough; the signing key changes each time the agent joins. A database source
/// can also accept snapshots from its members, so for such a source the signer must match too.
pub(crate) fn restores_privileges(context: &JobContext, snapshot: &Snapshot) -> bool {
    let root = &snapshot.root().clear;
    let may_have_members = CLUSTERS
        .of(&context.config)
        .iter()
        .any(|(name, cluster)| match &cluster.source {
            Some(source) => *source == root.source,
            None => *name == root.source.source,
        })
        || drivers()
            .iter()
            .any(|driver| driver.may_have_members(&context.config, &root.source));
    let is_own = root.source.agent == context.state.membership.name
        && (root.signer == context.state.signing.public() || !may_have_members);
    is_own || context.config.restore_foreign_privileges
}

/// The drivers of all kinds.
pub(crate) fn drivers() -> Vec<&'static dyn AgentDriver> {
    holdfast_specs::all()
        .filter_map(|kind| holdfast_drivers::agent(kind.name))
        .collect()
}

/// Returns the driver of the kind that a snapshot records, if it records one that this agent has.
pub(crate) fn driver_of(snapshot: &Snapshot) -> Option<&'static dyn AgentDriver> {
    holdfast_drivers::agent(snapshot.root().sealed.source_kind()?.as_str())
}

/// Like [`driver_of`], for the kind's restore targets.
pub(crate) fn targets_of(snapshot: &Snapshot) -> Option<&'static holdfast_kind::restore::Restore> {
    Some(&holdfast_specs::find(snapshot.root().sealed.source_kind()?.as_str())?.restore)
}

/// Selects the implementation of a source and validates its settings.
pub(crate) fn open(work: Work) -> Result<Box<dyn SourceKind>> {
    driver(work.kind())?.open(work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_proto::v1::SourceSpec;

    #[test]
    fn unknown_kinds_and_settings_are_rejected() {
        let opens = |kind: &str, settings: &str| {
            open(Work::Other(SourceSpec {
                kind: kind.into(),
                settings: settings.into(),
                members: Vec::new(),
                journal: String::new(),
            }))
            .is_ok()
        };
        assert!(opens("redis", "{}"));
        assert!(!opens("future", "{}"));
        assert!(!opens("redis", r#"{"future": true}"#));
    }
}
