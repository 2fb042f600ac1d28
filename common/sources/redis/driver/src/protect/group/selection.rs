//! Decides whether a command line refers to a Sentinel group, and to which one.

use super::Setup;
use crate::{
    detect::{self, RedisServer},
    discovery::redis_server,
    protect::{
        MANUAL_SETUP, RedisArgs,
        admin::{Admin, tcp_address, url},
        conf, location,
    },
};
use holdfast_core::{ErrorKind, Result, shell};
use holdfast_engine::{
    config::drop_in::config_option,
    setup::protect::{
        denied,
        host::{Host, LocalHost},
        invalid,
        plan::Plan,
        record::{AdminLogin, Record},
        refusal,
    },
};
use holdfast_redis::{
    Address, InstanceConfig, KIND,
    sentinel::{self, Group},
};
use std::{path::PathBuf, slice};

/// A group, and the local Sentinel through which it was found.
pub(in crate::protect) struct Selected {
    pub group: Group,
    pub sentinel: RedisServer,
    pub admin: Admin,
    config_file: PathBuf,
}

impl Selected {
    /// Whether a record describes this group. Unrelated groups often have the same name.
    pub fn is_in(&self, record: &Record) -> bool {
        Setup::of(record).is_some_and(|setup| {
            let mut urls = self.group.servers.iter().flat_map(url);
            setup.group == self.group.name
                && (record.port == self.sentinel.port || urls.any(|url| setup.servers.contains_key(&url)))
        })
    }

    pub fn contains(&self, server: &RedisServer) -> bool {
        self.group.servers.iter().any(|address| leads_to(address, server))
    }

    /// Whether a section of `agent.toml` leads to this group through one of its Sentinels.
    pub fn is_read_by(&self, section: &InstanceConfig) -> bool {
        let is_sentinel =
            |address| leads_to(&address, &self.sentinel) || self.group.sentinels.contains(&address);
        section
            .sentinel_master
            .as_ref()
            .is_none_or(|name| *name == self.group.name)
            && section.addresses().into_iter().flatten().any(is_sentinel)
    }

    /// The options that select this group.
    pub fn options(&self) -> String {
        options(self.sentinel.port.unwrap_or_default(), &self.group.name)
    }

    /// The login with which the Sentinel manages a server. The password of a local server is never tried, because the
    /// Sentinel determines where it would be sent.
    pub fn server_admin(&self, address: &Address) -> Option<Admin> {
        let setting = |name: &str| {
            conf::directive(
                &self.sentinel,
                &self.config_file,
                &format!("sentinel {name} {}", self.group.name),
            )
        };
        let user = setting("auth-user").map(|user| user.to_string());
        Some(Admin {
            address: address.clone(),
            login: AdminLogin {
                user,
                password_file: None,
            },
            password: Some(setting("auth-pass")?),
        })
    }
}

/// Returns the group to protect, or `None` if the command refers to a single server. Without options, a group is chosen
/// only if local Sentinels monitor all `running` servers, and none of those has been set up on its own.
pub(in crate::protect) fn select(
    host: &Host,
    args: &RedisArgs,
    running: &[RedisServer],
) -> Result<Option<Selected>> {
    // `protect recovered` only proposes a name.
    let named = host
        .named_record(KIND)
        .filter(|_| host.registrar.recovered.is_none());
    let recorded = named.and_then(Setup::of).map(|setup| setup.group);
    let port = args.port.or(named
        .and_then(|record| record.port)
        .filter(|_| recorded.is_some()));
    let name = args.group.clone().or(recorded);
    let has_address = port.is_some() || args.socket.is_some();
    let servers = Vec::from_iter(running.iter().filter(|server| !server.has_only_restore_socket()));
    let mut sentinels = detect::sentinels().found;
    sentinels.retain(|sentinel| {
        // Any account can start a Sentinel, which would then receive the servers' password.
        let is_trusted = servers.is_empty()
            || servers
                .iter()
                .any(|server| [0, server.owner.uid].contains(&sentinel.owner.uid));
        (has_address || is_trusted)
            && (port.is_none() || port == sentinel.port)
            && location::matches(args, sentinel)
    });
    let is_implicit = !has_address && name.is_none();
    let has_single = host
        .records
        .iter()
        .any(|record| record.kind == KIND && record.remote.is_none());
    if (is_implicit && has_single) || (sentinels.is_empty() && name.is_none()) {
        return Ok(None);
    }
    let mut all = Vec::<Selected>::new();
    for sentinel in &sentinels {
        let found = match groups(host, args, sentinel) {
            Err(_) if is_implicit && !servers.is_empty() && args.sentinel_password_file.is_none() => continue,
            found => found?,
        };
        for new in found {
            if !all
                .iter()
                .any(|old| old.group.name == new.group.name && old.group.servers.contains(&new.group.primary))
            {
                all.push(new);
            }
        }
    }
    if is_implicit
        && !servers
            .iter()
            .all(|server| all.iter().any(|group| group.contains(server)))
    {
        return Ok(None);
    }
    let config = config_option(&host.options.config);
    let commands = String::from_iter(
        all.iter()
            .map(|group| format!("\n    holdfast-agent protect redis {}{config}", group.options())),
    );
    let next = if all.is_empty() {
        "start a Sentinel of the group on this host, and select it with --port".into()
    } else {
        format!("select one:{commands}")
    };
    all.retain(|found| name.as_ref().is_none_or(|name| *name == found.group.name));
    match all.len() {
        0 => Err(refusal(
            ErrorKind::NotFound,
            "no matching Sentinel group was found on this host",
            next,
        )),
        1 => Ok(all.pop()),
        count => Err(invalid(format!("Sentinel monitors {count} groups"), next)),
    }
}

