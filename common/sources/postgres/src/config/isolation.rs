//! Classifies the settings that reach outside a server's data directory, and isolates a copy from its original.
//!
//! Restored copies, scratch servers, drills and trial starts all use [`OUTSIDE_SETTINGS`]. An end-to-end test fails if
//! a supported version has a setting that is neither classified here nor listed there as internal.

use crate::{PgError, SettingsFile};
use std::path::{Component, Path};

/// The prefix of the settings that record what isolation has overridden. Each holds the previous value in
/// `postgresql.auto.conf`, or is empty if there was none. A period in the overridden name is written as `__`.
pub const SAVED_PREFIX: &str = "holdfast.saved_";
const LOG_DIRECTORY: &str = "log_directory";
const WORKERS: &str = "max_worker_processes";
const SUBSCRIPTION_WORKERS: &str = "max_logical_replication_workers";

/// How a setting that reaches outside the data directory is treated in a copy.
#[derive(Debug, Clone, Copy)]
pub enum Handling {
    /// It always gets this value.
    Disabled(&'static str),
    /// It gets this value if the function finds that its own value uses a file or service of the host. A server in the
    /// original's own data directory keeps it.
    Confined(&'static str, fn(&str) -> bool),
    /// It is an address, which a copy must not take from its original. It gets this value in a copy that outlasts its restore.
    Private(&'static str),
    /// It controls the background workers of extensions, which do not start.
    Workers,
    /// The restore replaces or removes it.
    Rewritten,
    /// It has no effect, because another setting is isolated.
    Inactive,
    /// It is kept, because clients need it or because it only reads from the host.
    Kept,
}

/// Every setting of PostgreSQL 13 to 19 that names or enables a file, program, address or service outside the data
/// directory.
#[rustfmt::skip]
pub const OUTSIDE_SETTINGS: &[(Handling, &[&str])] = &[
    // A copy must neither archive WAL into the original's journal nor consume the changes that publishers hold for the
    // original's subscriptions.
    (Handling::Disabled("off"), &["archive_mode"]),
    (Handling::Disabled("0"), &[SUBSCRIPTION_WORKERS]),
    (Handling::Confined("off", is_on), &["bonjour", "jit_profiling_support"]),
    (Handling::Confined("external.pid", leaves_directory), &["external_pid_file"]),
    (Handling::Confined("holdfast_log", leaves_directory), &[LOG_DIRECTORY]),
    (Handling::Confined("postgresql-%Y-%m-%d_%H%M%S.log", leaves_directory), &["log_filename"]),
    (Handling::Confined("stderr", names_syslog), &["log_destination"]),
    (Handling::Confined("pg_stat_tmp", leaves_directory), &["stats_temp_directory"]),
    (Handling::Private(""), &["listen_addresses"]),
    (Handling::Private("."), &["unix_socket_directories"]),
    (Handling::Workers, &[WORKERS, "shared_preload_libraries"]),
    (Handling::Rewritten, &[
        "archive_cleanup_command", "config_file", "data_directory", "hba_file", "ident_file", "primary_conninfo",
        "primary_slot_name", "promote_trigger_file", "recovery_end_command", "restore_command",
        "synchronous_standby_names",
    ]),
    (Handling::Inactive, &[
        "archive_command", "archive_library", "archive_timeout", "bonjour_name", "event_source", "hot_standby_feedback",
        "max_parallel_apply_workers_per_subscription", "max_sync_workers_per_subscription", "sync_replication_slots",
        "syslog_facility", "syslog_ident", "syslog_sequence_numbers", "syslog_split_messages",
        "wal_receiver_create_temp_slot",
    ]),
    (Handling::Kept, &[
        // Authentication, and details of the addresses.
        "gss_accept_delegation", "hosts_file", "krb_server_keyfile", "log_hostname", "port", "ssl",
        "ssl_ca_file", "ssl_cert_file", "ssl_crl_dir", "ssl_crl_file", "ssl_dh_params_file", "ssl_key_file",
        "ssl_passphrase_command", "ssl_sni", "unix_socket_group", "unix_socket_permissions",
        // Installed code, which runs only in a client's session.
        "dynamic_library_path", "extension_control_path", "extension_destdir", "jit_provider", "local_preload_libraries",
        "oauth_validator_libraries", "output_plugin_libraries", "session_preload_libraries",
        // Tablespaces are restored with the cluster.
        "default_tablespace", "temp_tablespaces",
    ]),
];

/// Preloaded libraries that have no background worker, or only one that works inside the data directory.
const PASSIVE_LIBRARIES: [&str; 12] = [
    "auth_delay",
    "auto_explain",
    "passwordcheck",
    "pg_hint_plan",
    "pg_prewarm",
    "pg_qualstats",
    "pg_stat_kcache",
    "pg_stat_monitor",
    "pg_stat_statements",
    "pg_wait_sampling",
    "pgaudit",
    "plpgsql",
];
/// Libraries whose jobs stop if this setting is 0.
const JOB_LIMITS: [(&str, &str); 2] = [
    ("pg_cron", "cron.max_running_jobs"),
    ("timescaledb", "timescaledb.max_background_workers"),
];

/// The settings that keep a temporary server of this major version inside its directory, whatever its files specify.
pub fn isolating_settings(major: u32) -> impl Iterator<Item = (&'static str, &'static str)> {
    /// The last version with `stats_temp_directory`.
    const STATS_DIRECTORY_UNTIL: u32 = 14;
    classified()
        .filter(move |(name, _)| *name != "stats_temp_directory" || major <= STATS_DIRECTORY_UNTIL)
        .filter_map(|(name, handling)| match handling {
            Handling::Disabled(value) | Handling::Confined(value, _) => Some((name, value)),
            _ => None,
        })
}

/// Whether a Boolean setting is true. PostgreSQL accepts any unambiguous prefix of `true` and `yes`.
pub fn is_on(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text == "on" || text == "1" || text.starts_with(['t', 'y'])
}

/// What isolating a copy has changed, besides the settings that are always disabled.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Isolation {
    /// The overridden settings, with their new values.
    pub overridden: Vec<(&'static str, &'static str)>,
    /// The preloaded libraries whose background workers or jobs do not run.
    pub stopped: Vec<String>,
}

/// The data directory of a restored server.
#[derive(Debug, Clone, Default)]
pub struct Location {
    /// Whether it has the path of the original's data directory.
    pub is_original: bool,
    /// Whether it is on the original's host.
    pub is_original_host: bool,
    /// The names of the symbolic links directly in it.
    pub links: Vec<String>,
}

/// How a copy replays WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replay {
    /// Without recovery settings, as after a crash.
    Crash,
    /// To a target, without having to answer queries meanwhile.
    Archive,
    /// To a target at which it answers queries.
    HotStandby,
}

/// Isolates a copy in `auto`. A setting is overridden only if it would reach outside, so that most copies keep features
/// such as parallel queries.
pub(super) fn isolate(
    auto: &mut SettingsFile,
    main: &SettingsFile,
    replay: Replay,
    location: &Location,
) -> Result<Isolation, PgError> {
    let value = |name: &str| auto.get(name).or_else(|| main.get(name)).unwrap_or_default();
    let mut isolation = Isolation::default();
    let logs = Some(value(LOG_DIRECTORY)).filter(|path| !path.is_empty());
    let logs = Path::new(logs.as_deref().unwrap_or("log"));
    let logs_through_link =
        is_on(&value("logging_collector")) && location.links.iter().any(|link| logs.starts_with(link));
    for (name, handling) in classified() {
        if let Handling::Confined(confined, is_outside) = handling
            && !location.is_original
            && (is_outside(&value(name)) || (name == LOG_DIRECTORY && logs_through_link))
        {
            isolation.overridden.push((name, confined));
        }
    }
    for library in active_libraries(&value("shared_preload_libraries")) {
        let limit = JOB_LIMITS.iter().find(|(name, _)| *name == library);
        // A hot standby refuses to start with fewer worker slots than its primary had.
        match (replay, limit) {
            (Replay::HotStandby, None) => {}
            (Replay::HotStandby, Some((_, limit))) => {
                isolation.overridden.push((*limit, "0"));
                isolation.stopped.push(library);
            }
            _ => isolation.stopped.push(library),
        }
    }
    if replay != Replay::HotStandby && !isolation.stopped.is_empty() {
        isolation.overridden.push((WORKERS, "0"));
        if replay == Replay::Archive {
            isolation.overridden.push(("hot_standby", "off"));
        }
    }
    if let Some(own) = auto.get(SUBSCRIPTION_WORKERS) {
        auto.set(&saved_name(SUBSCRIPTION_WORKERS), &own)?;
    }
    for (name, value) in &isolation.overridden {
        auto.set(&saved_name(name), &auto.get(name).unwrap_or_default())?;
        auto.set(name, value)?;
    }
    for (name, handling) in classified() {
        if let Handling::Disabled(value) = handling {
            auto.set(name, value)?;
        }
    }
    Ok(isolation)
}

/// Gives a copy its own address, at which production's clients do not reach it.
pub(super) fn make_private(auto: &mut SettingsFile) -> Result<(), PgError> {
    for (name, handling) in classified() {
        if let Handling::Private(value) = handling
            && auto.get(name).as_deref() != Some(value)
        {
            auto.set(&saved_name(name), &auto.get(name).unwrap_or_default())?;
            auto.set(name, value)?;
        }
    }
    Ok(())
}

/// Keeps a replacement's subscriptions from running. [`lift`] undoes this.
pub(super) fn stop_subscriptions(auto: &mut SettingsFile) -> Result<(), PgError> {
    let own = auto.get(SUBSCRIPTION_WORKERS).unwrap_or_default();
    auto.set(&saved_name(SUBSCRIPTION_WORKERS), &own)?;
    auto.set(SUBSCRIPTION_WORKERS, "0")
}

/// Undoes [`isolate`] in the backup of a copy. `is_marked` tells whether that server was still marked as a copy.
/// Settings that were changed after the isolation are retained.
pub(super) fn lift(auto: &mut SettingsFile, is_marked: bool) -> Result<(), PgError> {
    let saved: Vec<String> = auto
        .names()
        .filter(|name| name.starts_with(SAVED_PREFIX))
        .collect();
    for saved_name in saved {
        let name = saved_name[SAVED_PREFIX.len()..].replace("__", ".");
        let isolated = match classified().find(|(known, _)| *known == name) {
            Some((
                _,
                Handling::Disabled(value) | Handling::Confined(value, _) | Handling::Private(value),
            )) => value,
            _ if name == "hot_standby" => "off",
            _ => "0",
        };
        if auto.get(&name).is_some_and(|value| value == isolated) {
            match auto.get(&saved_name).filter(|value| !value.is_empty()) {
                Some(value) => auto.set(&name, &value)?,
                None => auto.remove(|found| found == name),
            }
        }
        auto.remove(|found| found == saved_name);
    }
    for (name, handling) in classified().filter(|_| is_marked) {
        if matches!(handling, Handling::Disabled(value) if auto.get(name).as_deref() == Some(value)) {
            auto.remove(|found| found == name);
        }
    }
    Ok(())
}

fn classified() -> impl Iterator<Item = (&'static str, Handling)> {
    (OUTSIDE_SETTINGS.iter()).flat_map(|(handling, names)| names.iter().map(move |name| (*name, *handling)))
}

fn saved_name(name: &str) -> String {
    format!("{SAVED_PREFIX}{}", name.replace('.', "__"))
}

/// The names of the libraries in `shared_preload_libraries` that may have background workers.
fn active_libraries(list: &str) -> Vec<String> {
    let paths = list.split(',').map(|entry| entry.trim().trim_matches('"'));
    let names = paths.filter_map(|path| Path::new(path).file_stem()?.to_str());
    names
        .filter(|name| !PASSIVE_LIBRARIES.contains(name))
        .map(str::to_owned)
        .collect()
}

fn leaves_directory(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    parts.any(|part| matches!(part, Component::RootDir | Component::ParentDir))
}

fn names_syslog(list: &str) -> bool {
    list.to_ascii_lowercase().contains("syslog")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> SettingsFile {
        SettingsFile::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn only_settings_that_reach_outside_are_overridden() {
        let cron = "shared_preload_libraries = 'pg_stat_statements, \"$libdir/pg_cron.so\", pg_net'";
        #[rustfmt::skip]
        let cases: [(&str, Replay, bool, &[&str]); 9] = [
            ("shared_preload_libraries = 'auto_explain'\nlog_directory = 'logs'", Replay::Archive, false, &[]),
            (cron, Replay::Crash, true, &[WORKERS]),
            (cron, Replay::Archive, false, &[WORKERS, "hot_standby"]),
            (cron, Replay::HotStandby, false, &["cron.max_running_jobs"]),
            ("log_directory = '../log'\nbonjour = yes", Replay::Crash, false, &["bonjour", "log_directory"]),
            ("logging_collector = on", Replay::Crash, false, &["log_directory"]),
            ("log_directory = '/var/log'", Replay::Crash, true, &[]),
            ("External_Pid_File '/run/pg.pid'", Replay::Crash, false, &["external_pid_file"]),
            ("log_destination = 'csvlog,SYSLOG'", Replay::Crash, false, &["log_destination"]),
        ];
        for (main, replay, is_original, expected) in cases {
            let location = Location {
                is_original,
                is_original_host: false,
                links: vec!["log".into()],
            };
            let isolation = isolate(&mut file(""), &file(main), replay, &location).unwrap();
            let names: Vec<&str> = isolation.overridden.iter().map(|(name, _)| *name).collect();
            assert_eq!(names, expected, "{main}");
        }
    }

    #[test]
    fn lifting_restores_the_previous_values() {
        let own = "max_worker_processes = '32'\nmax_logical_replication_workers = '9'\nexternal_pid_file = '/run/a'\n";
        let main = file("shared_preload_libraries = pg_cron\nlog_directory = '/var/log'");
        for replay in [Replay::Archive, Replay::HotStandby] {
            let mut auto = file(own);
            isolate(&mut auto, &main, replay, &Location::default()).unwrap();
            lift(&mut auto, true).unwrap();
            assert_eq!(auto.names().count(), 3);
            assert!(
                file(own)
                    .names()
                    .all(|name| auto.get(&name) == file(own).get(&name))
            );
        }
        let mut changed = file("holdfast.saved_max_worker_processes = ''\nmax_worker_processes = 4\n");
        lift(&mut changed, false).unwrap();
        assert_eq!(changed, file("max_worker_processes = 4\n"));
    }
}
