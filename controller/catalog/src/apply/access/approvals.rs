//! Two-person approval: a sensitive operation, such as a deletion, runs only after a second administrator has approved
//! it. The first attempt stores a request (an `Approval` without `approved_by`), and the requester repeats the command
//! once that request is approved.
//!
//! An approval is consumed by the same Raft entry that performs the operation, so it is used at most once, whatever
//! happens to the leader.

use super::sensitive;
use crate::{
    access::{AccessChange, AccessQueries as _, Approval, Operation, REJECTIONS_KEY, Rejection},
    apply::{Context, Outcome, refuse},
    audit::{AuditQueries as _, EXEMPTION_KEY, READ_ACTION, READ_RULE_KEY},
    command::{Actor, Command, Reply},
    error::Refusal,
    keys,
    kv::Read,
    level,
    model::{Admin, ReplicaRecord},
    query::Queries as _,
    settings::{SettingsChange, SettingsQueries as _},
};
use holdfast_core::ErrorKind;

/// How long a request waits for a decision, and how long an approval can then be used.
const LIFETIME_MS: u64 = 24 * 3600 * 1000;
/// Maximum number of open requests per requester.
const OPEN_MAX: usize = 100;
/// Maximum number of rejections that are remembered.
const REJECTIONS_MAX: usize = 50;
/// Maximum size of an operation's details, in bytes.
const DETAILS_MAX: usize = 64 * 1024;
/// The actions that an `Exemption` covers: those needed to restore and to resume backups after a takeover.
const RECOVERY_ACTIONS: [&str; 8] = [
    "store.take-over",
    "store.claim",
    "agent.replace",
    "token.create",
    "restore.run",
    "undo.run",
    "plan.run",
    "plan.resume",
];

/// Runs a command, and undoes it if it lacks a required approval. Running it first means that nobody is asked to
/// approve a command that would be refused anyway.
pub(crate) fn guard<R: Read>(
    cx: &mut Context<'_, '_, R>,
    run: impl FnOnce(&mut Context<'_, '_, R>) -> Outcome,
) -> Outcome {
    let proposal = cx.proposal;
    if !proposal.actor.is_client() || !cx.txn.requires_approval()? {
        return run(cx);
    }
    let Some(operation) = sensitive::operation(&*cx.txn, &proposal.command)? else {
        return run(cx);
    };
    if is_exempt(cx, &operation)? {
        return run(cx);
    }
    let now = cx.now;
    let mut open_requests = cx.txn.approvals()?;
    open_requests.retain(|approval| approval.requested_by == proposal.actor && now < approval.expires_at);
    // Prefer an approved request to a pending one.
    let matching = open_requests
        .iter()
        .filter(|approval| sensitive::covers(&approval.operation, &operation))
        .max_by_key(|approval| approval.approved_by.is_some());
    let reply = run(cx)?;
    if let Some(approval) = matching.filter(|approval| approval.approved_by.is_some()) {
        if operation.action != READ_ACTION {
            cx.txn.delete(keys::approval(approval.id));
        }
        return Ok(reply);
    }
    // The operation is not approved: undo the command, and create a request unless one is pending.
    cx.txn.roll_back();
    cx.txn.begin_command();
    // If the same action was approved with other parameters, explain why that approval does not apply.
    let similar = open_requests
        .iter()
        .rfind(|approval| approval.approved_by.is_some() && approval.operation.action == operation.action);
    let note = similar.map_or_else(String::new, |approval| {
        format!(
            ". Request {} is approved, but its object or details differ ({})",
            approval.id,
            approval.summary()
        )
    });
    let id = match matching {
        Some(pending) => pending.id,
        None => create_request(cx, operation.clone(), open_requests.len())?,
    };
    // Returned as a reply, because an error would also discard the request.
    Ok(Reply::Refused(Refusal::new(
        ErrorKind::ApprovalNeeded,
        operation.approval_needed(id) + &note,
    )))
}

