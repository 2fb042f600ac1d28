//! Derives the problems of a PostgreSQL server and its host from collected facts, each with the command or setting that
//! fixes it. It does no I/O.

use crate::source::Finding;
use holdfast_core::count_of;
use holdfast_engine::config::DEFAULT_SOCKET;
use holdfast_postgres::quote;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// More WAL files than this waiting to be archived are reported, because the archiver is lagging or failing.
const ARCHIVE_BACKLOG_MAX: usize = 64;
/// Transactions that remain unarchived for longer than this are reported. It is the usual limit that users set for data
/// that exists only on this host.
const ARCHIVE_AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// Free space on the WAL file system is reported if it is below this percentage.
const FREE_MIN_PERCENT: u64 = 10;
/// How many additional replication slots are recommended. A backup needs one, and slots cost almost nothing.
const EXTRA_SLOTS: i64 = 10;

/// The space on the WAL file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalSpace {
    pub free: u64,
    pub total: u64,
}

/// The arguments of an `archive_command` that runs `wal push`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushCommand {
    source: Option<String>,
    socket: PathBuf,
}

/// The facts that were collected about a server and its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// The source's name on this agent.
    pub source: String,
    /// The cluster's name in `agent.toml`.
    pub cluster_name: String,
    /// The agent's socket, if it has one.
    pub socket: Option<PathBuf>,
    /// The path of this program.
    pub program: PathBuf,
    pub data_directory: PathBuf,
    /// Whether the server replays another server's WAL.
    pub is_standby: bool,
    /// Whether the server is in a container or on another host, so that it cannot run the agent's program.
    pub is_isolated: bool,
    /// Whether the agent streams the server's WAL, which makes `archive_command` optional.
    pub is_streamed: bool,
    /// `archive_mode`.
    pub archive_mode: String,
    /// The parsed `archive_command`, if it runs `wal push`.
    pub push_command: Option<PushCommand>,
    /// Whether the program that `archive_command` calls exists. True if that cannot be determined.
    pub program_exists: bool,
    /// Whether the socket in `archive_command` is the agent's.
    pub socket_matches: bool,
    /// `archive_library`; empty if there is none.
    pub archive_library: String,
    /// `archive_timeout`; zero if it is disabled.
    pub archive_timeout: Duration,
    /// Whether `recovery_target_timeline` is `latest`, so that a standby follows a failover. A restored server has
    /// another value.
    pub follows_failovers: bool,
    /// The name of the setting that holds a recovery target, if there is one.
    pub recovery_target: Option<String>,
    /// Whether background workers remain disabled from the time when the server was a restored copy.
    pub has_isolated_workers: bool,
    /// `data_checksums`.
    pub data_checksums: bool,
    /// The path of `pg_checksums`, or only its name if the path is unknown.
    pub checksums_program: String,
    /// `full_page_writes`.
    pub full_page_writes: bool,
    /// `fsync`.
    pub fsync: bool,
    /// `max_replication_slots`.
    pub slots_max: i64,
    /// The number of existing replication slots.
    pub slots_used: i64,
    /// Whether the archiver's last attempt failed.
    pub archiver_fails: bool,
    /// The last file that the archiver failed to archive.
    pub last_failed: Option<String>,
    /// The number of files that wait to be archived.
    pub backlog_files: usize,
    /// How long the oldest of those files has waited.
    pub backlog_age: Duration,
    /// The space on the WAL file system.
    pub wal_space: Option<WalSpace>,
    /// The user that the server runs as, if `agent.toml` allows only another user to push WAL.
    pub server_user: Option<String>,
    /// The paths that `agent.toml` allows.
    pub allow: Vec<PathBuf>,
    /// The cluster's paths that `agent.toml` does not allow.
    pub not_allowed: Vec<PathBuf>,
    /// The cluster's paths that the agent cannot list, each with the error.
    pub unreadable: Vec<(PathBuf, String)>,
    /// The symbolic links that replace directories of the cluster.
    pub moved_parts: Vec<PathBuf>,
}

/// The findings collected so far.
#[derive(Default)]
struct FindingList(Vec<Finding>);

impl FindingList {
    fn add(&mut self, what: &str, why: impl Into<String>, fix: impl Into<String>) {
        self.0.push(Finding::problem(what, why, fix));
    }
}

