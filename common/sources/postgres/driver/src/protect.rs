//! Plans `protect postgres` for a server on this host.

mod admin;
mod cluster;
mod hba;
mod location;
mod login;
mod obsolete;
mod patroni;
mod role;
mod slot_limit;
mod undo;
mod unlogged;
mod wal_keep;

use crate::{
    KIND,
    config::CLUSTERS,
    detect::{self, PostgresServer},
    restore::programs,
    source::{max_replay, slot_name},
};
use admin::Admin;
use async_trait::async_trait;
use clap::Args;
use cluster::Cluster;
use holdfast_core::{Result, Size, fault};
use holdfast_engine::{
    config::drop_in::{path_list, path_text},
    detect::Scan,
    setup::protect::{
        Service, conflict,
        host::{Host, LocalHost, real_path, section},
        plan::Plan,
        record::{ChangedSetting, Record},
        registrar::SourceData,
        selector, source,
    },
};
use holdfast_postgres::{RESTORED_SETTING, RETURN_TO_PRODUCTION, quote};
use holdfast_process::RunAs;
use login::{Login, PROTECT_PRIMARY};
use obsolete::RestoredFrom;
use patroni::Patroni;
pub use patroni::update_ignored_slots;
use role::{Role, Roles};
use std::{os::unix::fs::MetadataExt as _, path::PathBuf};

/// The options for a server on this host.
#[derive(Debug, Default, Args)]
pub struct PostgresArgs {
    /// Select the server with this port.
    #[arg(long)]
    pub port: Option<u16>,
    /// Select the server with this data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Set max_slot_wal_keep_size, such as 50GiB. It limits every slot of the server, and lets the agent's slot retain WAL while the agent is stopped.
    #[arg(long, value_name = "SIZE")]
    pub slot_limit: Option<Size>,
    /// Accept that a restore leaves unlogged tables empty. Otherwise, they put the source at risk.
    #[arg(long)]
    pub omit_unlogged: bool,
    /// Superuser that makes the changes. Defaults to the name of the server's account.
    #[arg(long, value_name = "ROLE")]
    pub user: Option<String>,
    /// File with the password of the superuser, or of the role in --url.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

#[async_trait(?Send)]
impl Service for PostgresArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        plan(host, self).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        undo::plan(host, self).await
    }
}