/// Whether the operation is a step of a recovery, and its actor is exempt from approvals for those.
fn is_exempt<R: Read>(cx: &Context<'_, '_, R>, operation: &Operation) -> Outcome<bool> {
    if !cx.txn.is_exempt(&cx.proposal.actor, cx.now)? {
        return Ok(false);
    }
    Ok(match &cx.proposal.command {
        Command::Access(AccessChange::CreateUser { spec, .. }) => {
            let suspended = cx.txn.suspended_user(&spec.name, cx.now)?;
            suspended.is_some_and(|user| user.spec.has_same_access(spec))
        }
        // A takeover imports a bucket without its credentials. Any other change to the store needs approval.
        Command::Settings(SettingsChange::PutStore {
            id,
            document,
            credentials,
        }) => {
            let store: Option<ReplicaRecord> = cx.txn.record(&keys::replica(&credentials.name))?;
            store.is_some_and(|store| store.id == *id && store.document == *document)
                && cx.txn.stored_credentials(&credentials.name)?.is_none()
        }
        _ => RECOVERY_ACTIONS.contains(&operation.action.as_str()),
    })
}

/// Creates an approval request and returns its ID. `open_count` is the number of the requester's open requests.
fn create_request<R: Read>(
    cx: &mut Context<'_, '_, R>,
    operation: Operation,
    open_count: usize,
) -> Outcome<u64> {
    if open_count >= OPEN_MAX {
        return refuse::too_large(format!(
            "you already have {OPEN_MAX} open requests for approval; see `holdfastctl approve`"
        ));
    }
    if operation.details.len() > DETAILS_MAX {
        return refuse::too_large(format!(
            "a request for approval must not exceed {DETAILS_MAX} bytes; split the operation"
        ));
    }
    let now = cx.now;
    remove_where(cx, |approval| approval.expires_at <= now)?;
    let approval = Approval {
        id: cx.index,
        operation,
        requested_by: cx.proposal.actor.clone(),
        requested_at: now,
        approved_by: None,
        expires_at: now.saturating_add(LIFETIME_MS),
    };
    cx.txn.put(keys::approval(approval.id), &approval)?;
    Ok(approval.id)
}

/// Approves or rejects the request `id`.
pub(super) fn decide<R: Read>(cx: &mut Context<'_, '_, R>, id: u64, approve: bool) -> Outcome {
    let (actor, now) = (&cx.proposal.actor, cx.now);
    let Some(mut approval) = cx.txn.approval(id)?.filter(|approval| now < approval.expires_at) else {
        return refuse::not_found(format!(
            "there is no open request {id}; it may have been used or rejected, or it has expired"
        ));
    };
    if !approve {
        cx.txn.delete(keys::approval(id));
        remember_rejection(cx, approval)?;
        return Ok(Reply::Done);
    }
    if !cx.txn.can_approve(actor, &approval)? {
        let requester = &approval.requested_by;
        let person = cx.txn.person(actor)?;
        let reason = if actor == requester {
            "you cannot approve your own request".to_owned()
        } else if person == cx.txn.person(requester)? {
            format!(
                "{actor} and the requester {requester} both count as {person}, because a user created while \
                 approvals are enabled counts as its creator"
            )
        } else {
            format!("{actor} is not an administrator of all vaults")
        };
        return refuse::denied(format!(
            "{reason}; ask another administrator to approve request {id}"
        ));
    }
    if approval.approved_by.is_none() {
        approval.approved_by = Some(actor.clone());
        approval.expires_at = now.saturating_add(LIFETIME_MS);
        cx.txn.put(keys::approval(id), &approval)?;
    }
    Ok(Reply::Done)
}

