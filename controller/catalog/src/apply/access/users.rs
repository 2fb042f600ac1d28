//! Creates and revokes users.

use super::approvals;
use crate::{
    access::{AccessChange, AccessQueries as _, User, UserSpec},
    apply::{Context, Outcome, refuse},
    audit::{AuditChange, AuditQueries as _, ImportedUser, imported_user_key},
    command::{Actor, Command, Reply},
    keys,
    kv::Read,
};
use holdfast_core::{Name, UnixMillis};

/// Maximum number of user records. All of them are read at once.
const USERS_MAX: usize = 1000;

/// Applies an `AccessChange`.
pub(crate) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &AccessChange) -> Outcome {
    match change {
        AccessChange::CreateUser {
            spec,
            incarnation,
            expires_at,
            ..
        } => create(cx, spec, *incarnation, *expires_at),
        AccessChange::RevokeUser { name } => revoke(cx, name),
        AccessChange::SetRule { required } => approvals::set_rule(cx, *required),
        AccessChange::Decide { id, approve, .. } => approvals::decide(cx, *id, *approve),
        // `approvals::guard` checks and consumes the approval.
        AccessChange::Authorize(_) => Ok(Reply::Done),
    }
}

/// The action and object of a change in the audit log.
pub(super) fn describe(change: &AccessChange) -> (&'static str, String) {
    match change {
        AccessChange::CreateUser { spec, .. } => {
            let mut text = format!("{} ({}", spec.name, spec.role.as_str());
            text.extend(spec.vaults.iter().map(|vault| format!(", vault {vault}")));
            text.push_str(if spec.has_keys { ", with keys)" } else { ")" });
            ("user.create", text)
        }
        AccessChange::RevokeUser { name } => ("user.revoke", name.to_string()),
        AccessChange::SetRule { required: true } => ("approval.enable", String::new()),
        AccessChange::SetRule { required: false } => ("approval.disable", String::new()),
        AccessChange::Decide { id, approve, summary } => (
            if *approve {
                "approval.approve"
            } else {
                "approval.reject"
            },
            format!("{id} ({summary})"),
        ),
        AccessChange::Authorize(operation) => (
            "approval.use",
            format!("{} {}", operation.action, operation.object),
        ),
    }
}

/// Refuses a command that was in flight when its user was revoked.
pub(crate) fn check_actor<R: Read>(cx: &Context<'_, '_, R>) -> Outcome<()> {
    let actor = &cx.proposal.actor;
    // A read that was served must not be recorded as refused.
    let is_past_read = matches!(cx.proposal.command, Command::Audit(AuditChange::Read { .. }));
    if matches!(actor, Actor::User { .. })
        && !is_past_read
        && cx
            .txn
            .user_of(actor)?
            .is_none_or(|user| user.revoked_at.is_some())
    {
        return refuse::denied(format!("{actor} has been revoked"));
    }
    Ok(())
}

fn create<R: Read>(
    cx: &mut Context<'_, '_, R>,
    spec: &UserSpec,
    incarnation: u32,
    expires_at: UnixMillis,
) -> Outcome {
    let name = &spec.name;
    let suspended = cx.txn.suspended_user(name, cx.now)?;
    match cx.txn.user(name)? {
        Some(old) if old.is_active(cx.now) || old.incarnation == incarnation => {
            return refuse::conflict(format!(
                "user {name} already exists; choose another name, or first run: holdfastctl user revoke {name}"
            ));
        }
        Some(old) => remove(cx, &old)?,
        None => evict_if_full(cx)?,
    }
    let creator = &cx.proposal.actor;
    // During a recovery, a user who was a separate person before the takeover becomes one again.
    let was_independent = |user: &User| user.counts_as.is_none() && user.spec.has_same_access(spec);
    let is_independent =
        suspended.as_ref().is_some_and(was_independent) && cx.txn.is_exempt(creator, cx.now)?;
    if let Some(user) = suspended {
        cx.txn.put(
            imported_user_key(name),
            &ImportedUser {
                user,
                reissued_as: Some(incarnation),
            },
        )?;
    }
    let counts_as = if cx.txn.requires_approval()? && !is_independent {
        Some(cx.txn.person(creator)?)
    } else {
        None
    };
    let user = User {
        spec: spec.clone(),
        incarnation,
        created_at: cx.now,
        created_by: creator.clone(),
        expires_at,
        revoked_at: None,
        counts_as,
    };
    cx.txn.put(keys::user(name), &user)?;
    Ok(Reply::User(Box::new(user)))
}

/// Removes the oldest inactive user if the limit is reached. This is safe, because a certificate without a record is
/// invalid.
fn evict_if_full<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<()> {
    let users = cx.txn.users()?;
    if users.len() < USERS_MAX {
        return Ok(());
    }
    let now = cx.now;
    let inactive = users.iter().filter(|user| !user.is_active(now));
    match inactive.min_by_key(|user| user.created_at) {
        Some(oldest) => remove(cx, oldest),
        None => refuse::too_large(format!(
            "the limit of {USERS_MAX} active users has been reached; revoke unused ones"
        )),
    }
}

fn remove<R: Read>(cx: &mut Context<'_, '_, R>, user: &User) -> Outcome<()> {
    cx.txn.delete(keys::user(&user.spec.name));
    approvals::withdraw(cx, &user.actor())
}

pub(super) fn revoke<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name) -> Outcome {
    if let Some(mut imported) = cx.txn.imported_user(name)? {
        imported.user.revoked_at.get_or_insert(cx.now);
        cx.txn.put(imported_user_key(name), &imported)?;
        if cx.txn.user(name)?.is_none() {
            return Ok(Reply::User(Box::new(imported.user)));
        }
    }
    let Some(mut user) = cx.txn.user(name)? else {
        return refuse::not_found(format!("there is no user {name}; see `holdfastctl user list`"));
    };
    user.revoked_at.get_or_insert(cx.now);
    cx.txn.put(keys::user(name), &user)?;
    approvals::withdraw(cx, &user.actor())?;
    Ok(Reply::User(Box::new(user)))
}

/// Revokes every user after a rollback of the catalog, which may have undone revocations.
pub(crate) fn revoke_all<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<()> {
    for user in [cx.txn.users()?, cx.txn.users_without_credentials()?].concat() {
        revoke(cx, &user.spec.name)?;
    }
    approvals::remove_where(cx, |_| true)
}
