//! Plans `protect redis`.

mod admin;
mod backlog;
mod conf;
mod group;
mod location;
mod socket_group;
mod undo;
mod user;

use crate::{
    config::SECTIONS,
    detect::{self, RedisServer},
};
use admin::{Admin, tcp_address, url};
use async_trait::async_trait;
use clap::Args;
use holdfast_core::{ErrorKind, Result, fault};
use holdfast_engine::{
    config::drop_in::path_text,
    detect::Scan,
    setup::protect::{
        Service,
        host::{Host, LocalHost, real_path, section},
        plan::Plan,
        record::{Record, RedisFiles, login_name, read_password, saved_or_new_password},
        refusal,
        registrar::SourceData,
        selector,
        server_file::{ServerFile, has_line},
        source,
    },
};
use holdfast_redis::{Address, Info, KIND, RedisError, upstream};
use std::path::{Path, PathBuf};
use user::Hash;

const MANUAL_SETUP: &str = "set it up manually, as described in docs/sources/redis.md";

/// Protect a running Redis or Valkey server, or a Sentinel group.
///
/// Creates an ACL user and stores the replication stream for point-in-time recovery. The server is not restarted. With a
/// Sentinel, the user is created on every server of its group, and the source follows failovers.
#[derive(Debug, Default, Args)]
#[command(after_help = "Examples:
  holdfast-agent protect redis
  holdfast-agent protect redis --port 6380 --password-file /root/redis.password
  holdfast-agent protect redis --port 26379 --group mymaster")]
pub(crate) struct RedisArgs {
    /// Select the server or Sentinel with this port.
    #[arg(long)]
    pub port: Option<u16>,
    /// Select the server with this Unix socket.
    #[arg(long, value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// ACL user that makes the changes, instead of the default user.
    #[arg(long, value_name = "NAME", requires = "password_file")]
    pub user: Option<String>,
    /// File with the server's password. Defaults to requirepass in the server's configuration, or to the Sentinel's auth-pass.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Select the Sentinel group with this name.
    #[arg(long, value_name = "NAME")]
    pub group: Option<String>,
    /// ACL user of the Sentinels, instead of the default user.
    #[arg(long, value_name = "NAME", requires = "sentinel_password_file")]
    pub sentinel_user: Option<String>,
    /// File with the Sentinels' password. Defaults to requirepass in the Sentinel's configuration, or to --password-file.
    #[arg(long, value_name = "FILE")]
    pub sentinel_password_file: Option<PathBuf>,
}

#[async_trait(?Send)]
impl Service for RedisArgs {
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>> {
        plan(host, self).await
    }

    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>> {
        undo::plan(host, self).await
    }
}

async fn plan<'a>(host: &'a Host, args: &RedisArgs) -> Result<Plan<'a>> {
    let scan = detect::including_restored();
    if let Some(selected) = group::select(host, args, &scan.found)? {
        return group::plan(host, args, &selected, &scan.found).await;
    }
    let server = select(host, args, &scan)?;
    let (mut record, admin) = find_record(host, args, &scan.found, &server)?;
    let info = admin.connect()?.info()?;
    if info.number("cluster_enabled") != 0 {
        return Err(refusal(
            ErrorKind::Unsupported,
            "this server is a node of a Redis Cluster",
            MANUAL_SETUP,
        ));
    }
    let agent = host.agent()?;
    let address = match (&server.socket, tcp_address(&server)) {
        (Some(socket), Some(_)) if args.socket.is_some() && agent.may_connect(socket) => {
            Address::Unix(socket.clone())
        }
        (_, Some(address)) => address,
        (socket, None) => Address::Unix(socket.clone().unwrap_or_default()),
    };
    let source = host.registrar.source(&record.name);
    let mut plan = Plan::new(format!("Protect {} at {address} as {source}:", info.version()?));
    (record.paths, record.port) = (
        server.socket.as_deref().map(real_path).into_iter().collect(),
        server.port,
    );
    record.admin = admin.login.to_record();
    if host.is_new(&record) {
        check_not_configured(host, &server)?;
        record.is_streamed = !upstream::requires_replicas(&info);
    }
    plan.note(if record.is_streamed && !upstream::requires_replicas(&info) {
        "The agent follows the server as a replica, for point-in-time recovery. Each backup makes the server fork."
    } else {
        "Only snapshots are taken, because a stream would count as a replica for min-replicas-to-write. For point-in-time recovery, protect a replica."
    });
    group::note_membership(host, &mut plan, &admin)?;
    choose_login(host, &mut plan, &mut record, &server, &admin, &info)?;
    let is_restored = is_started_by_restore(&server, &info);
    let (user, has_password) = set_up_server(host, &mut plan, &mut record, &server, &admin, &info)?;
    if let Address::Unix(socket) = &address
        && !agent.may_connect(socket)
    {
        if is_restored {
            socket_group::share(&mut plan, socket, server.owner.uid);
        } else {
            socket_group::join(&mut plan, &agent, socket, &record)?;
        }
    }
    if is_restored {
        plan.note(
            "A restore has started this server. When you replace it with a service, repeat this command.",
        );
    }
    let (url, password_file) = (url(&address)?, host.file(&record.name, "password"));
    let mut settings = vec![("url", url.as_str())];
    settings.extend(user.as_deref().map(|user| ("user", user)));
    settings.extend(has_password.then_some(("password_file", path_text(&password_file)?)));
    let former_login = section(&record, &[("user", ""), ("password_file", "")]);
    host.reconfigure(&mut plan, &record, former_login, section(&record, &settings))?;
    if !has_password {
        host.remove(&mut plan, &record.name, &["password"]);
    }
    source::register(
        host,
        &mut plan,
        &record,
        SourceData {
            kind: KIND,
            is_continuous: record.is_streamed,
            ..SourceData::default()
        },
    )
    .await?;
    Ok(plan)
}