fn remember_rejection<R: Read>(cx: &mut Context<'_, '_, R>, request: Approval) -> Outcome<()> {
    if level::in_force(&*cx.txn)? < level::OUTCOMES {
        return Ok(());
    }
    let mut rejections = cx.txn.rejections(cx.now)?;
    if rejections.len() >= REJECTIONS_MAX {
        rejections.remove(0);
    }
    rejections.push(Rejection {
        id: request.id,
        action: request.operation.action,
        object: request.operation.object,
        requested_by: request.requested_by,
        rejected_by: cx.proposal.actor.clone(),
        expires_at: cx.now.saturating_add(LIFETIME_MS),
    });
    cx.txn.put(REJECTIONS_KEY.to_vec(), &rejections)?;
    Ok(())
}

/// Enables or disables two-person approval. Either ends the exemption that follows a takeover.
pub(super) fn set_rule<R: Read>(cx: &mut Context<'_, '_, R>, required: bool) -> Outcome {
    let changed = cx.txn.requires_approval()? != required || cx.txn.exemption(cx.now)?.is_some();
    cx.txn.delete(EXEMPTION_KEY.to_vec());
    if changed && required {
        record_admins(cx)?;
        check_second_person(cx)?;
        cx.txn.put(vec![keys::APPROVAL_RULE], &cx.now)?;
    } else if changed {
        cx.txn.delete(vec![keys::APPROVAL_RULE]);
        cx.txn.delete(READ_RULE_KEY.to_vec());
        remove_where(cx, |_| true)?;
        for mut user in cx.txn.users()? {
            if user.counts_as.take().is_some() {
                cx.txn.put(keys::user(&user.spec.name), &user)?;
            }
        }
    }
    Ok(Reply::Put {
        created: false,
        changed,
    })
}

/// Sets whether reading backup content needs approval.
pub(super) fn set_read_rule<R: Read>(cx: &mut Context<'_, '_, R>, required: bool) -> Outcome {
    let mut changed = cx.txn.reads_need_approval()? != required;
    if required {
        changed |= matches!(set_rule(cx, true)?, Reply::Put { changed: true, .. });
        cx.txn.put(READ_RULE_KEY.to_vec(), &cx.now)?;
    } else {
        cx.txn.delete(READ_RULE_KEY.to_vec());
        remove_where(cx, |approval| approval.operation.action == READ_ACTION)?;
    }
    Ok(Reply::Put {
        created: false,
        changed,
    })
}

/// Creates the missing records of administrators who created a user or proposed this command. The first administrator
/// has no record until the first renewal, but must be counted as an approver.
pub(super) fn record_admins<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<()> {
    let creators = cx.txn.users()?.into_iter().map(|user| user.created_by);
    for actor in creators.chain([cx.proposal.actor.clone()]) {
        if let Actor::Admin(name) = actor
            && cx.txn.admin(&name)?.is_none()
        {
            cx.txn.put(keys::admin(&name), &Admin::first(name.clone()))?;
        }
    }
    Ok(())
}

/// Refuses to enable approvals if nobody could approve the caller's requests.
fn check_second_person<R: Read>(cx: &Context<'_, '_, R>) -> Outcome<()> {
    if cx
        .txn
        .approvers(cx.now)?
        .iter()
        .any(|person| *person != cx.proposal.actor)
    {
        return Ok(());
    }
    refuse::conflict(
        "approvals need two administrators with access to all vaults; first run: holdfastctl user create NAME \
         --role admin --out DIR",
    )
}

/// Removes the requests and approvals of an actor whose certificate was revoked or replaced.
pub(super) fn withdraw<R: Read>(cx: &mut Context<'_, '_, R>, actor: &Actor) -> Outcome<()> {
    remove_where(cx, |approval| {
        approval.requested_by == *actor || approval.approved_by.as_ref() == Some(actor)
    })
}

pub(super) fn remove_where<R: Read>(
    cx: &mut Context<'_, '_, R>,
    matches: impl Fn(&Approval) -> bool,
) -> Outcome<()> {
    for approval in cx.txn.approvals()? {
        if matches(&approval) {
            cx.txn.delete(keys::approval(approval.id));
        }
    }
    Ok(())
}