async fn plan<'a>(host: &'a Host, args: &PostgresArgs) -> Result<Plan<'a>> {
    let scan = detect::postgres();
    let server = select(host, args, &scan)?;
    let mut record = find_record(host, args, &scan.found, &server)?;
    let admin = Admin::connect(&server, args, Some(&record)).await?;
    let is_upgraded = check_record(host, &admin, &server, &mut record).await?;
    let recorded = logins(host, &record);
    let cluster = choose_source(host, &admin, &server, &mut record).await?;
    let mut patroni = Patroni::detect(&admin, &server).await?;
    let source = host.registrar.source(&record.name);
    let roles = Roles::query(&admin, &[&recorded[..], &[slot_name(&source)]].concat()).await?;
    let role = roles.get(&slot_name(&source));
    let is_member = record.agent.as_ref() != Some(&source.agent);
    let is_replicated = is_member || cluster.is_replicated() || patroni.is_some() || role.is_shared();
    let shared = (is_replicated && cluster.accepts_members).then_some(&cluster);
    record.shared_source = shared.map(|_| source.clone());
    check_ownership(&role, &record, recorded.contains(&role.name))?;
    if let Some(backup) = RestoredFrom::read(&server.data_dir) {
        backup.note_in(&mut record, &roles);
    }

    let mut plan = Plan::new(format!(
        "Protect PostgreSQL {} (port {}, {}) as {source}:",
        server.version,
        server.port,
        server.data_dir.display()
    ));
    let obsolete = obsolete::find(&mut plan, &admin, &roles, &mut record, &recorded, &role.name).await?;
    check_server(&admin, &record, &role, &obsolete).await?;
    if let Some(note) = location::stale_copy_note(&record, &server, &recorded) {
        plan.note(note);
    }
    let mut former_dirs = std::mem::replace(&mut record.paths, vec![server.data_dir.clone()]);
    (record.port, record.admin) = (Some(server.port), admin.login.to_record());
    add_server_notes(&mut plan, &admin, &server, &record, &role.name);
    record.omits_unlogged |= args.omit_unlogged;
    let expects_gaps = unlogged::decide(host, &mut plan, &admin, &server, &mut record).await?;
    if is_replicated {
        cluster.add_notes(&mut plan);
    }
    // A standby's source starts to stream when it is promoted, or when its primary joins it.
    let (mut limit, mut max_replay_mib) = (None, 0);
    if record.is_streamed || shared.is_some() {
        max_replay_mib = admin.value(max_replay::DEFAULT_MIB_QUERY).await?;
        if host.is_new(&record) && record.is_streamed && !is_member {
            plan.note(max_replay::note(max_replay_mib));
        }
        // Patroni applies a limit to all nodes, and only the primary knows the slots that it would invalidate.
        if args.slot_limit.is_some() && patroni.is_some() && roles.is_on_standby {
            plan.note("The slot limit is set only by the run on the primary.");
        } else if let Some(requested) = args.slot_limit {
            let request = slot_limit::Request {
                data_dir: &server.data_dir,
                slot: &role.name,
                obsolete: &obsolete,
                requested,
                earlier: record.setting.as_ref(),
                uses_patroni: patroni.is_some(),
            };
            limit = slot_limit::choose(&mut plan, &admin, request).await?;
        }
    }
    if patroni.is_none() {
        record.setting = limit.clone().or(record.setting);
    }
    let kept_wal = if patroni.is_none() && (record.is_streamed || shared.is_some()) {
        wal_keep::choose(&mut plan, &admin, &server.data_dir).await?
    } else {
        None
    };
    record.keeps_wal |= kept_wal.is_some();
    record.kept_wal_mib = kept_wal.or(record.kept_wal_mib);

    let login = Login::choose(host, &record, &roles, &role, shared)?;
    login.save(&mut plan, host, &record)?;
    // A copy on this host may share its pg_hba.conf with the original, which still needs its lines.
    let others = (host.records.iter()).filter(|other| other.name != record.name);
    let needed: Vec<_> = others.flat_map(|other| logins(host, other)).collect();
    let names = (obsolete.iter().map(|role| role.name.clone())).filter(|name| !needed.contains(name));
    hba::remove(
        &mut plan,
        &admin,
        &server,
        names.clone().collect(),
        None,
        patroni.as_ref(),
    )
    .await?;
    obsolete::remove(&mut plan, &admin, &roles, &obsolete);
    let next = login.establish(&mut plan, &roles, &source).await?;
    let address = hba::admit(
        &mut plan,
        &admin,
        &server,
        &host.agent()?,
        &role.name,
        &record.marker,
        patroni.as_mut(),
    )
    .await?;
    let patroni_url = patroni.as_ref().and_then(|patroni| patroni.url.clone());
    if let Some(mut patroni) = patroni {
        (patroni.edit.slot, patroni.edit.obsolete) = (Some(role.name.clone()), names.collect());
        configure_patroni(&mut plan, &admin, patroni, &record, limit.take()).await?;
    }
    let connection = connection_string(&address, &server, &role.name, &admin.database);
    let account = (server.owner.name.clone()).unwrap_or_else(|| server.owner.uid.to_string());
    let mut settings = path_list("allow", &directories(&admin, &server).await?)?;
    // With `source`, the section never serves as the default for another source.
    settings.extend(section(
        &record,
        &[
            ("connection", &connection),
            ("password_file", path_text(&login.file)?),
            ("user", &account),
            ("source", &source.to_string()),
        ],
    ));
    if let Some(url) = patroni_url
        && let Some(own) = settings[KIND][record.name.as_str()].as_table_mut()
    {
        own.insert("patroni_url".into(), url.into());
    }
    if record.omits_unlogged
        && let Some(own) = settings[KIND][record.name.as_str()].as_table_mut()
    {
        own.insert("omit_unlogged".into(), true.into());
    }
    if next.is_none() && login.password.is_some() {
        login.test(&mut plan, &admin, &roles, connection, record.is_streamed);
    }
    if let Some(limit) = &limit {
        slot_limit::set(&mut plan, &admin, limit);
    }
    if let Some(mib) = kept_wal {
        wal_keep::set(&mut plan, &admin, mib);
    }
    former_dirs.retain(|dir| *dir != server.data_dir);
    let mut outdated = path_list("allow", &former_dirs)?;
    outdated.extend(section(&record, &[("patroni_url", "")]));
    host.reconfigure(&mut plan, &record, outdated, settings)?;
    let data = SourceData {
        kind: KIND,
        is_continuous: cluster.wants_stream(),
        needs_own_stream: cluster.wants_stream() && !roles.is_on_standby,
        max_replay_mib,
        expects_gaps,
        is_upgraded,
        system_id: (record.system_id.as_deref())
            .filter(|_| shared.is_none())
            .and_then(|id| id.parse().ok())
            .map_or(0, i64::cast_unsigned),
        ..SourceData::default()
    };
    if shared.is_some() {
        let next =
            next.or_else(|| (record.is_streamed && !cluster.has_primary()).then(|| PROTECT_PRIMARY.into()));
        source::register_node(
            host,
            &mut plan,
            &record,
            data,
            cluster.join_request(&source),
            next,
        )
        .await?;
    } else {
        source::register(host, &mut plan, &record, data).await?;
    }
    Ok(plan)
}