/// Returns the server's record, which may be new, and a login to the server.
fn find_record(
    host: &Host,
    args: &RedisArgs,
    running: &[RedisServer],
    server: &RedisServer,
) -> Result<(Record, Admin)> {
    let find = |users: Option<&[u8]>| {
        (host.records.iter().filter(|record| record.kind == KIND)).find(|record| {
            let is_requested =
                (args.port.is_some() || args.socket.is_some()) && host.named_record(KIND) == Some(*record);
            let known = (is_requested || has_user(host, record, server, users)).then_some(server);
            location::server_of(host, record, running, known) == Some(server)
        })
    };
    let admin = Admin::find(server, args, find(None))?;
    let users = admin.users()?;
    let own = find(users.as_deref());
    let suffix = server
        .port
        .map_or_else(|| "socket".into(), |port| port.to_string());
    let mut record = selector::record(host, KIND, &suffix, |record| own == Some(record))?;
    // A user of this agent shows which of its sources a rebuilt host continues.
    let lines = format!(
        "{}\n{}",
        String::from_utf8_lossy(&users.unwrap_or_default()),
        location::restored_users(server)
    );
    let prefix = format!("holdfast_{}_", host.registrar.source(&record.name).agent);
    let inherited = lines
        .lines()
        .filter_map(user::defined_by_protect)
        .find_map(|(user, _)| {
            let name = user.strip_prefix(&prefix).and_then(|name| name.parse().ok());
            (name.into_iter().chain([record.name.clone()]))
                .find(|name| login_name(&host.registrar.source(name)) == user)
        });
    if let Some(name) = inherited {
        selector::inherit(host, &mut record, name);
    }
    Ok((record, admin))
}

/// Whether a server's `users` include that of a record. A user that came with a backup does not count.
fn has_user<R>(host: &Host<R>, record: &Record, server: &RedisServer, users: Option<&[u8]>) -> bool {
    own_hash(host, record).zip(users).is_some_and(|(hash, users)| {
        has_line(users, |line| hash.is_in(line))
            && !location::restored_users(server)
                .lines()
                .any(|line| hash.is_in(line))
    })
}

/// The name of the ACL user that was created for a record. If the record is too old to list it, its section has
/// the name.
fn logins<R>(host: &Host<R>, record: &Record) -> Vec<String> {
    if !record.logins.is_empty() {
        return record.logins.clone();
    }
    let section = (SECTIONS.of(&host.config).get(&record.name)).filter(|_| record.redis_files.is_some());
    Vec::from_iter(section.and_then(|section| section.user.clone()))
}

/// The password hash of the ACL user that an earlier run has created for a record.
fn own_hash<R>(host: &Host<R>, record: &Record) -> Option<Hash> {
    record.redis_files.as_ref()?;
    Some(Hash::of(
        &read_password(&host.file(&record.name, "password")).ok()?,
    ))
}

fn is_started_by_restore(server: &RedisServer, info: &Info) -> bool {
    server.has_only_restore_socket() && info.text("config_file").is_empty()
}

/// Sets `redis_files` in the record if the agent gets its own user, and clears it otherwise.
fn choose_login(
    host: &Host,
    plan: &mut Plan<'_>,
    record: &mut Record,
    server: &RedisServer,
    admin: &Admin,
    info: &Info,
) -> Result<()> {
    // The saved password is the administrator's, and must not become that of a new user.
    if record.redis_files.is_none() && host.file(&record.name, "password").exists() {
        return Ok(());
    }
    match editable_files(server, admin, info) {
        Ok(files) => record.redis_files = Some(files),
        Err(error) if error.downcast::<RedisError>().is_some() => return Err(error),
        Err(error) => {
            // The agent's user would remain on the server, and its password would be lost.
            if let Some(hash) = own_hash(host, record)
                && (admin.users()?).is_none_or(|users| has_line(&users, |line| hash.is_in(line)))
            {
                return Err(error);
            }
            plan.note(format!("The agent will log in with the same rights as this command, because a new ACL user cannot be saved ({error})."));
            record.redis_files = None;
        }
    }
    Ok(())
}

