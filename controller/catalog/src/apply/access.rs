//! Commands for administrators, users, join tokens, approvals and the audit log.

pub(super) mod admins;
pub(super) mod approvals;
pub(super) mod audit;
mod imports;
pub(super) mod reusable_tokens;
pub(super) mod sensitive;
pub(super) mod setting;
pub(super) mod tokens;
pub(super) mod users;

use super::{Context, Outcome, refuse};
use crate::{audit::AuditChange, command::Reply, kv::Read};

/// Applies an `AuditChange`.
pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &AuditChange) -> Outcome {
    match change {
        // The audit record, or the request that `approvals::guard` creates, is the only effect.
        AuditChange::Read { .. }
        | AuditChange::LocalRestore { .. }
        | AuditChange::LocalOutcome { .. }
        | AuditChange::Copied { .. }
        | AuditChange::RequestRead { .. } => Ok(Reply::Done),
        // The refusal becomes the outcome of the audit record.
        AuditChange::RefusedCall { .. } => refuse::denied("refused"),
        AuditChange::SetReadRule { required } => approvals::set_read_rule(cx, *required),
        AuditChange::ImportRules(rules) => imports::rules(cx, rules),
        AuditChange::SupersedeRules(rules) => imports::superseded_rules(cx, rules),
        AuditChange::ImportAdmin(admin) => imports::admin(cx, admin),
        AuditChange::ImportAgent(access, recency) => imports::agent(cx, access, *recency),
        AuditChange::ImportUser(user) => imports::user(cx, user),
        AuditChange::ImportDrill { plan, record } => imports::drill(cx, plan, record),
        AuditChange::ImportRecords {
            log,
            cluster,
            records,
        } => imports::records(cx, *log, *cluster, records),
    }
}