/// Completes a new record, and refuses one of an unrelated cluster. Returns whether the server is the upgraded successor
/// of the record's cluster.
async fn check_record(
    host: &Host,
    admin: &Admin,
    server: &PostgresServer,
    record: &mut Record,
) -> Result<bool> {
    if host.is_new(record)
        && let Some(section) = location::section_of(host, server)
    {
        return Err(selector::already_configured(KIND, section));
    }
    record.is_streamed |= !admin.is_true("pg_is_in_recovery()").await?;
    let system_id: String = admin
        .value("SELECT system_identifier FROM pg_control_system()")
        .await?;
    let recorded = record.system_id.replace(system_id.clone());
    if recorded.is_none_or(|id| id == system_id) || cluster::has_moved_to(host, record, &system_id).await? {
        return Ok(false);
    }
    // An upgrade carries the agent's role over with its marker. Its privileges show that the databases came too.
    let is_upgraded = admin
        .is_true(&format!(
            "EXISTS (SELECT FROM pg_shdepend WHERE classid = 'pg_proc'::regclass \
             AND shobj_description(refobjid, 'pg_authid') = {})",
            quote::literal(&record.marker)
        ))
        .await?;
    let next = match &record.shared_source {
        Some(source) => format!(
            "after a major upgrade, have an administrator run `holdfastctl journal reset {source}`, and repeat this command"
        ),
        None if is_upgraded => return Ok(true),
        None => format!(
            "run this command with --undo, and then with --name {} if this cluster replaces the other, or else with a new name",
            record.name
        ),
    };
    let dir = server.data_dir.display();
    Err(conflict(
        format!("{dir} now holds another cluster than the one that was set up"),
        next,
    ))
}

/// Makes the record's name stand for the source that the server continues or shares, if there is one.
async fn choose_source(
    host: &Host,
    admin: &Admin,
    server: &PostgresServer,
    record: &mut Record,
) -> Result<Cluster> {
    let roles = Roles::query(admin, &[]).await?;
    // The restored cluster shows which of its sources a rebuilt host continues.
    let names = RestoredFrom::read(&server.data_dir).map(|backup| backup.source.source);
    let has_role = |name: &_| {
        roles
            .get(&slot_name(&host.registrar.source(name)))
            .marker
            .is_some()
    };
    let inherited = names.into_iter().chain([record.name.clone()]).find(has_role);
    if let Some(name) = inherited.filter(|_| !roles.is_on_standby) {
        selector::inherit(host, record, name);
    }
    let cluster = Cluster::find(host, admin, server, record).await?;
    if let Some(found) = &cluster.found {
        if record.agent.as_ref() != Some(&found.name.agent) {
            host.registrar.alias(&record.name, &found.name);
            record.is_streamed = true;
        } else if found.source.members.len() > 1 {
            selector::inherit(host, record, found.name.source.clone());
            record.is_streamed = found.source.is_streamed;
        }
    }
    Ok(cluster)
}

fn add_server_notes(
    plan: &mut Plan<'_>,
    admin: &Admin,
    server: &PostgresServer,
    record: &Record,
    slot: &str,
) {
    if admin.database != "postgres" {
        plan.note(format!(
            "The agent connects to the database {}. If you drop or rename it, repeat this command.",
            admin.database
        ));
    }
    match (record.is_streamed, server.is_standby) {
        (true, false) => plan.note(format!("WAL is streamed through the slot {slot}, by default asynchronously. Each backup starts with an immediate checkpoint.")),
        (true, true) => plan.note(format!("This server is a standby. After a promotion, it takes the backups, and its WAL is streamed asynchronously through the slot {slot}.")),
        (false, true) => plan.note("This server is a standby, so its WAL is streamed only after a promotion. Until then, a restore reaches only the end of a backup. For point-in-time recovery now, protect the primary too."),
        (false, false) => plan.note("Point-in-time recovery requires `streaming: async` in the source, which an administrator can add."),
    }
    let owner = RunAs {
        uid: server.owner.uid,
        gid: server.owner.gid,
    };
    if programs(server.version, owner).is_none() {
        plan.note("The server's programs are not in a standard location. For test restores and --start, add their directory to the PATH of holdfast-restore@.service.");
    }
    // Version 15 renamed the backup functions.
    if server.version < 15 {
        plan.note("Run this command with --undo before pg_upgrade, which fails on the role's privileges. Afterwards, --name continues the source.");
    }
}

