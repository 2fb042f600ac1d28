//! Creates the accounts of a lost host. They get no passwords, because an inventory has none.

use super::{inventory::accounts::users_and_groups, tools};
use holdfast_core::Result;
use holdfast_inventory::Inventory;

/// The lowest ID that does not belong to a system account.
const PERSONAL_ID_MIN: u32 = 1000;

/// Creates the missing users and groups, and adds the missing memberships. An ID is retained if it is free.
pub(super) fn create(lost: &Inventory) -> Result<()> {
    let (users, groups) = users_and_groups()?;
    let mut missing = Vec::from_iter(lost.groups.iter().filter(|(name, _)| !groups.contains_key(*name)));
    let is_taken = |id| groups.values().any(|group| group.id == id);
    // The accounts that need another ID come last, so that they do not take that of a later one.
    missing.sort_by_key(|(_, group)| is_taken(group.id));
    for (name, group) in missing {
        let id = group.id.to_string();
        let options = id_options(["--gid", &id], group.id, is_taken(group.id));
        tools::run("groupadd", &[&options[..], &["--", name]].concat())?;
    }

    let mut missing = Vec::from_iter(lost.users.iter().filter(|(name, _)| !users.contains_key(*name)));
    let is_taken = |id| users.values().any(|user| user.id == id);
    missing.sort_by_key(|(_, user)| is_taken(user.id));
    for (name, user) in missing {
        let id = user.id.to_string();
        let expiry = user.expires.map(|day| day.to_string());
        let mut options = id_options(["--uid", &id], user.id, is_taken(user.id));
        options.extend([
            "--no-user-group",
            "--no-log-init",
            "--home-dir",
            &user.home,
            "--shell",
            &user.shell,
        ]);
        options.push(if user.home.starts_with("/home/") {
            "--create-home"
        } else {
            "--no-create-home"
        });
        if lost.groups.contains_key(&user.group) {
            options.extend(["--gid", &user.group]);
        }
        if let Some(day) = &expiry {
            options.extend(["--expiredate", day]);
        }
        tools::run("useradd", &[&options[..], &["--", name]].concat())?;
    }

    for (group, user) in lost.memberships_missing_from(&groups) {
        tools::run("usermod", &["--append", "--groups", group, "--", user])?;
    }
    Ok(())
}

/// `same_id` are the options that request the lost host's ID.
fn id_options(same_id: [&str; 2], id: u32, is_taken: bool) -> Vec<&str> {
    let mut options = Vec::from_iter((id < PERSONAL_ID_MIN).then_some("--system"));
    if !is_taken {
        options.extend(same_id);
    }
    options
}
