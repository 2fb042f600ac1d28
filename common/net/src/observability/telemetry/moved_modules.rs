//! Translates log filters that name a module by its path in an earlier version, so that they keep working.

/// On each line, a path in version 0.1.0 and the one in version 0.2.0.
const MOVED_IN_0_2: &str = "\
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

/// On each line, a path in version 0.2.0 and the one in version 0.3.0. Modules that log nothing are omitted.
const MOVED_IN_0_3: &str = "\
holdfast_agent holdfast_engine
holdfast_agent::sources::files holdfast_driver_files::source
holdfast_agent::sources::git holdfast_driver_git::source
holdfast_agent::sources::postgres holdfast_driver_postgres::source
holdfast_agent::sources::redis holdfast_driver_redis::source
holdfast_agent::sources::volumes holdfast_driver_volumes::source
holdfast_restore:: holdfast_restore_core::
holdfast_restore::kinds::bucket holdfast_driver_bucket::restore
holdfast_restore::kinds::command holdfast_restore_core::command
holdfast_restore::kinds::git holdfast_driver_git::restore
holdfast_restore::kinds::postgres holdfast_driver_postgres::restore
holdfast_restore::kinds::redis holdfast_driver_redis::restore
holdfast_restore::undo::postgres holdfast_driver_dump::undo";

/// On each line, a path in version 0.3.0 and the current one.
const MOVED_IN_0_4: &str = "\
holdfast_agent::actions holdfast_driver_postgres::jobs::standby
holdfast_agent::resources holdfast_engine::resources
holdfast_agent::restore::job holdfast_engine::restore_job
holdfast_agent::restore::test_restore holdfast_driver_postgres::jobs::test_restore
holdfast_agent::restore::test_restore holdfast_engine::test_restore";

/// Repeats each directive that covers a moved module with the current path of that module.
pub(super) fn extend_filter(filter: &str) -> String {
    let moves = [MOVED_IN_0_2, MOVED_IN_0_3, MOVED_IN_0_4].into_iter();
    moves.fold(filter.to_owned(), |filter, moves| translate(&filter, moves))
}

/// Prepends the translated directives to `filter`. The last directive for a target takes effect, so the order is:
/// translations of short paths, translations of long paths, and the original directives.
fn translate(filter: &str, moves: &str) -> String {
    let mut originals: Vec<(&str, &str)> = filter
        .split(',')
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    originals.sort_by_key(|(target, _)| target.len());
    let mut directives = Vec::new();
    for (target, setting) in originals {
        for (old, new) in moves.lines().filter_map(|line| line.split_once(' ')) {
            let is_parent = old
                .strip_prefix(target)
                .is_some_and(|rest| rest.starts_with("::"));
            if let Some(rest) = target.strip_prefix(old) {
                directives.push(format!("{new}{rest}{setting}"));
            } else if is_parent && !new.starts_with(target) {
                directives.push(format!("{new}{setting}"));
            }
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The level that the extended filter sets for `module`: that of the last directive with the longest matching path.
    fn level(filter: &str, module: &str) -> Option<String> {
        extend_filter(filter)
            .split(',')
            .filter_map(|directive| directive.split_once('='))
            .filter(|(target, _)| module.starts_with(target))
            .max_by_key(|(target, _)| target.len())
            .map(|(_, level)| level.to_owned())
    }

    #[test]
    fn only_directives_for_moved_modules_are_repeated() {
        for filter in ["", "info,holdfast_controller=debug", "holdfast=debug"] {
            assert_eq!(extend_filter(filter), filter);
        }
        assert_eq!(
            extend_filter("holdfast_controller::gc::mark=debug,warn"),
            "holdfast_controller::storage::gc::mark=debug,holdfast_controller::gc::mark=debug,warn"
        );
    }

    #[test]
    fn earlier_paths_cover_the_modules_that_moved_to_other_crates() {
        let wal = "holdfast_driver_postgres::source::wal::archive";
        for (target, module) in [
            ("holdfast_agent", "holdfast_engine::journal"),
            ("holdfast_agent", wal),
            ("holdfast_agent::sources", wal),
            ("holdfast_agent::wal", wal),
            ("holdfast_agent::git", "holdfast_engine::selection::git"),
            ("holdfast_restore", "holdfast_driver_redis::restore::server"),
            ("holdfast_restore::place", "holdfast_restore_core::files"),
        ] {
            let level = level(&format!("info,{target}=debug"), module);
            assert_eq!(level.as_deref(), Some("debug"), "{target}");
        }
        assert_eq!(level("holdfast_agent::journal=debug", wal), None);
    }

    #[test]
    fn specific_and_current_paths_take_precedence() {
        for (target, module) in [
            ("holdfast_agent::sources::git", "holdfast_driver_git::source"),
            ("holdfast_engine", "holdfast_engine::journal"),
        ] {
            let level = level(&format!("{target}=off,holdfast_agent=debug"), module);
            assert_eq!(level.as_deref(), Some("off"), "{target}");
        }
    }
}