/// Adds the steps that change Patroni's configuration. A limit that an earlier run has set on this node moves there.
async fn configure_patroni(
    plan: &mut Plan<'_>,
    admin: &Admin,
    mut patroni: Patroni,
    record: &Record,
    limit: Option<ChangedSetting>,
) -> Result<()> {
    plan.note("Patroni manages this server, so its settings are changed with patronictl.");
    let earlier = slot_limit::still_set(admin, record.setting.as_ref()).await?;
    let is_primary = !admin.is_true("pg_is_in_recovery()").await?;
    let limit = limit.map(|limit| limit.value).or(earlier.filter(|_| is_primary));
    patroni.edit.limit.clone_from(&limit);
    patroni.apply(plan)?;
    match limit {
        Some(value) => slot_limit::leave_to_patroni(plan, admin, value).await,
        None => Ok(()),
    }
}

fn connection_string(address: &str, server: &PostgresServer, role: &str, database: &str) -> String {
    let database = match database {
        name @ "postgres" => name.to_owned(),
        name => quote::connection_value(name),
    };
    format!(
        "host={} port={} user={role} dbname={database}",
        quote::connection_value(address),
        server.port
    )
}

/// The names of the roles and slots that were created for a record. If the record is too old to list them, its section
/// has the name.
fn logins<R>(host: &Host<R>, record: &Record) -> Vec<String> {
    if !record.logins.is_empty() {
        return record.logins.clone();
    }
    let source = (CLUSTERS.of(&host.config).get(&record.name)).and_then(|section| section.source.as_ref());
    Vec::from_iter(
        source
            .filter(|source| source.source == record.name)
            .map(slot_name),
    )
}

fn select(host: &Host, args: &PostgresArgs, scan: &Scan<PostgresServer>) -> Result<PostgresServer> {
    let record = (host.named_record(KIND)).filter(|_| args.port.is_none() && args.data_dir.is_none());
    let named = record.and_then(|record| location::server_of(host, record, &scan.found, None));
    let matches = |server: &PostgresServer| match named {
        Some(named) => named == server,
        None => {
            args.port.is_none_or(|port| port == server.port)
                && args
                    .data_dir
                    .as_ref()
                    .map_or(!server.is_private_copy(), |dir| real_path(dir) == server.data_dir)
        }
    };
    selector::server(host, scan, matches, |server| {
        format!(
            "--port {} --data-dir {}",
            server.port,
            selector::shell_word(&server.data_dir)
        )
    })
}

/// Whether the cluster in a directory was started from a backup of `source`.
pub(crate) fn is_restored_from(data_dir: &std::path::Path, source: &str) -> bool {
    RestoredFrom::read(data_dir).is_some_and(|backup| backup.source.to_string() == source)
}

/// Returns the record of the server's cluster, or else that of its directory, or else a new one.
fn find_record(
    host: &Host,
    args: &PostgresArgs,
    running: &[PostgresServer],
    server: &PostgresServer,
) -> Result<Record> {
    let is_selected = args.port.is_some() || args.data_dir.is_some();
    let own = host.records.iter().find(|record| {
        let is_requested = is_selected && host.named_record(KIND) == Some(*record);
        record.kind == KIND
            && location::server_of(host, record, running, is_requested.then_some(server)) == Some(server)
    });
    // A major upgrade moves the data to another cluster, which usually takes over the port.
    let own = own.or_else(|| {
        host.records.iter().find(|record| {
            let has_same_place = record.paths.contains(&server.data_dir) || record.port == Some(server.port);
            let is_meant = (host.options.name.as_ref()).map_or(has_same_place, |name| *name == record.name);
            let is_local = record.kind == KIND && record.remote.is_none() && record.system_id.is_some();
            is_local
                && is_meant
                && !running
                    .iter()
                    .any(|other| location::holds(record, &other.data_dir))
        })
    });
    selector::record(host, KIND, &server.port.to_string(), |record| {
        own.map_or_else(|| record.paths.contains(&server.data_dir), |own| own == record)
    })
}