/// Adds the steps that save the record and change the server. Returns the agent's user, and whether it has a password.
fn set_up_server<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &mut Record,
    server: &RedisServer,
    admin: &Admin,
    info: &Info,
) -> Result<(Option<String>, bool)> {
    let (files, owner) = (record.redis_files.clone(), server.owner.uid);
    let config = (files.as_ref()).and_then(|files| {
        Some(ServerFile {
            path: files.config.clone()?,
            owner,
        })
    });
    let may_raise = record.is_streamed && (config.is_some() || is_started_by_restore(server, info));
    let backlog = backlog::choose(info).filter(|_| may_raise);
    record.setting = backlog.clone().or(record.setting.take());
    let login = if let Some(RedisFiles { users, .. }) = files {
        let password = saved_or_new_password(&host.file(&record.name, "password"))?;
        let (name, hash) = (
            login_name(&host.registrar.source(&record.name)),
            Hash::of(&password),
        );
        let is_recorded = logins(host, record).contains(&name);
        record.logins = vec![name.clone()];
        host.save(plan, record, Some(password))?;
        plan.note(format!(
            "If a package upgrade or a configuration tool replaces {}, repeat this command.",
            users.display()
        ));
        // The users of this agent's former names are obsolete, and so are those that came with a backup.
        let restored = location::restored_users(server);
        let inherited = restored.lines().filter_map(user::defined_by_protect);
        let hashes: Vec<_> = inherited.map(|(_, hash)| hash).chain([hash.clone()]).collect();
        let file = ServerFile { path: users, owner };
        user::remove(plan, Some(admin), vec![file.clone()], &hashes, Some(&name))?;
        user::create(plan, admin, file, &name, &hash, is_recorded)?;
        (Some(name), true)
    } else {
        record.logins.clear();
        host.save(plan, record, admin.password.clone())?;
        (admin.login.user.clone(), admin.password.is_some())
    };
    if backlog.is_some() {
        backlog::raise(plan, admin, config, &record.marker);
    }
    Ok(login)
}

fn select(host: &Host, args: &RedisArgs, scan: &Scan<RedisServer>) -> Result<RedisServer> {
    let record = (host.named_record(KIND)).filter(|_| args.port.is_none() && args.socket.is_none());
    let named = record.and_then(|record| location::server_of(host, record, &scan.found, None));
    // A server that a restore has started may be only a trial, so it must be selected explicitly.
    let matches = |server: &RedisServer| match named {
        Some(named) => named == server,
        None => {
            location::matches(args, server) && (args.socket.is_some() || !server.has_only_restore_socket())
        }
    };
    selector::server(host, scan, matches, |server| match server.port {
        Some(port) => format!("--port {port}"),
        None => format!(
            "--socket {}",
            selector::shell_word(&server.socket.clone().unwrap_or_default())
        ),
    })
}

fn check_not_configured(host: &Host, server: &RedisServer) -> Result<()> {
    let localhost = server.port.map(|port| Address::Tcp("localhost".into(), port));
    for address in [
        tcp_address(server),
        localhost,
        server.socket.clone().map(Address::Unix),
    ]
    .iter()
    .flatten()
    {
        let url = url(address)?;
        if let Some((name, _)) = SECTIONS
            .of(&host.config)
            .iter()
            .find(|(_, section)| section.url == url)
        {
            return Err(selector::already_configured(KIND, name));
        }
    }
    Ok(())
}

/// Finds the files in which changes survive a restart of the server.
fn editable_files(server: &RedisServer, admin: &Admin, info: &Info) -> Result<RedisFiles> {
    let unusable = |reason: &str| Err(fault::invalid(reason));
    let (Some(settings), Some(_)) = (admin.connect()?.config()?, admin.users()?) else {
        return unusable("the server does not permit CONFIG GET or ACL LIST");
    };
    let setting = |name: &str| settings.get(name).map_or("", String::as_str);
    let config = PathBuf::from(info.text("config_file"));
    let is_shared = config.is_absolute() && conf::is_included(&config);
    let users = match setting("aclfile") {
        "" if !config.is_absolute() => return unusable("the server has no configuration file"),
        // A server does not start if its configuration has both `aclfile` and `user`.
        "" if conf::directive(server, &config, "aclfile").is_some_and(|file| !file.is_empty()) => {
            return unusable("the server has not been restarted since `aclfile` was set");
        }
        // Other servers would inherit the user, and might then fail to start.
        "" if is_shared => return unusable("another server's configuration includes this one"),
        "" => config.clone(),
        file => Path::new(setting("dir")).join(file),
    };
    let owner = server.owner.uid;
    let read = |path: &PathBuf| {
        ServerFile {
            path: path.clone(),
            owner,
        }
        .read()
    };
    read(&users)?;
    Ok(RedisFiles {
        owner,
        users,
        config: Some(config).filter(|path| !is_shared && read(path).is_ok()),
    })
}
