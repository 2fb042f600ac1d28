//! Records, commands and queries for users and two-person approval.
//!
//! Two kinds of client have their own records:
//! - An *administrator* (`Admin`, `Actor::Admin`) has a certificate that was issued by `init` or with the recovery kit.
//! - A *user* (`User`, `Actor::User`) has a certificate from a controller's CA, and a role that limits it. A user with
//!   the role `UserRole::Admin` is still a user, and has no `Admin` record.
//!
//! With *two-person approval* enabled, a destructive operation runs only after a second person has approved it.
//!
//! A takeover never creates a `User` record, because a store can predate a revocation; see `audit::ImportedUser`.

use crate::{actor::Actor, error::Result, keys, model::Admin, query::Queries};
use holdfast_core::{Name, UnixMillis, VaultId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How long the certificate of an administrator is valid: one year, in milliseconds.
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

/// What a user may do. The controller's `api::rules` module specifies which roles may make each API call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UserRole {
    /// May do everything that needs neither an administrator's signing key nor the recovery kit.
    Admin,
    /// Runs backups and restores.
    Operator,
    /// Reads the cluster's state.
    Viewer,
    /// Reads the cluster's state like a viewer, and also the audit log and the list of users.
    Auditor,
}

impl UserRole {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Admin, Self::Operator, Self::Viewer, Self::Auditor];

    /// The name in the API.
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
    /// The requested validity period of the user's certificate.
    pub lifetime_ms: u64,
    /// Whether the user has encryption keys of vaults. The client that creates the user hands those keys over itself,
    /// so this field only records what that client reported.
    pub has_keys: bool,
}

impl UserSpec {
    /// Whether both have the same role, vaults and keys.
    pub fn has_same_access(&self, other: &Self) -> bool {
        (self.role, &self.vaults, self.has_keys) == (other.role, &other.vaults, other.has_keys)
    }
}

/// A person or program with a certificate from a controller's CA. The certificate is valid only with this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Name and permissions.
    pub spec: UserSpec,
    /// Distinguishes users that had the same name. It is random, so that an old certificate does not match a new user
    /// of that name, even in a rebuilt catalog.
    pub incarnation: u32,
    pub created_at: UnixMillis,
    pub created_by: Actor,
    /// When the certificate expires.
    pub expires_at: UnixMillis,
    /// When the user was revoked; `None` if the user was not.
    pub revoked_at: Option<UnixMillis>,
    /// The person who created this user, directly or through other users, while approvals were required. The creator
    /// may hold this user's private key, so both count as one person and cannot approve each other's requests.
    pub counts_as: Option<Actor>,
}

impl User {
    /// Returns the identity under which this user proposes commands.
    pub fn actor(&self) -> Actor {
        Actor::User {
            name: self.spec.name.clone(),
            incarnation: self.incarnation,
        }
    }

    /// Whether the user is neither revoked nor expired.
    pub fn is_active(&self, now: UnixMillis) -> bool {
        self.revoked_at.is_none() && now < self.expires_at
    }

    /// Whether the user may approve requests, which requires the `admin` role and access to all vaults.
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

impl Operation {
    /// The error message for an attempt while request `id` is pending.
    pub fn approval_needed(&self, id: u64) -> String {
        let description = format!("{} {}", self.action, self.object);
        format!(
            "approval {id} is required for {}; ask another administrator to run `holdfastctl approve {id}`, then \
             repeat this command",
            description.trim_end()
        )
    }
}

/// A request for approval. It is removed when it is used or rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    /// The index of the Raft log entry that created the request.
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
    pub fn summary(&self) -> String {
        let Operation { action, object, .. } = &self.operation;
        format!("{action} {object}, requested by {}", self.requested_by)
    }
}

/// The key of the list of recent rejections. The other keys of its table are defined in `audit`.
pub(crate) const REJECTIONS_KEY: [u8; 2] = [keys::APPROVAL_OPTION, 3];

/// A rejected request, which is remembered for its requester.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    pub id: u64,
    pub action: String,
    pub object: String,
    pub requested_by: Actor,
    pub rejected_by: Actor,
    /// When it is no longer reported.
    pub expires_at: UnixMillis,
}

/// A change to users, approval requests or the approval rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum AccessChange {
    /// Creates a user, or replaces one that is revoked or expired.
    CreateUser {
        spec: UserSpec,
        /// The hash of the certificate signing request. It binds the request ID to one key, so that a replay cannot
        /// obtain a certificate for another key.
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
    /// Consumes the approval for an operation that consists of several commands, such as a garbage collection. The
    /// controller starts the operation only if this change is accepted.
    Authorize(Operation),
}

impl AccessChange {
    /// Returns only the part of the change that the client specified. The fields that the controller generates for each
    /// attempt are cleared, so that a retry compares equal to the original request.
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
    /// The most recently created user with that name, even if revoked or expired.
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

    /// The person that an actor counts as for approvals: its creator if `User::counts_as` is set, and otherwise itself.
    fn person(&self, actor: &Actor) -> Result<Actor> {
        let creator = self.user_of(actor)?.and_then(|user| user.counts_as);
        Ok(creator.unwrap_or_else(|| actor.clone()))
    }

    /// Whether an actor may approve a request. The actor must be an administrator or a user who `is_approver`, and must
    /// not be the same person as the requester.
    fn can_approve(&self, actor: &Actor, approval: &Approval) -> Result<bool> {
        let is_approver =
            matches!(actor, Actor::Admin(_)) || self.user_of(actor)?.is_some_and(|user| user.is_approver());
        Ok(is_approver && self.person(actor)? != self.person(&approval.requested_by)?)
    }

    /// When the newest known certificate of an administrator was issued: at its last renewal, or else when the cluster
    /// was founded.
    fn issued_at(&self, admin: &Admin) -> Result<UnixMillis> {
        let founded_at = self.meta()?.map_or(0, |meta| meta.founded_at);
        Ok(founded_at.max(admin.renewed_at))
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

    /// The approval request `id`, which may have expired.
    fn approval(&self, id: u64) -> Result<Option<Approval>> {
        self.record(&keys::approval(id))
    }

    /// The unexpired rejections, oldest first.
    fn rejections(&self, now: UnixMillis) -> Result<Vec<Rejection>> {
        let mut rejections: Vec<Rejection> = self.record(&REJECTIONS_KEY)?.unwrap_or_default();
        rejections.retain(|rejection| now < rejection.expires_at);
        Ok(rejections)
    }

    /// All approval requests, oldest first, including expired ones that have not been removed yet.
    fn approvals(&self) -> Result<Vec<Approval>> {
        self.all(&[keys::APPROVAL])
    }
}

impl<Q: Queries> AccessQueries for Q {}
