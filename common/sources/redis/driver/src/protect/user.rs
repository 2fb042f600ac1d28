//! The agent's ACL user. The hash of its generated password proves that `protect` created it on this host. The user of
//! an earlier host is recognised by its name and its rules.
//!
//! The user is saved by adding one line to a file. `CONFIG REWRITE` and `ACL SAVE` would also save unrelated temporary
//! changes, and discard edits that the server has not loaded yet.

use super::admin::Admin;
use aws_lc_rs::digest::{SHA256, digest};
use holdfast_core::{Fault, Result};
use holdfast_engine::setup::protect::{
    conflict, denied,
    plan::Plan,
    server_file::{ServerFile, has_line, with_lines, without_lines},
};
use std::collections::BTreeSet;

const RULES: &str = "-@all +info +psync +replconf +acl|list +config|get";
const NAME_PREFIX: &str = "holdfast_";
/// The number of hexadecimal digits of a hash that identify a group.
const GROUP_ID_DIGITS: usize = 16;

/// The hash of a password that `protect` has generated, as it appears in a user's definition.
#[derive(Clone)]
pub(super) struct Hash(String);

impl Hash {
    pub fn of(password: &str) -> Self {
        Self(format!("#{}", hex::encode(digest(&SHA256, password.as_bytes()))))
    }

    /// The rules of the agent's user with this password.
    pub fn rules(&self) -> String {
        format!("on {} {RULES}", self.0)
    }

    /// The ID under which the other hosts of a group find the source. Only they can read the hash.
    pub fn group_id(&self) -> u64 {
        let digits = self.0.get(1..=GROUP_ID_DIGITS).unwrap_or_default();
        u64::from_str_radix(digits, 16).unwrap_or(0)
    }

    /// Whether a line defines a user of the agent with this password.
    pub fn is_in(&self, line: &str) -> bool {
        name_in(line).is_some() && line.contains(&self.0)
    }
}

/// Returns the name and hash of a user that `protect` has defined on any host.
pub(super) fn defined_by_protect(line: &str) -> Option<(&str, Hash)> {
    let words = |text| str::split_whitespace(text).filter(|word| word.starts_with(['+', '~', '%', '(', '>']));
    let mut hashes = line.split_whitespace().filter(|word| word.starts_with('#'));
    let (name, hash) = (name_in(line)?, hashes.next()?);
    let has_same_rules = words(line).collect::<BTreeSet<_>>() == words(RULES).collect();
    (has_same_rules && hashes.next().is_none()).then(|| (name, Hash(hash.into())))
}

/// Whether a line of `ACL LIST` defines an enabled user with the commands that the agent needs.
pub(super) fn is_usable(line: &str) -> bool {
    RULES
        .split(' ')
        .chain(["on"])
        .all(|rule| line.split(' ').any(|word| word == rule))
}

/// The error for a user that must not be replaced.
pub(super) fn foreign(user: &str) -> Fault {
    let text = format!("the ACL user {user} exists, and this host has no record of creating it");
    conflict(text, "delete it, or choose another source name with --name")
}

/// Adds the steps that create a user and save it in `file`. A user that an earlier host had under this name is replaced.
pub(super) fn create(
    plan: &mut Plan<'_>,
    admin: &Admin,
    file: ServerFile,
    name: &str,
    hash: &Hash,
    is_recorded: bool,
) -> Result<()> {
    let (active, saved) = (admin.users()?.unwrap_or_default(), file.read()?);
    let is_ours = |line: &str| name_in(line) == Some(name) && hash.is_in(line);
    let exists = has_line(&active, |line| name_in(line) == Some(name));
    let is_in_use = exists && !is_recorded && admin.is_connected(name)?;
    let is_foreign = |line: &str| {
        name_in(line) == Some(name) && !hash.is_in(line) && (is_in_use || defined_by_protect(line).is_none())
    };
    if has_line(&active, is_foreign) || (has_line(&saved, is_foreign) && !has_line(&active, is_ours)) {
        return Err(foreign(name));
    }
    let rules = hash.rules();
    // The running server validates the rules first, because an invalid line would prevent its next start.
    if !has_line(&active, is_ours) {
        let (admin, arguments) = (admin.clone(), format!("SETUSER {name} resetpass {rules}"));
        plan.step(format!("Create the ACL user {name}:\n{RULES}"), async move {
            admin.run("ACL", &arguments)
        });
    }
    if !has_line(&saved, is_ours) {
        let name = name.to_owned();
        plan.step(format!("Add that user to {}", file.path.display()), async move {
            // The server may have saved the user in the meantime, and it rejects duplicates.
            file.edit(|content| {
                with_lines(
                    &without_lines(content, |line| name_in(line) == Some(&name)),
                    &format!("user {name} {rules}"),
                )
            })
        });
    }
    Ok(())
}

/// Adds the steps that delete the users with one of the `hashes` from the server, if it is running, and from `files`.
/// If `replacement` names the agent's new user, that one is kept, and so is any user that is connected.
pub(super) fn remove(
    plan: &mut Plan<'_>,
    admin: Option<&Admin>,
    files: Vec<ServerFile>,
    hashes: &[Hash],
    replacement: Option<&str>,
) -> Result<()> {
    let names = |content: &[u8]| -> BTreeSet<String> {
        let text = String::from_utf8_lossy(content);
        let lines = text
            .lines()
            .filter(|line| hashes.iter().any(|hash| hash.is_in(line)));
        let names = lines
            .filter_map(name_in)
            .filter(|name| Some(*name) != replacement);
        names.map(str::to_owned).collect()
    };
    let mut in_use = BTreeSet::new();
    if let Some(admin) = admin {
        let active = admin.users()?.ok_or_else(|| {
            denied(
                "the server does not permit ACL LIST",
                "specify an administrator with --user and --password-file",
            )
        })?;
        for name in names(&active) {
            if replacement.is_some() && admin.is_connected(&name)? {
                plan.note(format!(
                    "The ACL user {name} of an earlier set-up is kept, because it is in use. Repeat this command when it no longer is."
                ));
                in_use.insert(name);
                continue;
            }
            let admin = admin.clone();
            plan.step(format!("Delete the ACL user {name}"), async move {
                admin.run("ACL", &format!("DELUSER {name}"))
            });
        }
    }
    for file in files.into_iter().filter(|file| file.path.exists()) {
        for name in names(&file.read()?)
            .into_iter()
            .filter(|name| !in_use.contains(name))
        {
            let file = file.clone();
            plan.step(
                format!("Remove the user {name} from {}", file.path.display()),
                async move { file.edit(|content| without_lines(content, |line| name_in(line) == Some(&name))) },
            );
        }
    }
    Ok(())
}

/// The name of the user that a line defines, if it has the form that `protect` uses.
pub(super) fn name_in(line: &str) -> Option<&str> {
    let mut words = line.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
    words.next().filter(|word| word.eq_ignore_ascii_case("user"))?;
    words.next().filter(|name| name.starts_with(NAME_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_rules_identify_a_user_of_protect() {
        let listed = "user holdfast_a_b on sanitize-payload #00 resetchannels -@all +psync +config|get +replconf +acl|list +info";
        assert_eq!(defined_by_protect(listed).unwrap().0, "holdfast_a_b");
        for other in [
            format!("{listed} +bgsave"),
            format!("{listed} ~*"),
            format!("{listed} #01"),
            listed.replace("#00", "nopass"),
            listed.replace("holdfast_a_b", "holdfast"),
            format!("# {listed}"),
        ] {
            assert!(defined_by_protect(&other).is_none(), "{other}");
        }
    }
}
