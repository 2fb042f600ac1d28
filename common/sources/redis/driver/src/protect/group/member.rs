//! Changes the servers of a group. Their files are on other hosts, so each server saves the changes itself.

use super::selection::Selected;
use crate::protect::{
    MANUAL_SETUP, RedisArgs,
    admin::Admin,
    backlog, conf,
    user::{self, Hash},
};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::setup::protect::{
    conflict, denied,
    plan::Plan,
    record::{AdminLogin, Record},
    refusal,
};
use holdfast_redis::{Address, Info, RedisError};
use std::collections::BTreeMap;

/// The servers of a group.
#[derive(Default)]
pub(super) struct Members {
    pub online: Vec<Member>,
    pub offline: Vec<(Address, Fault)>,
}

impl Members {
    /// Logs in with the specified or recorded credentials, or else with those that the Sentinel uses.
    pub fn log_in(
        addresses: &[Address],
        selected: Option<&Selected>,
        args: &RedisArgs,
        record: &Record,
    ) -> Result<Self> {
        let logins =
            AdminLogin::candidates(args.user.as_deref(), args.password_file.as_deref(), Some(record));
        let distinct = BTreeMap::from_iter(addresses.iter().map(|address| (address.to_string(), address)));
        let mut members = Self::default();
        for address in distinct.into_values() {
            let given = logins
                .iter()
                .map(|login| Admin::new(address.clone(), login.clone()));
            let found = selected
                .filter(|_| args.password_file.is_none())
                .and_then(|selected| selected.server_admin(address));
            let mut result = Err(fault::internal("no login was tried"));
            for admin in given.chain(found.map(Ok)) {
                if result
                    .as_ref()
                    .is_err_and(|error| error.kind != ErrorKind::Unavailable)
                {
                    result = admin.and_then(Member::inspect);
                }
            }
            match result {
                Ok(member) => members.online.push(member),
                Err(error)
                    if error.downcast::<RedisError>().is_some() && error.kind == ErrorKind::Unavailable =>
                {
                    members.offline.push((address.clone(), error))
                }
                Err(error) if error.downcast::<RedisError>().is_some() && error.kind == ErrorKind::Denied => {
                    let next = format!(
                        "specify an administrator of all servers with --password-file FILE and --user NAME, or {MANUAL_SETUP}"
                    );
                    return Err(denied(error.to_string(), next));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(members)
    }
}

/// A server that is online.
pub(super) struct Member {
    pub admin: Admin,
    pub info: Info,
    /// The reply to `ACL LIST`.
    users: String,
    has_acl_file: bool,
}

/// A command that changes a server, and the arguments with which it reverts that change.
struct Change {
    command: &'static str,
    apply: String,
    revert: String,
}

impl Member {
    fn inspect(admin: Admin) -> Result<Self> {
        let mut connection = admin.connect()?;
        let info = connection.info()?;
        info.version()?;
        let (config, users) = connection.config()?.zip(admin.users()?).ok_or_else(|| {
            let text = format!("{} does not permit CONFIG GET or ACL LIST", admin.address);
            RedisError::new(ErrorKind::Denied, text)
        })?;
        Ok(Self {
            admin,
            info,
            users: String::from_utf8_lossy(&users).into_owned(),
            has_acl_file: config.get("aclfile").is_some_and(|file| !file.is_empty()),
        })
    }

    /// The users that `protect` has created from any host.
    pub fn agent_users(&self) -> impl Iterator<Item = (&str, Hash)> {
        self.users.lines().filter_map(user::defined_by_protect)
    }

    /// Adds the steps that create or repair the agent's user, and delete those of the agent's former names.
    pub fn create_user(&self, plan: &mut Plan<'_>, name: &str, hash: &Hash, is_recorded: bool) -> Result<()> {
        // The servers on other hosts usually have the same files as this one.
        let file = self.info.text("config_file");
        if conf::breaks_on_rewrite(file.as_ref()) {
            return Err(conflict(
                format!(
                    "{file} includes a file with `user` or `loadmodule`, so Redis would not start after a CONFIG REWRITE, which this command and every failover run"
                ),
                format!("move those directives into that file on every server, or {MANUAL_SETUP}"),
            ));
        }
        self.delete_users(plan, hash, Some(name));
        let address = &self.admin.address;
        if let Some(line) = self.users.lines().find(|line| user::name_in(line) == Some(name)) {
            if !hash.is_in(line) {
                if user::defined_by_protect(line).is_none()
                    || (!is_recorded && self.admin.is_connected(name)?)
                {
                    return Err(user::foreign(&format!("{name} on {address}")));
                }
            } else if user::is_usable(line) {
                return Ok(());
            }
        }
        if !self.has_acl_file && self.info.text("config_file").is_empty() {
            plan.note(format!(
                "{address} has no configuration file, so repeat this command whenever it restarts."
            ));
        }
        let change = Change {
            command: "ACL",
            apply: format!("SETUSER {name} resetpass {}", hash.rules()),
            revert: format!("DELUSER {name}"),
        };
        self.add_step(plan, &format!("Create the ACL user {name}"), change);
        Ok(())
    }

    /// Adds the steps that delete the users with the agent's password, other than `kept`.
    pub fn delete_users(&self, plan: &mut Plan<'_>, hash: &Hash, kept: Option<&str>) {
        let names = self
            .users
            .lines()
            .filter(|line| hash.is_in(line))
            .filter_map(user::name_in);
        for name in names.filter(|name| Some(*name) != kept) {
            let change = Change {
                command: "ACL",
                apply: format!("DELUSER {name}"),
                revert: format!("SETUSER {name} {}", hash.rules()),
            };
            self.add_step(plan, &format!("Delete the ACL user {name}"), change);
        }
    }

    pub fn set_backlog(&self, plan: &mut Plan<'_>, size: &str) {
        let setting = backlog::SETTING;
        let change = Change {
            command: "CONFIG",
            apply: format!("SET {setting} {size}"),
            revert: format!("SET {setting} {}", self.info.number("repl_backlog_size")),
        };
        self.add_step(plan, &format!("Set {setting} to {size}"), change);
    }

    /// A change that cannot be saved is reverted, because the next run would consider it complete.
    fn add_step(&self, plan: &mut Plan<'_>, summary: &str, change: Change) {
        let save = if change.command == "ACL" && self.has_acl_file {
            Some(("ACL", "SAVE"))
        } else {
            (!self.info.text("config_file").is_empty()).then_some(("CONFIG", "REWRITE"))
        };
        let saving = save.map(|(command, argument)| format!(", and run {command} {argument}"));
        let admin = self.admin.clone();
        plan.step(
            format!("{summary} on {}{}", admin.address, saving.unwrap_or_default()),
            async move {
                admin.run(change.command, &change.apply)?;
                if let Some(Err(error)) = save.map(|(command, argument)| admin.run(command, argument)) {
                    admin.run(change.command, &change.revert)?;
                    let next =
                        "allow that server to replace its configuration files, and repeat this command";
                    return Err(refusal(error.kind, error.to_string(), next));
                }
                Ok(())
            },
        );
    }
}