/// Returns the problems that the facts show.
pub fn findings(facts: &Facts) -> Vec<Finding> {
    let mut found = FindingList::default();
    check_access(facts, &mut found);
    check_settings(facts, &mut found);
    check_recovery_settings(facts, &mut found);
    // A streamed server needs no archiving, so its archiving is checked only if it is set up to push to an agent.
    if facts.is_isolated && facts.push_command.is_none() {
        if !facts.is_streamed {
            found.add(
                "streaming",
                "it is not set: changes after a backup cannot be recovered",
                "add `streaming: async` under `postgres:` in the source, and apply it",
            );
        }
    } else if !facts.is_streamed || (facts.archive_mode != "off" && facts.push_command.is_some()) {
        check_archiving(facts, &mut found);
    }
    if let Some(WalSpace { free, total }) = facts.wal_space
        && free.saturating_mul(100) < total.saturating_mul(FREE_MIN_PERCENT)
    {
        found.add(
            "pg_wal",
            format!(
                "only {} MiB of {} MiB are free on the WAL file system; the server stops when it is full",
                free >> 20,
                total >> 20
            ),
            format!(
                "free up disk space, or move {} to a larger file system",
                facts.data_directory.join("pg_wal").display()
            ),
        );
    }
    found.0
}

/// Checks that the agent is allowed and able to read the cluster.
fn check_access(facts: &Facts, found: &mut FindingList) {
    if !facts.not_allowed.is_empty() {
        let paths: Vec<String> = facts
            .not_allowed
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        let all = facts.allow.iter().chain(&facts.not_allowed);
        let all = all.map(|path| toml::Value::String(path.display().to_string()));
        found.add(
            "allow",
            format!("agent.toml does not allow the agent to read {}", paths.join(", ")),
            format!(
                "replace the `allow` line in agent.toml (before the first section) with this line, and reload \
                 the agent:\n\
                 allow = {}",
                toml::Value::Array(all.collect())
            ),
        );
    }
    for (path, error) in &facts.unreadable {
        found.add(
            &path.display().to_string(),
            format!("the agent cannot read it: {error}"),
            format!(
                "check that it exists, and run the agent as its owner or as root (`User=` in the agent's unit); {}",
                crate::source::server::CONTAINER_ADVICE
            ),
        );
    }
    for path in &facts.moved_parts {
        found.add(
            &path.display().to_string(),
            "it is a symbolic link, and its target is not backed up",
            "stop the server, replace the link with its target, and start the server; to keep data on another \
             disk, create a tablespace there",
        );
    }
}

fn check_settings(facts: &Facts, found: &mut FindingList) {
    if facts.slots_used >= facts.slots_max {
        found.add(
            "max_replication_slots",
            "no replication slot is free; a backup needs one to retain its WAL",
            format!(
                "ALTER SYSTEM SET max_replication_slots = {}; then restart the server",
                facts.slots_used + EXTRA_SLOTS
            ),
        );
    }
    if !facts.full_page_writes {
        found.add(
            "full_page_writes",
            "it is off: pages torn during the copy could not be repaired",
            "ALTER SYSTEM SET full_page_writes = on;\nSELECT pg_reload_conf();",
        );
    }
    if !facts.fsync {
        found.add(
            "fsync",
            "it is off: a power failure can corrupt the server's files and all later backups of them",
            "ALTER SYSTEM SET fsync = on;\nSELECT pg_reload_conf();",
        );
    }
    if !facts.data_checksums {
        let program = &facts.checksums_program;
        let data = shell_word(&facts.data_directory.display().to_string());
        found.add(
            "data_checksums",
            "data checksums are disabled, so corruption in the cluster is backed up undetected",
            format!(
                "stop the server, run this command as the server's user, and start the server again:\n\
                 {program} --enable -D {data}"
            ),
        );
    }
}

/// Checks for settings that an earlier recovery left behind.
fn check_recovery_settings(facts: &Facts, found: &mut FindingList) {
    if let Some(setting) = &facts.recovery_target
        && !facts.is_standby
    {
        found.add(
            setting,
            "it remains from a recovery: a standby that is copied from this server promotes itself or fails to start",
            format!("ALTER SYSTEM RESET {setting};\nSELECT pg_reload_conf();"),
        );
    }
    if facts.has_isolated_workers {
        found.add(
            "max_worker_processes",
            "it remains 0 from a restore: scheduled jobs, subscriptions and parallel queries do not run",
            "ALTER SYSTEM RESET max_worker_processes;\nIt takes effect at the next restart.",
        );
    }
    // The setting matters only in a replicated cluster: this server is a standby, or has slots besides the agent's own.
    if !facts.follows_failovers && (facts.is_standby || facts.slots_used > i64::from(facts.is_streamed)) {
        found.add(
            "recovery_target_timeline",
            "it is not latest: as a standby, this server does not follow a failover",
            "ALTER SYSTEM RESET recovery_target_timeline;\nIt takes effect at the next restart.",
        );
    }
}

