//! Plans `protect redis` and its `--undo` for a Sentinel group.

mod member;
mod selection;

pub(super) use selection::{note_membership, select};

use super::{RedisArgs, admin::url, backlog, location, user::Hash};
use crate::{config::SECTIONS, detect::RedisServer};
use holdfast_core::{Result, SourceRef, fault};
use holdfast_engine::{
    config::drop_in::{path_text, protect_command},
    setup::protect::{
        conflict,
        host::{Host, LocalHost, real_path, section},
        plan::Plan,
        record::{AdminLogin, Record, login_name, read_password, saved_or_new_password},
        registrar::SourceData,
        selector, source, withdrawal,
    },
};
use holdfast_net::durable;
use holdfast_proto::v1::{FindClusterRequest, JoinClusterRequest};
use holdfast_redis::{InstanceConfig, KIND};
use member::Members;
use selection::Selected;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The extension of the file with the Sentinels' password.
const SENTINEL_PASSWORD: &str = "sentinel-password";
const SAVE_NOTE: &str = "CONFIG REWRITE, which Sentinel also runs in a failover, and ACL SAVE store a server's current settings. They overwrite edits that it has not loaded. A server whose included files define users or load modules does not start after CONFIG REWRITE; only the files on this host were checked.";

/// The content of [`Record::remote`].
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Setup {
    pub group: String,
    sentinel_admin: AdminLogin,
    /// The URL of each server that was set up, with its previous `repl-backlog-size` if that was raised.
    servers: BTreeMap<String, Option<String>>,
}

impl Setup {
    /// Returns `None` for the record of a single server.
    pub fn of(record: &Record) -> Option<Self> {
        serde_json::from_value(record.remote.clone().filter(|_| record.kind == KIND)?).ok()
    }
}

pub(super) async fn plan<'a>(
    host: &'a Host,
    args: &RedisArgs,
    selected: &Selected,
    running: &[RedisServer],
) -> Result<Plan<'a>> {
    let group = &selected.group;
    if !host.records.iter().any(|record| selected.is_in(record)) {
        check_not_configured(host, selected, running)?;
    }
    let mut record = selector::record(host, KIND, &group.name, |record| selected.is_in(record))?;
    let members = Members::log_in(&group.servers, Some(selected), args, &record)?;
    if let Some((_, error)) = members
        .offline
        .iter()
        .find(|(address, _)| *address == group.primary)
    {
        return Err(error
            .clone()
            .with_hint("repeat this command when the group has a primary"));
    }
    let is_unnamed = host.is_new(&record) && host.options.name.is_none();
    let mut group_id = 0;
    if (is_unnamed || record.shared_source.is_some())
        && let Some((source, id)) = find_source(host, &members, &record).await?
    {
        group_id = id;
        selector::inherit(host, &mut record, source.source.clone());
        record.shared_source = (record.agent.as_ref() != Some(&source.agent)).then_some(source);
    }
    // Each member has its own user.
    let name = login_name(&host.registrar.source(&record.name));
    if host.is_new(&record) {
        let mut users = members.online.iter().flat_map(|member| member.agent_users());
        record.is_inherited = users.any(|(user, _)| user == name);
    }
    if let Some(shared) = &record.shared_source {
        host.registrar.alias(&record.name, shared);
    }
    let source = host.registrar.source(&record.name);
    let password = saved_or_new_password(&host.file(&record.name, "password"))?;
    let (hash, mut changes) = (Hash::of(&password), Plan::new(""));
    let mut servers = Setup::of(&record).unwrap_or_default().servers;
    for member in &members.online {
        member.create_user(&mut changes, &name, &hash, record.logins.contains(&name))?;
        let previous = servers.entry(url(&member.admin.address)?).or_default();
        if let Some(setting) = backlog::choose(&member.info) {
            *previous = setting.previous;
            member.set_backlog(&mut changes, backlog::SIZE_TEXT);
        }
    }
    let setup = Setup {
        group: group.name.clone(),
        sentinel_admin: selected.admin.login.clone(),
        servers,
    };
    record.remote = Some(serde_json::to_value(setup).map_err(fault::invalid)?);
    record.admin = AdminLogin::candidates(args.user.as_deref(), args.password_file.as_deref(), Some(&record))
        .first()
        .and_then(AdminLogin::to_record);
    (record.port, record.is_streamed) = (selected.sentinel.port, true);
    record.paths = Vec::from_iter(selected.sentinel.socket.as_deref().map(real_path));
    record.logins = vec![name.clone()];

    let mut plan = Plan::new(format!("Protect the Sentinel group {} as {source}:", group.name));
    plan.note("The agent follows a replica if it can, across failovers, for point-in-time recovery. Each backup makes that server fork.");
    plan.note("Run this command on the other hosts of the group too, so that one of them continues the source if a host is lost.");
    plan.note(SAVE_NOTE);
    let repeat = protect_command(KIND, record.name.as_str(), &host.options.config);
    for (address, error) in &members.offline {
        plan.note(format!(
            "{address} is skipped ({error}). When it is back, run: {repeat}"
        ));
    }
    host.save(&mut plan, &record, Some(password))?;
    plan.append(changes);
    configure(host, &mut plan, &record, selected, &name)?;
    let data = SourceData {
        kind: KIND,
        is_continuous: true,
        ..SourceData::default()
    };
    let request = JoinClusterRequest {
        source: source.to_string(),
        system_id: if record.shared_source.is_some() {
            group_id
        } else {
            hash.group_id()
        },
        ..JoinClusterRequest::default()
    };
    source::register_node(host, &mut plan, &record, data, request, None).await?;
    Ok(plan)
}

