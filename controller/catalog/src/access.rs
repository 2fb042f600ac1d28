//! Records, commands and queries for users and two-person approval.
//!
//! These records are deliberately left out of catalog backups, because a backup can predate a revocation.

use crate::{actor::Actor, error::Result, keys, model::Admin, query::Queries};
use holdfast_core::{Name, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long the certificate of an administrator is valid.
pub const ADMIN_YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

impl Admin {
    /// Returns the record of an administrator who still has the first certificate, which `init` issued.
    pub fn first(name: Name) -> Self {
        Self {
            name,
            incarnation: 1,
            renewed_at: 0,
        }
    }
}

/// What a user may do; see `api::rules`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserRole {
    /// Everything that does not need the signing key or the recovery kit.
    Admin,
    /// Runs backups and restores.
    Operator,
    /// Reads the cluster's state.
    Viewer,
    /// Also reads the audit log and the list of users.
    Auditor,
}

impl UserRole {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Admin, Self::Operator, Self::Viewer, Self::Auditor];

    /// The name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Operator => "operator",
            Self::Viewer => "viewer",
            Self::Auditor => "auditor",
        }
    }
}

/// The settings that are chosen when a user is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSpec {
    pub name: Name,
    pub role: UserRole,
    /// The vaults to which the user is limited; empty for all.
    pub vaults: BTreeSet<VaultId>,
    /// The requested validity period.
    pub lifetime_ms: u64,
    /// Whether the creator reported giving the user vault keys.
    pub has_keys: bool,
}

/// A person or program with a certificate from a controller's CA. The certificate is valid only with this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Name and permissions.
    pub spec: UserSpec,
    /// Random, so that an old certificate does not match a new user of the same name, even in a rebuilt catalog.
    pub incarnation: u32,
    pub created_at: UnixMillis,
    pub created_by: Actor,
    /// When the certificate expires.
    pub expires_at: UnixMillis,
    /// When the user was revoked; `None` if the user was not.
    pub revoked_at: Option<UnixMillis>,
    /// The person who created this user, directly or indirectly, while approvals were required. That person may hold
    /// the private key, so both count as one for approvals.
    pub counts_as: Option<Actor>,
}

impl User {
    /// The user as the proposer of commands.
    #[must_use]
    pub fn actor(&self) -> Actor {
        Actor::User {
            name: self.spec.name.clone(),
            incarnation: self.incarnation,
        }
    }

    /// Whether the user is neither revoked nor expired.
    #[must_use]
    pub fn is_active(&self, now: UnixMillis) -> bool {
        self.revoked_at.is_none() && now < self.expires_at
    }

    /// Whether the user's role allows approving requests.
    #[must_use]
    pub fn is_approver(&self) -> bool {
        self.spec.role == UserRole::Admin && self.spec.vaults.is_empty()
    }
}

/// An operation that needs approval. An approval covers exactly what these fields show to the approver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// For example `snapshot.delete`.
    pub action: String,
    /// The object that the action applies to.
    pub object: String,
    /// All its parameters, as JSON.
    pub details: String,
}

/// A request for approval. It is removed when it is used or rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    /// The index of the log entry that created the request.
    pub id: u64,
    pub operation: Operation,
    /// The only actor who can use the approval.
    pub requested_by: Actor,
    pub requested_at: UnixMillis,
    /// Who approved it; `None` while it is pending.
    pub approved_by: Option<Actor>,
    /// When the request, or the approval once given, expires.
    pub expires_at: UnixMillis,
}

impl Approval {
    /// One line for the audit log.
    #[must_use]
    pub fn summary(&self) -> String {
        let Operation { action, object, .. } = &self.operation;
        format!("{action} {object}, requested by {}", self.requested_by)
    }
}

