//! The calls behind `holdfastctl approve`.

use super::{
    Control,
    lists::{after_of, fit_page, next_of},
    unexpected,
};
use crate::{
    catalog::{
        Actor, Command, Queries as _, Reply,
        access::{AccessChange, AccessQueries as _, Approval, Operation, UserRole},
        audit::{AuditChange, AuditQueries as _},
        keys,
    },
    error::Result,
    scope::visible_page,
};
use holdfast_core::limits;
use holdfast_proto::v1;

impl Control {
    /// Lists the unexpired approval requests. Administrators of all vaults and auditors see every request; other users
    /// see their own.
    pub(super) async fn list_approvals(
        &self,
        actor: Actor,
        request: v1::ListApprovalsRequest,
    ) -> Result<v1::ListApprovalsResponse> {
        let (view, after) = (self.catalog.read().await?, after_of(&request.after)?);
        let user = view.user_of(&actor)?;
        let sees_all = matches!(actor, Actor::Admin(_))
            || user.is_some_and(|user| user.is_approver() || user.spec.role == UserRole::Auditor);
        let (now, redact) = (self.catalog.now(), self.scope(&actor)?.redactor()?);
        let rejections: Vec<_> = view
            .rejections(now)?
            .into_iter()
            .filter(|rejection| rejection.requested_by == actor)
            .map(|rejection| v1::Rejection {
                id: rejection.id,
                action: rejection.action,
                object: rejection.object,
                rejected_by: rejection.rejected_by.to_string(),
            })
            .collect();
        fit_page(limits::LIST_PAGE, |limit| {
            let page = visible_page(
                after.as_deref(),
                limit,
                |after, limit| view.list::<Approval>(&[keys::APPROVAL], after, limit),
                |approval| Ok(now < approval.expires_at && (sees_all || approval.requested_by == actor)),
            )?;
            let approvals = page.items.iter().map(|approval| {
                let is_pending = approval.approved_by.is_none();
                Ok(v1::Approval {
                    id: approval.id,
                    state: if is_pending { "pending" } else { "approved" }.into(),
                    requested_by: approval.requested_by.to_string(),
                    requested_at: approval.requested_at,
                    action: approval.operation.action.clone(),
                    object: approval.operation.object.clone(),
                    details: redact(&approval.operation.details),
                    approved_by: approval
                        .approved_by
                        .as_ref()
                        .map(Actor::to_string)
                        .unwrap_or_default(),
                    expires_at: approval.expires_at,
                    can_approve: is_pending && view.can_approve(&actor, approval)?,
                })
            });
            Ok(v1::ListApprovalsResponse {
                approvals: approvals.collect::<Result<_>>()?,
                next: next_of(&page),
                required: view.requires_approval()?,
                rejections: rejections.clone(),
                reads_required: Some(view.reads_need_approval()?),
            })
        })
    }

    pub(super) async fn decide_approval(
        &self,
        actor: Actor,
        request: v1::DecideApprovalRequest,
    ) -> Result<v1::DecideApprovalResponse> {
        let approval = self.catalog.read().await?.approval(request.id)?;
        let command = Command::Access(AccessChange::Decide {
            id: request.id,
            approve: request.approve,
            summary: approval.map_or_else(|| "unknown".into(), |approval| approval.summary()),
        });
        self.propose(actor, &request.request_id, command).await?;
        Ok(v1::DecideApprovalResponse {})
    }

    pub(super) async fn set_approval_rule(
        &self,
        actor: Actor,
        request: v1::SetApprovalRuleRequest,
    ) -> Result<v1::SetApprovalRuleResponse> {
        let command = match request.reads {
            Some(required) => Command::Audit(AuditChange::SetReadRule { required }),
            None => Command::Access(AccessChange::SetRule {
                required: request.required,
            }),
        };
        match self.propose(actor, &request.request_id, command).await? {
            Reply::Put { changed, .. } => Ok(v1::SetApprovalRuleResponse { changed }),
            other => Err(unexpected(&other)),
        }
    }

    /// Enforces two-person approval, if it is enabled, for an operation that is not a single catalog command. Consumes
    /// a matching approval, or else records a request for one and fails.
    pub(super) async fn authorize(
        &self,
        actor: &Actor,
        action: &str,
        object: &str,
        details: serde_json::Value,
    ) -> Result<()> {
        if self.catalog.read().await?.requires_approval()? {
            let command = Command::Access(AccessChange::Authorize(Operation {
                action: action.to_owned(),
                object: object.to_owned(),
                details: details.to_string(),
            }));
            // Propose without a request ID. With one, a retry would get the remembered reply, which would authorise the
            // operation a second time.
            self.catalog.propose(actor.clone(), None, command).await?;
        }
        Ok(())
    }
}