/// Refuses a role or slot of the agent's name that `protect` has not created, or that another agent is using. Those of
/// an earlier installation are taken over.
fn check_ownership(role: &Role, record: &Record, is_recorded: bool) -> Result<()> {
    let name = &role.name;
    let (object, removal) = if role.exists && role.marker.is_none() {
        ("role", format!("DROP OWNED BY {name}; DROP ROLE {name};"))
    } else if is_recorded || role.marker.as_ref() == Some(&record.marker) {
        return Ok(());
    } else if role.has_sessions || role.is_slot_active {
        return Err(conflict(
            format!(
                "the role or replication slot {name} is in use, and this host has no record of creating it"
            ),
            "stop the agent that uses it, or choose another --name",
        ));
    } else if role.has_slot && !role.exists {
        (
            "replication slot",
            format!("SELECT pg_drop_replication_slot('{name}');"),
        )
    } else {
        return Ok(());
    };
    Err(conflict(
        format!("the {object} {name} exists, and this host has no record of creating it"),
        format!("choose another --name or, if it is left from an earlier set-up, run: {removal}"),
    ))
}

/// Refuses a server that would need a restart, or that the agent could harm.
async fn check_server(admin: &Admin, record: &Record, role: &Role, obsolete: &[Role]) -> Result<()> {
    let name = &role.name;
    let refuse = |text: &str, next: &str| Err(conflict(text, next));
    if record.is_streamed && admin.setting(RESTORED_SETTING).await? == "on" {
        return refuse(
            "this server is a restored copy, which is isolated from production",
            &format!("{RETURN_TO_PRODUCTION}; then repeat this command"),
        );
    }
    // The agent's sessions would block CREATE DATABASE, and new databases would inherit its privileges.
    if admin.database == admin::TEMPLATE {
        return refuse(
            "this server has only template databases",
            "connect to template1, and run: CREATE DATABASE postgres;",
        );
    }
    if admin.setting("wal_level").await? == "minimal" {
        return refuse(
            "wal_level is minimal, which does not support backups",
            "set wal_level = replica and max_wal_senders = 10, and restart the server",
        );
    }
    // The remaining conditions were met when the agent started to stream.
    if role.has_slot {
        return Ok(());
    }
    // A backup uses a temporary slot, and a stream up to three connections.
    let (slots, senders) = if record.is_streamed { (2_usize, 3) } else { (1, 0) };
    let slots = slots.saturating_sub(obsolete.iter().filter(|role| role.has_slot).count());
    for (setting, view, needed) in [
        ("max_replication_slots", "pg_replication_slots", slots),
        ("max_wal_senders", "pg_stat_replication", senders),
    ] {
        if admin
            .is_true(&format!(
                "SELECT count(*) + {needed} > current_setting('{setting}')::int FROM {view}"
            ))
            .await?
        {
            return refuse(
                &format!("{setting} is too low: the agent needs {needed} in addition to those in use"),
                "raise it, and restart the server",
            );
        }
    }
    if record.is_streamed && admin.may_wait_for(name).await? {
        return refuse(
            "synchronous_standby_names lists the agent, which confirms no commits, so they could wait indefinitely",
            "list only the standbys in that setting",
        );
    }
    Ok(())
}

/// The directories that a backup reads: the data directory, and the WAL and tablespaces if they are elsewhere.
async fn directories(admin: &Admin, server: &PostgresServer) -> Result<Vec<PathBuf>> {
    let tablespaces = admin
        .list("SELECT pg_tablespace_location(oid) FROM pg_tablespace ORDER BY oid")
        .await?;
    let mut dirs: Vec<PathBuf> = Vec::new();
    for location in ["", "pg_wal"]
        .into_iter()
        .chain(tablespaces.iter().map(String::as_str))
    {
        let dir = real_path(&server.data_dir.join(location));
        if dirs.iter().any(|known| dir.starts_with(known)) {
            continue;
        }
        // Otherwise, the server's account could have any directory added to `allow`.
        if dir.metadata().map_err(fault::io_at("open", &dir))?.uid() != server.owner.uid {
            return Err(fault::denied(format!(
                "{} is part of the cluster, but does not belong to the server's account",
                dir.display()
            )));
        }
        dirs.push(dir);
    }
    Ok(dirs)
}