pub(super) async fn undo<'a>(
    host: &'a LocalHost,
    args: &RedisArgs,
    record: &'a Record,
    setup: &Setup,
) -> Result<Plan<'a>> {
    // A newer server may have received the user with a copy of another server's configuration.
    let selected = selection::of_record(host, args, record);
    let mut addresses = Vec::from_iter(
        selected
            .iter()
            .flat_map(|selected| selected.group.servers.clone()),
    );
    for url in setup.servers.keys().cloned() {
        addresses.extend(
            InstanceConfig {
                url,
                ..InstanceConfig::default()
            }
            .addresses()?,
        );
    }
    let members = Members::log_in(&addresses, selected.as_ref(), args, record)?;
    let hash = Hash::of(&saved_or_new_password(&host.file(&record.name, "password"))?);
    let mut plan = match &record.shared_source {
        Some(source) => withdrawal::plan_shared(host, record, source).await?.0,
        None => withdrawal::plan(host, record).await?,
    };
    plan.note(SAVE_NOTE);
    for member in &members.online {
        member.delete_users(&mut plan, &hash, None);
        if let Some(Some(previous)) = setup.servers.get(&url(&member.admin.address)?)
            && member.info.number("repl_backlog_size") == backlog::SIZE
        {
            member.set_backlog(&mut plan, previous);
        }
    }
    for (address, error) in &members.offline {
        plan.note(format!(
            "{address} is skipped ({error}). If it returns, run ACL DELUSER {} on it, and then CONFIG REWRITE, or ACL SAVE if it has an ACL file.",
            record.logins.join(" ")
        ));
    }
    host.remove(
        &mut plan,
        &record.name,
        &[SENTINEL_PASSWORD, "password", "record"],
    );
    Ok(plan)
}

/// Refuses a second source for data that this host already backs up.
fn check_not_configured(host: &Host, selected: &Selected, running: &[RedisServer]) -> Result<()> {
    for record in host.records.iter().filter(|record| record.kind == KIND) {
        if location::server_of(host, record, running, None).is_some_and(|server| selected.contains(server)) {
            let command = |name: &str| protect_command(KIND, name, &host.options.config);
            // An existing source keeps its settings, so one without a stream would not get one.
            let suffix = if record.is_streamed { "" } else { "-group" };
            return Err(conflict(
                format!(
                    "a server of this group is already set up as {}",
                    host.registrar.source(&record.name)
                ),
                format!(
                    "to protect the group instead, run:\n    {} --undo\n    {} {}",
                    command(record.name.as_str()),
                    command(&format!("{}{suffix}", record.name)),
                    selected.options()
                ),
            ));
        }
    }
    match SECTIONS
        .of(&host.config)
        .iter()
        .find(|(_, section)| selected.is_read_by(section))
    {
        Some((name, _)) => Err(selector::already_configured(KIND, name)),
        None => Ok(()),
    }
}

