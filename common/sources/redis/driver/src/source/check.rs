//! `holdfastctl check` for Redis. It does not make any server fork or write.

use super::{
    capture::{Backup, UNKNOWN_MIGRATION},
    data_dir::check_aof,
    disk_save::{DiskSave, REVIVES_KEYS, REVIVES_KEYS_FIX},
    logins,
    modules::ModuleCheck,
};
use crate::restore::{MODULES_REMEDY, Program};
use holdfast_core::Result;
use holdfast_engine::sources::finding;
use holdfast_proto::v1::CheckFinding;
use holdfast_redis::{
    Connection, Info, InstanceConfig, Method, RedisError, cmd,
    manifest::AOF_FIELD_EXPIRY_WARNING,
    replication,
    scan::ScanReader,
    topology::Topology,
    upstream::{self, Upstream},
};
use std::{
    collections::BTreeSet,
    io::{self, Read as _},
    path::PathBuf,
};

/// Bytes read to exercise the commands of the method `scan`.
const SCAN_SAMPLE_LEN: u64 = 64 << 10;

/// Runs the checks. Some restores load the backup into a temporary Redis server. If those on this host do, `programs`
/// and `modules` describe that server.
pub(super) fn run(
    backup: &Backup,
    instance: &InstanceConfig,
    programs: Option<&[PathBuf]>,
    modules: Option<&ModuleCheck>,
) -> Result<Vec<CheckFinding>> {
    let topology = Topology::discover(&backup.client)?;
    let (mut findings, mut versions) = (logins::check(&backup.client, instance, &topology), Vec::new());
    let (method, mut module_sets) = (backup.settings.method, BTreeSet::new());
    if let Some(rule) = topology.missing_migration_rule() {
        let fix = format!("ACL SETUSER NAME {rule}");
        findings.push(finding("permissions", UNKNOWN_MIGRATION, fix));
    }
    for shard in &topology.shards {
        let mut connection = topology.connect(&backup.client, shard, backup.settings.read_from)?;
        let (info, config) = (connection.info()?, connection.config()?.unwrap_or_default());
        versions.push(info.version()?);
        if method != Method::Scan && config.get("rdbchecksum").is_some_and(|value| value == "no") {
            let why = format!(
                "{} writes RDB files without a checksum, which backups reject",
                connection.address()
            );
            let fix = "set `rdbchecksum yes` and restart the server";
            findings.push(finding("rdbchecksum", why, fix));
        }
        let disk_save = DiskSave::of(method, |name| config.get(name).map(String::as_str));
        if disk_save.is_some_and(|save| save.revives_keys()) {
            findings.push(finding("repl-diskless-sync", REVIVES_KEYS, REVIVES_KEYS_FIX));
        }
        if method == Method::Aof && info.has_field_expiry() {
            let fix = "set `method: replication` in the source";
            findings.push(finding("method", AOF_FIELD_EXPIRY_WARNING, fix));
        }
        // Check each distinct set of modules only once.
        if module_sets.insert(info.modules())
            && let Some(problem) = modules.and_then(|modules| modules.problem(&info, &backup.cancel))
        {
            findings.push(finding("modules", problem, MODULES_REMEDY));
        }
        if let Err(error) = probe(backup, connection, &info) {
            findings.push(finding("method", error.to_string(), requirements(method)));
        }
    }
    if backup.settings.continuous {
        findings.extend(check_continuous(backup)?);
    }
    if let Some(programs) = programs
        && let Err(error) = Program::select(programs, &versions, &[])
    {
        let fix = "install a compatible server, or set server_program in agent.toml";
        findings.push(finding("server_program", error.to_string(), fix));
    }
    Ok(findings)
}

/// Checks the server whose replication stream a continuous source would read.
fn check_continuous(backup: &Backup) -> Result<Vec<CheckFinding>> {
    let mut server = match followed_server(backup) {
        Ok(server) => server,
        Err(error) => return Ok(vec![finding("continuous", error.to_string(), "")]),
    };
    let mut findings = Vec::new();
    let config = server.connection.config()?.unwrap_or_default();
    if config
        .get("client-output-buffer-limit")
        .is_some_and(|limits| is_unlimited_for_replicas(limits))
    {
        let why = format!(
            "{} buffers the stream without a limit if the agent is slower than the writes",
            server.connection.address()
        );
        let fix = "set a hard limit for the class replica";
        findings.push(finding("client-output-buffer-limit", why, fix));
    }
    for warning in upstream::warnings(server.connection.address(), &server.info) {
        findings.push(finding(warning.subject, warning.problem, warning.remedy));
    }
    Ok(findings)
}

/// Whether `client-output-buffer-limit` sets no limit for replicas. The setting has four words per client class: its
/// name, the hard limit, the soft limit and a duration.
fn is_unlimited_for_replicas(limits: &str) -> bool {
    let words: Vec<&str> = limits.split(' ').collect();
    words
        .chunks(4)
        .any(|class| matches!(class, ["slave" | "replica", "0", "0", _]))
}

fn followed_server(backup: &Backup) -> Result<Upstream, RedisError> {
    let server = Upstream::select(&backup.client, backup.settings.read_from)?;
    server.check_fallback()?;
    Ok(server)
}

/// Checks that the configured backup method works on this server.
fn probe(backup: &Backup, mut connection: Connection, info: &Info) -> Result<()> {
    match backup.settings.method {
        Method::Replication => replication::probe(connection, info.version()?)?,
        Method::Bgsave => {
            // The argument is invalid on purpose, so nothing is saved. The server checks permissions first, so a syntax
            // error shows that `BGSAVE` is permitted.
            match connection.query::<()>(cmd("BGSAVE").arg("holdfast-check")) {
                Err(RedisError::Rejected { detail, .. }) if detail.contains("syntax") => {}
                result => result?,
            }
            backup.open_data_dir(connection)?.probe_rdb()?;
        }
        Method::Aof => {
            check_aof(info)?;
            backup.open_data_dir(connection)?.probe_aof()?;
        }
        Method::Scan => {
            io::copy(
                &mut ScanReader::new(connection)?.take(SCAN_SAMPLE_LEN),
                &mut io::sink(),
            )
            .map_err(RedisError::from)?;
        }
    }
    Ok(())
}

fn requirements(method: Method) -> &'static str {
    match method {
        Method::Replication => "ACL SETUSER NAME +info +psync +replconf",
        Method::Bgsave => {
            "grant +info +config|get +bgsave, and add the server's directory to `allow` in agent.toml; or use `method: replication`"
        }
        Method::Aof => {
            "set `appendonly yes`, grant +info +config|get, and add the server's directory to `allow` in agent.toml; or use `method: replication`"
        }
        Method::Scan => {
            "ACL SETUSER NAME %R~* +info +scan +dump +pexpiretime +select +readonly +function|dump"
        }
    }
}