/// A change to users, approval requests or the approval rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum AccessChange {
    /// Creates a user, or replaces one that is revoked or expired.
    CreateUser {
        spec: UserSpec,
        /// Binds the request ID to one key, so that a replay cannot obtain a certificate for another.
        csr_hash: [u8; 32],
        incarnation: u32,
        expires_at: UnixMillis,
    },
    /// Revokes a user.
    RevokeUser { name: Name },
    /// Enables or disables two-person approval.
    SetRule { required: bool },
    /// Approves or rejects a request. `summary` is only for the audit log.
    Decide { id: u64, approve: bool, summary: String },
    /// Uses the approval for an operation that is not a single command. The operation starts if this succeeds.
    Authorize(Operation),
}

impl AccessChange {
    /// Returns the change without the fields that can differ between retries, so that a retry can be recognised.
    #[must_use]
    pub fn client_part(mut self) -> Self {
        match &mut self {
            Self::CreateUser {
                incarnation,
                expires_at,
                ..
            } => (*incarnation, *expires_at) = (0, 0),
            Self::Decide { summary, .. } => summary.clear(),
            Self::RevokeUser { .. } | Self::SetRule { .. } | Self::Authorize(_) => {}
        }
        self
    }
}

/// Queries for users, administrators and approval requests.
pub trait AccessQueries: Queries {
    /// The latest user of that name.
    fn user(&self, name: &Name) -> Result<Option<User>> {
        self.record(&keys::user(name))
    }

    /// All users, by name.
    fn users(&self) -> Result<Vec<User>> {
        self.all(&[keys::USER])
    }

    /// Returns the user record of `actor`, or `None` if the actor is not a user or its name now belongs to a newer
    /// user.
    fn user_of(&self, actor: &Actor) -> Result<Option<User>> {
        let Actor::User { name, incarnation } = actor else {
            return Ok(None);
        };
        Ok(self.user(name)?.filter(|user| user.incarnation == *incarnation))
    }

    /// The person that an actor counts as for approvals.
    fn person(&self, actor: &Actor) -> Result<Actor> {
        let creator = self.user_of(actor)?.and_then(|user| user.counts_as);
        Ok(creator.unwrap_or_else(|| actor.clone()))
    }

    /// Whether an actor may approve a request: an administrator of all vaults who is not the same person as the requester.
    fn can_approve(&self, actor: &Actor, approval: &Approval) -> Result<bool> {
        let is_approver =
            matches!(actor, Actor::Admin(_)) || self.user_of(actor)?.is_some_and(|user| user.is_approver());
        Ok(is_approver && self.person(actor)? != self.person(&approval.requested_by)?)
    }

    /// When the newest known certificate of an administrator was issued.
    fn issued_at(&self, admin: &Admin) -> Result<UnixMillis> {
        Ok(self
            .meta()?
            .map_or(0, |meta| meta.founded_at)
            .max(admin.renewed_at))
    }

    /// The distinct persons who have valid credentials that can approve requests.
    fn approvers(&self, now: UnixMillis) -> Result<Vec<Actor>> {
        let mut people = Vec::new();
        for admin in self.admins()? {
            if now < self.issued_at(&admin)?.saturating_add(ADMIN_YEAR_MS) {
                people.push(Actor::Admin(admin.name));
            }
        }
        for user in self.users()? {
            let person = user.counts_as.clone().unwrap_or_else(|| user.actor());
            if user.is_approver() && user.is_active(now) && !people.contains(&person) {
                people.push(person);
            }
        }
        Ok(people)
    }

    /// Whether two-person approval is enabled.
    fn requires_approval(&self) -> Result<bool> {
        Ok(self.get(&[keys::APPROVAL_RULE])?.is_some())
    }

    /// A request, which may have expired.
    fn approval(&self, id: u64) -> Result<Option<Approval>> {
        self.record(&keys::approval(id))
    }

    /// All requests, oldest first, including expired ones that have not been removed yet.
    fn approvals(&self) -> Result<Vec<Approval>> {
        self.all(&[keys::APPROVAL])
    }
}

impl<Q: Queries> AccessQueries for Q {}