fn check_archiving(facts: &Facts, found: &mut FindingList) {
    let Some(socket) = &facts.socket else {
        // Recommend the socket that `archive_command` already uses, if there is one.
        let socket = facts
            .push_command
            .as_ref()
            .map(|push_command| push_command.socket.as_path());
        let socket = socket.unwrap_or(Path::new(DEFAULT_SOCKET));
        found.add(
            "socket",
            "the agent has no socket for local servers, so WAL cannot be archived",
            format!(
                "add this line to agent.toml, before its first section, and reload the agent:\nsocket = {}",
                toml::Value::String(socket.display().to_string())
            ),
        );
        return;
    };
    if let Some(user) = &facts.server_user {
        found.add(
            "user",
            format!(
                "the server runs as {user}, but agent.toml does not allow that user to push or fetch WAL"
            ),
            format!(
                "set this line in section [postgres.{}] of agent.toml, and reload the agent:\nuser = {}",
                facts.cluster_name,
                toml::Value::String(user.clone())
            ),
        );
    }
    let archive_command = recommended_archive_command(facts, socket);
    if facts.archive_mode == "off" {
        found.add(
            "archive_mode",
            "it is off: changes after a backup cannot be recovered",
            "ALTER SYSTEM SET archive_mode = on; then restart the server",
        );
        return;
    }
    if !facts.archive_library.is_empty() {
        found.add(
            "archive_library",
            format!(
                "it is {:?}, which overrides archive_command",
                facts.archive_library
            ),
            "ALTER SYSTEM SET archive_library = '';\nSELECT pg_reload_conf();",
        );
    } else if let Some(why) = archive_command_problem(facts) {
        let value = quote::literal(&archive_command);
        found.add(
            "archive_command",
            why,
            format!("ALTER SYSTEM SET archive_command = {value};\nSELECT pg_reload_conf();"),
        );
    }
    check_archiver_progress(facts, &archive_command, found);
}

/// Checks that the archiver works and keeps up. `archive_command` is the recommended command, which the advice quotes.
fn check_archiver_progress(facts: &Facts, archive_command: &str, found: &mut FindingList) {
    if !facts.is_standby
        && !facts.is_streamed
        && (facts.archive_timeout.is_zero() || facts.archive_timeout > ARCHIVE_AGE_MAX)
    {
        found.add(
            "archive_timeout",
            format!(
                "it is {}: when the write rate is low, transactions remain unarchived until a segment is full",
                match facts.archive_timeout.as_secs() {
                    0 => "off".to_owned(),
                    seconds => format!("{} minutes", seconds / 60),
                }
            ),
            "ALTER SYSTEM SET archive_timeout = '5min';\nSELECT pg_reload_conf();",
        );
    }
    if facts.archiver_fails {
        let file = facts.last_failed.as_deref().unwrap_or("its last file");
        let manual_push = facts.last_failed.as_ref().map_or_else(String::new, |file| {
            let data = shell_word(&facts.data_directory.display().to_string());
            let push = archive_command
                .replace("%p", &format!("pg_wal/{file}"))
                .replace("%%", "%");
            format!(
                "\nIf it fails again, run this as the server's user to see the cause:\ncd {data} && {push}"
            )
        });
        found.add(
            "archiver",
            format!("the server could not archive {file}; see the server log"),
            // After a configuration reload, the archiver retries immediately instead of within a minute.
            format!("after fixing the cause, retry immediately with:\nSELECT pg_reload_conf();{manual_push}"),
        );
    } else if facts.backlog_files > ARCHIVE_BACKLOG_MAX || facts.backlog_age > ARCHIVE_AGE_MAX {
        found.add(
            "archive_status",
            format!(
                "{} waiting to be archived, the oldest for {} minutes",
                count_of(facts.backlog_files, "WAL file"),
                facts.backlog_age.as_secs() / 60
            ),
            "the archiver catches up automatically while the controllers accept WAL; to start it now, run:\n\
             SELECT pg_reload_conf();",
        );
    }
}