/// Finds the group's source through the users that `protect` has created, and returns it with its ID. A copy of the
/// group can have the same users, so an agent must be connected unless the source already lists this host.
async fn find_source(host: &Host, members: &Members, record: &Record) -> Result<Option<(SourceRef, u64)>> {
    let own = host.registrar.source(&record.name);
    // Sorted so that the connected users come first.
    let mut users = BTreeSet::new();
    for member in &members.online {
        for (user, hash) in member.agent_users() {
            users.insert((!member.admin.is_connected(user)?, user, hash.group_id()));
        }
    }
    let is_followed = users.iter().any(|(is_idle, ..)| !is_idle);
    for &(_, _, system_id) in &users {
        let request = FindClusterRequest {
            system_id,
            ..FindClusterRequest::default()
        };
        for found in host.registrar.find_cluster(&request).await?.sources {
            let source: SourceRef = found.source.parse().map_err(fault::invalid)?;
            let is_listed = found
                .members
                .iter()
                .any(|member| member.name == own.agent.as_str());
            if (record.shared_source.as_ref()).map_or(is_followed || is_listed, |shared| *shared == source) {
                return Ok(Some((source, system_id)));
            }
        }
    }
    let own_user = login_name(&own);
    match users.iter().find(|(_, user, _)| *user != own_user) {
        Some((_, other, _)) if record.shared_source.is_none() => Err(conflict(
            format!(
                "another set-up has created the ACL user {other} in this group, but its agent is not connected or its source does not accept this host"
            ),
            "repeat or undo `protect redis` on that host, or add --name NAME for a separate source on this host",
        )),
        _ => Ok(None),
    }
}

/// Adds the steps that write the source's section and the Sentinels' password.
fn configure<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &Record,
    selected: &Selected,
    user: &str,
) -> Result<()> {
    let (admin, own_url) = (&selected.admin, url(&selected.admin.address)?);
    let [password_file, sentinel_file] =
        ["password", SENTINEL_PASSWORD].map(|kind| host.file(&record.name, kind));
    let mut settings = vec![
        ("url", own_url.as_str()),
        ("sentinel_master", &selected.group.name),
        ("user", user),
        ("password_file", path_text(&password_file)?),
    ];
    let shared = record.shared_source.as_ref().map(ToString::to_string);
    settings.extend(shared.as_deref().map(|source| ("source", source)));
    if let Some(password) = admin.password.clone() {
        plan.note("The agent will log in to the Sentinels with the same rights as this command.");
        settings.push(("sentinel_password_file", path_text(&sentinel_file)?));
        settings.extend(admin.login.user.as_deref().map(|user| ("sentinel_user", user)));
        if !read_password(&sentinel_file).is_ok_and(|saved| saved == password) {
            let file = sentinel_file.clone();
            plan.step(
                format!("Save the Sentinels' password in {}", file.display()),
                async move { Ok(durable::write(&file, password.as_bytes(), durable::PRIVATE_FILE)?) },
            );
        }
    }
    let mut settings = section(record, &settings);
    let fallbacks = selected
        .group
        .sentinels
        .iter()
        .map(url)
        .collect::<Result<BTreeSet<_>>>()?;
    if let Some(table) = settings[KIND][record.name.as_str()].as_table_mut() {
        table.insert("fallback_urls".into(), Vec::from_iter(fallbacks).into());
    }
    let obsolete = ["fallback_urls", "sentinel_user", "sentinel_password_file"].map(|key| (key, ""));
    host.reconfigure(plan, record, section(record, &obsolete), settings)
}
