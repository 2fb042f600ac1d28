//! Translates log filters that name a top-level module by its path in version 0.1.0, so that they keep working.

/// On each line, a path in version 0.1.0 and the current one.
const MOVED: &str = "\
holdfast_agent::backup holdfast_agent::jobs::backup
holdfast_agent::files holdfast_agent::selection
holdfast_agent::git holdfast_agent::selection::git
holdfast_agent::postgres holdfast_agent::sources::postgres
holdfast_agent::restore_service holdfast_agent::restore::service
holdfast_agent::source_restore holdfast_agent::restore::by_kind
holdfast_agent::test_restore holdfast_agent::restore::test_restore
holdfast_agent::wal holdfast_agent::sources::postgres::wal
holdfast_controller::catalog holdfast_controller_catalog::store
holdfast_controller::certificate holdfast_controller::startup::certificate
holdfast_controller::copies holdfast_controller::storage::catalog_backup
holdfast_controller::drills holdfast_controller::recovery::drills
holdfast_controller::gauges holdfast_controller::metrics
holdfast_controller::gc holdfast_controller::storage::gc
holdfast_controller::index holdfast_controller_catalog::index
holdfast_controller::ingest holdfast_controller::storage::ingest
holdfast_controller::open_store holdfast_controller::startup::open_store
holdfast_controller::raft holdfast_controller_catalog::raft
holdfast_controller::root_damage holdfast_controller::storage::root_damage
holdfast_controller::session holdfast_controller::data::session
holdfast_controller::sites holdfast_controller::storage::replicas
holdfast_controller::upkeep holdfast_controller::storage::store_maintenance
holdfast_controller::verify holdfast_controller::storage::verify
holdfast_net::metrics holdfast_net::observability::metrics
holdfast_net::notify holdfast_net::host::notify
holdfast_net::shutdown holdfast_net::host::shutdown
holdfast_net::telemetry holdfast_net::observability::telemetry
holdfast_net::trace holdfast_net::observability::trace
holdfast_restore::chunks holdfast_restore::read::chunks
holdfast_restore::command holdfast_restore::kinds::command
holdfast_restore::git holdfast_restore::kinds::git
holdfast_restore::place holdfast_restore::files
holdfast_restore::postgres holdfast_restore::kinds::postgres
holdfast_restore::redis holdfast_restore::kinds::redis
holdfast_restore::source holdfast_restore::read::source";

/// Repeats each directive that names a moved module with the current path of that module.
pub(super) fn extend_filter(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        directives.push(directive.to_owned());
        for (old, new) in MOVED.lines().filter_map(|line| line.split_once(' ')) {
            directives.extend(directive.strip_prefix(old).map(|rest| format!("{new}{rest}")));
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directives_for_moved_modules_are_repeated() {
        assert_eq!(
            extend_filter("info,holdfast_agent=debug"),
            "info,holdfast_agent=debug"
        );
        assert_eq!(
            extend_filter("holdfast_controller::gc::mark=debug,warn"),
            "holdfast_controller::gc::mark=debug,holdfast_controller::storage::gc::mark=debug,warn"
        );
    }
}
