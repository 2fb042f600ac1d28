//! Tracks which certificates of each administrator are still valid.

use super::approvals;
use crate::{
    Actor,
    apply::{Context, Outcome, refuse},
    keys,
    kv::Read,
    model::Admin,
    query::Queries,
};

/// Records a renewal, which invalidates the administrator's older certificates.
pub(crate) fn renew<R: Read>(cx: &mut Context<'_, '_, R>, admin: &Admin) -> Outcome<()> {
    if let Some(known) = cx.txn.admin(&admin.name)?
        && known.incarnation > admin.incarnation
    {
        return refuse::denied(format!("admin {} already has a newer certificate", admin.name));
    }
    let renewed = Admin {
        renewed_at: cx.now,
        ..admin.clone()
    };
    cx.txn.put(keys::admin(&admin.name), &renewed)?;
    approvals::withdraw(cx, &Actor::Admin(renewed.name))
}