/// The group of a record, if its Sentinel is available.
pub(super) fn of_record(host: &LocalHost, args: &RedisArgs, record: &Record) -> Option<Selected> {
    let sentinel = detect::sentinels()
        .found
        .into_iter()
        .find(|sentinel| sentinel.port == record.port)?;
    groups(host, args, &sentinel)
        .ok()?
        .into_iter()
        .find(|group| group.is_in(record))
}

/// Adds a note to the plan for a single server if a Sentinel monitors it.
pub(in crate::protect) fn note_membership(host: &Host, plan: &mut Plan<'_>, server: &Admin) -> Result<()> {
    if let Some((Address::Tcp(sentinel, port), group)) = sentinel::announcement(server.connect()?) {
        plan.note(format!(
            "This server belongs to the Sentinel group {group}, but this source will not follow a failover. To protect the group instead, run on {sentinel}: holdfast-agent protect redis {}{}",
            options(port, &group),
            config_option(&host.options.config)
        ));
    }
    Ok(())
}

fn groups<R>(host: &Host<R>, args: &RedisArgs, sentinel: &RedisServer) -> Result<Vec<Selected>> {
    let address = tcp_address(sentinel).ok_or_else(|| {
        refusal(
            ErrorKind::Unsupported,
            "this Sentinel accepts only TLS connections",
            MANUAL_SETUP,
        )
    })?;
    let mut logins = AdminLogin::candidates(
        args.sentinel_user.as_deref(),
        args.sentinel_password_file.as_deref(),
        None,
    );
    if args.sentinel_password_file.is_none() {
        let records = host.records.iter().filter(|record| record.port == sentinel.port);
        logins.splice(
            ..0,
            records.filter_map(Setup::of).map(|setup| setup.sentinel_admin),
        );
        logins.extend(AdminLogin::candidates(
            args.user.as_deref(),
            args.password_file.as_deref(),
            None,
        ));
    }
    let mut admin = Admin::first_accepted(sentinel, logins, "sentinel.conf").map_err(|error| match error
        .kind
    {
        ErrorKind::Denied => denied(
            format!("cannot log in to the Sentinel: {error}"),
            "specify its password with --sentinel-password-file FILE, and an ACL user with --sentinel-user",
        ),
        _ => error,
    })?;
    admin.address = address;
    let mut connection = admin.connect()?;
    let info = connection.info()?;
    let selected = |group| Selected {
        group,
        sentinel: sentinel.clone(),
        admin: admin.clone(),
        config_file: info.text("config_file").into(),
    };
    Ok(Group::list(&mut connection)?.into_iter().map(selected).collect())
}

fn options(port: u16, group: &str) -> String {
    format!("--port {port} --group {}", shell::word(group))
}

fn leads_to(address: &Address, server: &RedisServer) -> bool {
    redis_server(address, slice::from_ref(server)).is_some()
}
