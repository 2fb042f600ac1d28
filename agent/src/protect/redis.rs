//! Plans `protect redis`.

mod admin;
mod backlog;
mod conf;
mod socket_group;
pub(super) mod undo;
mod user;

use super::{
    args::RedisArgs,
    host::{Host, real_path, section},
    plan::Plan,
    record::{Record, RedisFiles, saved_or_new_password},
    refusal,
    registrar::SourceData,
    selector,
    server_file::ServerFile,
    source,
};
use crate::{
    config::drop_in::path_text,
    detect::{self, RedisServer},
    error::{AgentError, Result},
};
use admin::{Admin, tcp_address, url};
use holdfast_core::ErrorKind;
use holdfast_redis::{Address, Info, KIND};
use std::path::{Path, PathBuf};
use user::User;

const MANUAL_SETUP: &str = "set it up manually, as described in docs/sources/redis.md";

pub(super) async fn plan<'a>(host: &'a Host, args: &RedisArgs) -> Result<Plan<'a>> {
    let server = select(host, args)?;
    let suffix = server
        .port
        .map_or_else(|| "socket".into(), |port| port.to_string());
    let mut record = selector::record(host, KIND, &suffix, |record| is_record_of(record, &server))?;
    let admin = Admin::find(&server, args)?;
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
    if host.is_new(&record) {
        check_not_configured(host, &server)?;
        record.is_streamed = info.is_replica() || info.text("min_slaves_good_slaves").is_empty();
    }
    plan.note(if record.is_streamed {
        "The agent follows the server as a replica, for point-in-time recovery. Each backup makes the server fork."
    } else {
        "Only snapshots are taken, because a stream would count as a replica for min-replicas-to-write. For point-in-time recovery, protect a replica."
    });
    // A repeated run keeps the kind of login, because the password file belongs to it.
    if host.is_new(&record) || record.redis_files.is_some() {
        match editable_files(&server, &admin, &info) {
            Ok(files) => record.redis_files = Some(files),
            Err(error) if record.redis_files.is_some() || matches!(error, AgentError::Redis(_)) => return Err(error),
            Err(error) => plan.note(format!("The agent will log in with the same rights as this command, because a new ACL user cannot be saved ({error}).")),
        }
    }
    let (user, has_password) = set_up_server(host, &mut plan, &mut record, &admin, &info)?;
    if let Address::Unix(socket) = &address
        && !agent.may_connect(socket)
    {
        socket_group::join(&mut plan, &agent, socket, &record)?;
    }
    let (url, password_file) = (url(&address)?, host.file(&record.name, "password"));
    let mut settings = vec![("url", url.as_str())];
    settings.extend(user.as_deref().map(|user| ("user", user)));
    settings.extend(has_password.then_some(("password_file", path_text(&password_file)?)));
    host.configure(&mut plan, &record, section(&record, &settings))?;
    source::register(
        host,
        &mut plan,
        &record,
        SourceData::Redis {
            is_continuous: record.is_streamed,
        },
    )
    .await?;
    Ok(plan)
}

/// Adds the steps that save the record and change the server. Returns the agent's user, and whether it has a password.
fn set_up_server<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &mut Record,
    admin: &Admin,
    info: &Info,
) -> Result<(Option<String>, bool)> {
    let Some(RedisFiles { owner, users, config }) = record.redis_files.clone() else {
        host.save(plan, record, admin.password.clone())?;
        return Ok((admin.user.clone(), admin.password.is_some()));
    };
    let backlog = backlog::choose(info).zip(config).filter(|_| record.is_streamed);
    if let Some((setting, _)) = &backlog {
        record.setting = Some(setting.clone());
    }
    let password = saved_or_new_password(&host.file(&record.name, "password"))?;
    let user = User::new(&host.registrar.source(&record.name), &password);
    host.save(plan, record, Some(password))?;
    plan.note(format!(
        "If a package upgrade or a configuration tool replaces {}, repeat this command.",
        users.display()
    ));
    user.create(plan, admin, ServerFile { path: users, owner })?;
    if let Some((_, path)) = backlog {
        backlog::raise(plan, admin, ServerFile { path, owner }, &record.marker);
    }
    Ok((Some(user.name), true))
}

fn select(host: &Host, args: &RedisArgs) -> Result<RedisServer> {
    let socket = args.socket.as_deref().map(real_path);
    let matches = |server: &RedisServer| {
        (args.port.is_none() || args.port == server.port)
            && (socket.is_none() || socket == server.socket.as_deref().map(real_path))
    };
    selector::server(host, KIND, &detect::redis(), matches, |server| {
        match server.port {
            Some(port) => format!("--port {port}"),
            None => format!(
                "--socket {}",
                selector::shell_word(&server.socket.clone().unwrap_or_default())
            ),
        }
    })
}

fn is_record_of(record: &Record, server: &RedisServer) -> bool {
    match (record.paths.first(), &server.socket) {
        (Some(recorded), Some(socket)) => *recorded == real_path(socket),
        _ => server.port.is_some() && record.port == server.port,
    }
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
        if let Some((name, _)) = host.config.redis.iter().find(|(_, section)| section.url == url) {
            return Err(selector::already_configured(KIND, name));
        }
    }
    Ok(())
}

/// Finds the files in which changes survive a restart of the server.
fn editable_files(server: &RedisServer, admin: &Admin, info: &Info) -> Result<RedisFiles> {
    let unusable = |reason: &str| Err(AgentError::Invalid(reason.into()));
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