/// Returns the `archive_command` that the server should use.
fn recommended_archive_command(facts: &Facts, socket: &Path) -> String {
    let socket = socket.display().to_string();
    let arguments = ["wal", "push", "--source", &facts.source, "--socket", &socket];
    holdfast_postgres::archive_command(&facts.program.display().to_string(), &arguments).map_or_else(
        |_| format!("holdfast-agent wal push --source {} %p", facts.source),
        |line| line.strip_suffix(" %f").unwrap_or(&line).to_owned(),
    )
}

/// Quotes `text` as one shell word. `command_word` also doubles `%` for `archive_command`, which is undone here.
fn shell_word(text: &str) -> String {
    holdfast_postgres::command_word(text).map_or_else(|_| text.to_owned(), |word| word.replace("%%", "%"))
}

/// Returns the reason why `archive_command` does not reach this agent, if there is one.
fn archive_command_problem(facts: &Facts) -> Option<&'static str> {
    let is_source = facts
        .push_command
        .as_ref()
        .is_some_and(|push_command| push_command.source.as_ref() == Some(&facts.source));
    if !is_source {
        Some("it does not send WAL to this agent for this source")
    } else if !facts.program_exists {
        Some("the program that it calls does not exist")
    } else if !facts.socket_matches {
        Some("it specifies a socket that is not this agent's")
    } else {
        None
    }
}

impl PushCommand {
    /// Parses an `archive_command`. Returns `None` unless it runs `wal push`.
    pub fn parse(command: &str) -> Option<Self> {
        let words: Vec<&str> = command.split_whitespace().collect();
        let is_ours = words.windows(2).any(|pair| pair == ["wal", "push"]) && command.contains("%p");
        is_ours.then(|| Self {
            source: option_value(&words, "--source").map(str::to_owned),
            socket: option_value(&words, "--socket").unwrap_or(DEFAULT_SOCKET).into(),
        })
    }
}

/// Returns the socket that a `wal push` command uses.
pub(super) fn socket_of(command: &str) -> Option<PathBuf> {
    PushCommand::parse(command).map(|push_command| push_command.socket)
}

/// Returns the program that a command calls, if it is given as an absolute path.
pub(super) fn program_of(command: &str) -> Option<PathBuf> {
    let first = unquoted(command.split_whitespace().next()?);
    first.starts_with('/').then(|| first.into())
}

/// Returns the value of an option that is written as `--name value` or `--name=value`.
fn option_value<'w>(words: &[&'w str], name: &str) -> Option<&'w str> {
    let separate = words.windows(2).find(|pair| pair[0] == name).map(|pair| pair[1]);
    let joined = || {
        words
            .iter()
            .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    };
    separate.or_else(joined).map(unquoted)
}

