//! Finds the scenarios that a changed file affects.

use std::path::Path;

/// Each row has the beginnings of paths, and the modules of scenarios that test them. The longest beginning applies.
/// Modules are relative to `integration/tests/end_to_end`, except for `mounts`.
const FOLDERS: &str = "\
agent/ common/engine/ common/process/: faults files jobs sources/contract streams mounts
agent/src/actions: recovery
agent/src/discovery agent/src/protect: sources/protect mounts/discovery
agent/src/restore common/engine/src/restore_job common/engine/src/test_restore: files monitoring/test_restores postgres/agent_restore postgres/test_restore recovery/plan_restores
common/client/ common/job/ controller/ctl/: interfaces recovery
common/core/ common/kind/ common/sources/ common/version/: interfaces sources/contract sources/example
common/fs/ common/restore/ common/sources/files/: files sources/verdicts/files stores/offline_restore mounts
common/inventory/: interfaces recovery mounts/units
common/net/ proto/: faults interfaces security released_data
common/notify/ deploy/monitoring/: monitoring
common/policy/ controller/src/policies controller/src/retention controller/src/scheduling: jobs streams/retention
common/recovery/ controller/src/recovery controller/ctl/src/commands/plan: recovery controllers/recovery_plans
common/repo/: files stores streams released_data
common/sources/bucket/: sources/bucket sources/contract/bucket sources/verdicts/bucket
common/sources/command/: sources/commands sources/contract/command sources/verdicts/command
common/sources/dump/: postgres/continuous postgres/dump postgres/masked sources/contract/postgres_dump sources/verdicts/postgres_dump sources/protect/remote
common/sources/git/: sources/git sources/contract/git sources/verdicts/git
common/sources/kubernetes/: sources/kubernetes
common/sources/logs/: sources/logs
common/sources/postgres/: postgres recovery/events recovery/undo sources/protect sources/verdicts/postgres
common/sources/postgres/driver/src/jobs: monitoring/test_restores postgres recovery
common/sources/redis/: sources/redis sources/contract/redis sources/verdicts/redis sources/protect/redis recovery/undo/redis
common/sources/volumes/: sources/volumes sources/verdicts/volumes
common/store/ controller/src/storage controller/ctl/src/commands/stores: stores controllers/bucket
controller/: controllers faults jobs security released_data
controller/ctl/src/commands/access controller/src/secrets: security
controller/ctl/src/commands/cluster controller/src/cluster: controllers
controller/ctl/src/commands/recover controller/ctl/src/commands/export: stores released_data sources/verdicts
controller/ctl/src/commands/restore: files postgres recovery sources/verdicts
controller/ctl/src/commands/status controller/src/anomalies controller/src/health: monitoring
agent/src/restore/undo controller/ctl/src/commands/undo controller/ctl/src/commands/events: recovery/events recovery/undo
controller/ctl/src/console: interfaces/console
controller/src/data: faults stores mounts/full_disk mounts/power_cut
controller/src/fleet controller/src/jobs: faults jobs
controller/src/metrics controller/src/problems: monitoring
controller/src/stream_tail: controllers/stream_tail postgres/wal streams
controller/ctl/src/commands/plan/host agent/src/restore/host integration/lost-host integration/readme.sh: mounts/units
integration/different-host integration/host-recovery.sh integration/same-host: mounts/units
deploy/ docs/first-day.md: controllers/quickstart controllers/shop interfaces/third_party_clients mounts/units";

/// How a changed file affects a scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Effect {
    Unrelated,
    /// The scenario tests the file's folder, or shares the file with its whole area.
    Related,
    /// The file is a part of the scenario.
    Changed,
}

/// Returns the effect of `file` on each of the scenarios' `modules`.
pub(crate) fn effects(file: &str, modules: &[String]) -> Vec<Effect> {
    match file.strip_prefix("integration/tests/") {
        Some(test_file) => effects_of_test_file(test_file, modules),
        None => {
            let related = related_modules(file);
            let effect = |module: &String| match related.iter().any(|parent| is_within(module, parent)) {
                true => Effect::Related,
                false => Effect::Unrelated,
            };
            modules.iter().map(effect).collect()
        }
    }
}

/// A file without scenarios, such as a fixture, belongs to the nearest module above it that has some.
fn effects_of_test_file(file: &str, modules: &[String]) -> Vec<Effect> {
    let has_scenarios = |parent: &&Path| modules.iter().any(|module| Path::new(module).starts_with(parent));
    let path = Path::new(file.trim_end_matches(".rs"));
    let owner = path.ancestors().find(has_scenarios).unwrap_or(Path::new(""));
    let depth = owner.components().count();
    // A whole area, such as `end_to_end/postgres`, would exceed the budget.
    let is_within_area = depth > 2;
    let effect = |module: &Path| {
        // If all scenarios of a test program were related, no changed folder would have priority.
        if depth < 2 || !module.starts_with(owner) {
            Effect::Unrelated
        } else if module == owner || is_within_area {
            Effect::Changed
        } else {
            Effect::Related
        }
    };
    modules.iter().map(Path::new).map(effect).collect()
}

/// Each beginning of a path in [`FOLDERS`], with its modules.
pub(crate) fn folders() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    let rows = FOLDERS.lines().filter_map(|row| row.split_once(": "));
    rows.flat_map(|(paths, modules)| paths.split(' ').map(|path| (path, modules.split(' ').collect())))
}

fn related_modules(file: &str) -> Vec<&'static str> {
    folders()
        .filter(|(path, _)| file.starts_with(path))
        .max_by_key(|(path, _)| path.len())
        .map(|(_, modules)| modules)
        .unwrap_or_default()
}

/// Whether `module` is `parent`, which is written as in [`FOLDERS`], or is below it.
pub(crate) fn is_within(module: &str, parent: &str) -> bool {
    Path::new(module.trim_start_matches("end_to_end/")).starts_with(parent)
}
