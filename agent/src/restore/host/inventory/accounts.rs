//! Reads the local accounts, without their passwords, and the rules that restrict logins.

use super::network::Socket;
use crate::restore::host::tools;
use holdfast_core::{Accounts, Result, fault, limits::ACCOUNTS_LEN_MAX};
use holdfast_engine::detect::small_text;
use holdfast_inventory::{Group, Inventory, User, compare::SSH_SETTINGS};
use holdfast_net::durable;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

/// Maximum number of users and groups together.
const ACCOUNTS_MAX: usize = 5000;
/// The files in which each line can refuse a login.
const RULE_FILES: [&str; 2] = ["/etc/hosts.deny", "/etc/security/access.conf"];
/// The lines of `sshd -T` that restrict logins, or their beginnings.
const SSH_RESTRICTIONS: [&str; 10] = [
    "passwordauthentication no",
    "kbdinteractiveauthentication no",
    "permitemptypasswords no",
    "permitrootlogin ",
    "allowusers ",
    "allowgroups ",
    "denyusers ",
    "denygroups ",
    "authenticationmethods ",
    "forcecommand ",
];
/// The lines among those that restrict nothing.
const SSH_DEFAULTS: [&str; 3] = [
    "permitrootlogin yes",
    "authenticationmethods any",
    "forcecommand none",
];

pub(super) fn read(inventory: &mut Inventory, sockets: &[Socket]) -> Result<()> {
    let (users, groups) = users_and_groups()?;
    inventory.users = users;
    inventory.groups = groups;
    for file in RULE_FILES.map(Path::new).into_iter().filter(|file| file.exists()) {
        let text = small_text(file);
        let rules = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        inventory
            .login_rules
            .insert(file.into(), rules.map(String::from).collect());
    }
    let starts_on_demand = || tools::systemctl(&["is-active", "ssh.socket", "sshd.socket"]).is_ok();
    if sockets.iter().any(Socket::is_ssh) || starts_on_demand() {
        // The server creates this directory at its start, and its test needs it too.
        let _ = holdfast_core::make_shared_dir(Path::new("/run/sshd"), 0o755);
        let settings = tools::run("sshd", &["-T"])?;
        inventory
            .login_rules
            .insert(SSH_SETTINGS.into(), ssh_rules(&settings));
        inventory.ssh_ports = settings
            .lines()
            .filter_map(|line| line.strip_prefix("port ")?.parse().ok())
            .collect();
    }
    Ok(())
}

fn ssh_rules(settings: &str) -> BTreeSet<String> {
    let restricts = |line: &&str| {
        SSH_RESTRICTIONS.iter().any(|start| line.starts_with(start)) && !SSH_DEFAULTS.contains(line)
    };
    settings.lines().filter(restricts).map(String::from).collect()
}

pub(in crate::restore::host) fn users_and_groups() -> Result<(BTreeMap<String, User>, BTreeMap<String, Group>)>
{
    let read = |file: &str| durable::read(Path::new(file), ACCOUNTS_LEN_MAX);
    let field = |fields: &[&[u8]], index: usize| {
        String::from_utf8_lossy(fields.get(index).copied().unwrap_or_default()).into_owned()
    };
    let mut groups = BTreeMap::new();
    for (id, fields) in Accounts::entries(&read(Accounts::GROUPS)?) {
        let members = field(&fields, 3)
            .split_terminator(',')
            .map(String::from)
            .collect();
        groups.entry(field(&fields, 0)).or_insert(Group { id, members });
    }
    let shadow = zeroize::Zeroizing::new(read("/etc/shadow").unwrap_or_default());
    let expiries = BTreeMap::from_iter(shadow.split(|byte| *byte == b'\n').filter_map(|line| {
        let fields = Vec::from_iter(line.split(|byte| *byte == b':'));
        Some((field(&fields, 0), field(&fields, 7).parse::<u32>().ok()?))
    }));
    let group_names = BTreeMap::from_iter(groups.iter().map(|(name, group)| (group.id.to_string(), name)));
    let mut users = BTreeMap::new();
    for (id, fields) in Accounts::entries(&read(Accounts::USERS)?) {
        let name = field(&fields, 0);
        let group_id = field(&fields, 3);
        let user = User {
            id,
            group: group_names
                .get(&group_id)
                .map_or(group_id, |name| (*name).clone()),
            home: field(&fields, 5),
            shell: field(&fields, 6),
            expires: expiries.get(&name).copied(),
        };
        users.entry(name).or_insert(user);
    }
    if users.len() + groups.len() > ACCOUNTS_MAX {
        return Err(fault::invalid(format!(
            "this host has more than {ACCOUNTS_MAX} users and groups"
        )));
    }
    Ok((users, groups))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_restrictive_ssh_settings_are_rules() {
        let settings = "port 22\npermitrootlogin yes\npasswordauthentication no\nallowusers ann\nauthenticationmethods any\n";
        assert_eq!(
            Vec::from_iter(ssh_rules(settings)),
            ["allowusers ann", "passwordauthentication no"]
        );
    }
}