fn unquoted(word: &str) -> &str {
    word.trim_matches(['\'', '"'])
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMAND: &str = "/usr/bin/holdfast-agent wal push --source main --socket /run/h.sock %p";

    fn healthy_facts() -> Facts {
        Facts {
            source: "main".into(),
            cluster_name: "main".into(),
            socket: Some("/run/h.sock".into()),
            program: "/usr/bin/holdfast-agent".into(),
            data_directory: "/srv/pg data".into(),
            is_standby: false,
            is_isolated: false,
            is_streamed: false,
            archive_mode: "on".into(),
            push_command: PushCommand::parse(COMMAND),
            program_exists: true,
            socket_matches: true,
            archive_library: String::new(),
            archive_timeout: Duration::from_secs(60),
            follows_failovers: true,
            recovery_target: None,
            has_isolated_workers: false,
            data_checksums: true,
            checksums_program: "pg_checksums".into(),
            full_page_writes: true,
            fsync: true,
            slots_max: 10,
            slots_used: 1,
            archiver_fails: false,
            last_failed: None,
            backlog_files: 0,
            backlog_age: Duration::ZERO,
            wal_space: Some(WalSpace { free: 50, total: 100 }),
            server_user: None,
            allow: vec!["/srv/pg data".into()],
            not_allowed: Vec::new(),
            unreadable: Vec::new(),
            moved_parts: Vec::new(),
        }
    }

    fn finding_subjects(facts: &Facts) -> Vec<String> {
        findings(facts).into_iter().map(|finding| finding.what).collect()
    }

    #[test]
    fn each_problem_yields_exactly_one_finding() {
        assert!(finding_subjects(&healthy_facts()).is_empty());
        type BreakSetting = fn(&mut Facts);
        let cases: [(&str, BreakSetting); 22] = [
            ("socket", |f| f.socket = None),
            ("user", |f| f.server_user = Some("pg".into())),
            ("archive_mode", |f| f.archive_mode = "off".into()),
            ("archive_library", |f| f.archive_library = "basic_archive".into()),
            ("archive_command", |f| {
                f.push_command = PushCommand::parse("/bin/true")
            }),
            ("archive_command", |f| {
                f.push_command = PushCommand::parse("holdfast-agent wal push --source other %p");
            }),
            ("archive_command", |f| f.program_exists = false),
            ("archive_command", |f| f.socket_matches = false),
            ("archiver", |f| f.archiver_fails = true),
            ("archive_status", |f| f.backlog_files = 1000),
            ("archive_status", |f| f.backlog_age = Duration::from_secs(3600)),
            ("archive_timeout", |f| f.archive_timeout = Duration::ZERO),
            ("recovery_target_timeline", |f| {
                (f.follows_failovers, f.slots_used) = (false, 1)
            }),
            ("recovery_target", |f| {
                f.recovery_target = Some("recovery_target".into())
            }),
            ("max_worker_processes", |f| f.has_isolated_workers = true),
            ("full_page_writes", |f| f.full_page_writes = false),
            ("data_checksums", |f| f.data_checksums = false),
            ("max_replication_slots", |f| f.slots_max = 1),
            ("pg_wal", |f| f.wal_space = Some(WalSpace { free: 5, total: 100 })),
            ("allow", |f| f.not_allowed = vec!["/srv/ts".into()]),
            ("/srv/pg data/base/5", |f| {
                f.moved_parts = vec!["/srv/pg data/base/5".into()];
            }),
            ("/srv/ts", |f| {
                f.unreadable = vec![("/srv/ts".into(), "denied".into())];
            }),
        ];
        for (subject, break_setting) in cases {
            let mut facts = healthy_facts();
            break_setting(&mut facts);
            assert_eq!(finding_subjects(&facts), [subject]);
        }
        let standby = Facts {
            is_standby: true,
            archive_timeout: Duration::ZERO,
            ..healthy_facts()
        };
        assert!(
            finding_subjects(&standby).is_empty(),
            "archive_timeout has no effect on a standby"
        );
    }

    #[test]
    fn recommended_archive_command_passes_the_check() {
        let facts = Facts {
            push_command: None,
            ..healthy_facts()
        };
        let fix = &findings(&facts)[0].fix;
        assert_eq!(fix.split('\'').nth(1), Some(COMMAND), "{fix}");
        let joined = "'/usr/bin/holdfast-agent' wal push --socket=/run/h.sock --source=main %p";
        assert_eq!(PushCommand::parse(joined), PushCommand::parse(COMMAND));
        assert_eq!(program_of(joined), Some("/usr/bin/holdfast-agent".into()));
        assert_eq!(program_of("cp %p /x"), None);
        assert_eq!(
            socket_of("holdfast-agent wal push --source a %p"),
            Some(DEFAULT_SOCKET.into())
        );
    }

    #[test]
    fn recommended_fixes_preserve_existing_settings() {
        let facts = Facts {
            socket: None,
            not_allowed: vec!["/srv/ts".into()],
            slots_max: 40,
            slots_used: 40,
            ..healthy_facts()
        };
        let fixes: Vec<String> = findings(&facts).into_iter().map(|finding| finding.fix).collect();
        assert!(
            fixes[0].ends_with("\nallow = [\"/srv/pg data\", \"/srv/ts\"]"),
            "{}",
            fixes[0]
        );
        assert!(fixes[1].contains("= 50;"), "{}", fixes[1]);
        assert!(fixes[2].ends_with("\nsocket = \"/run/h.sock\""), "{}", fixes[2]);
        let facts = Facts {
            archiver_fails: true,
            last_failed: Some("000000010000000000000007".into()),
            ..healthy_facts()
        };
        let fix = &findings(&facts)[0].fix;
        let manual_push = "cd '/srv/pg data' && /usr/bin/holdfast-agent wal push --source main --socket /run/h.sock \
                       pg_wal/000000010000000000000007";
        assert_eq!(fix.lines().last(), Some(manual_push));
    }
}
