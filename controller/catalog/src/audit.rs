//! Records, commands and queries for audited reads, and for what a takeover imports from an earlier controller: its
//! audit logs, users, administrators, approval rules and drill reports.

use crate::{
    access::{AccessQueries as _, Operation, User},
    actor::Actor,
    agent_access::{AgentAccess, Recency},
    drills::DrillRecord,
    error::Result,
    keys,
    model::{Admin, Audit},
    query::Queries,
};
use holdfast_core::{ClusterId, ErrorKind, Name, SnapshotId, SourceRef, UnixMillis};
use holdfast_net::{audit::Head, kit::KIT_ADMIN};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The action of reading backup content, in audit records and approval requests.
pub const READ_ACTION: &str = "content.read";
/// The action that follows `cluster.init` if the log has the outcome of every backup and test from the start.
pub const ALL_OUTCOMES: &str = "audit.enable-outcomes";
/// The action that follows `policy.change`. Its object is `POLICY: SOURCE SOURCE ...`.
pub const POLICY_SOURCES: &str = "policy.affect";
/// The number of this catalog's own audit log. Imported logs are numbered from 1.
pub const OWN_LOG: u32 = 0;

pub(crate) const READ_RULE_KEY: [u8; 2] = [keys::APPROVAL_OPTION, 0];
pub(crate) const EXEMPTION_KEY: [u8; 2] = [keys::APPROVAL_OPTION, 1];
const IMPORTED_RULES_PREFIX: [u8; 2] = [keys::APPROVAL_OPTION, 2];

/// An audit log: this catalog's own, or an imported one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditLog {
    pub number: u32,
    /// The cluster that recorded it.
    pub cluster: ClusterId,
    pub head: Head,
    /// The time of its newest record.
    pub last_at: UnixMillis,
}

/// A user of an earlier controller. The record authenticates nobody: the user is *suspended* until an administrator
/// issues new credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedUser {
    pub user: User,
    /// The incarnation of the new credentials. They are revoked if another store shows that `user` was.
    pub reissued_as: Option<u32>,
}

/// Lets the administrator whose takeover enabled approvals finish the recovery, while nobody else can approve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exemption {
    pub actor: Actor,
    pub until: UnixMillis,
}

/// The approval rules of a catalog at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApprovalRules {
    /// When the catalog was founded, which identifies it.
    pub founded_at: UnixMillis,
    pub as_of: UnixMillis,
    pub required: bool,
    pub reads: bool,
}

/// An audited read or refusal, a change to the rule for reads, or an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of the records")]
pub enum AuditChange {
    /// Records that the actor read backup content.
    Read {
        object: String,
    },
    /// Records a restore that the actor's client reported.
    LocalRestore {
        object: String,
    },
    /// Requests approval to read a vault. Reads do not consume that approval.
    RequestRead {
        vault: Name,
    },
    /// Sets whether reads need approval. Requiring it also enables two-person approval.
    SetReadRule {
        required: bool,
    },
    /// Enables the rules that an earlier catalog had. It never disables one.
    ImportRules(ApprovalRules),
    /// Marks rules as imported without enabling them, because the rules of a later catalog replace them.
    SupersedeRules(ApprovalRules),
    /// Revokes the certificates that an earlier catalog of this cluster had revoked.
    ImportAdmin(Admin),
    ImportUser(Box<User>),
    ImportDrill {
        plan: Name,
        record: Box<DrillRecord>,
    },
    /// Appends to an imported log, or starts it.
    ImportRecords {
        log: u32,
        cluster: ClusterId,
        records: Vec<Audit>,
    },
    /// Records that the controller refused a call of the actor.
    RefusedCall {
        method: String,
    },
    /// Merges the record of an agent from an earlier catalog of this cluster.
    ImportAgent(Box<AgentAccess>, Recency),
    /// Records how a restore ended, as the actor's client reported it.
    LocalOutcome {
        object: String,
        error: Option<ErrorKind>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_masked_copy: bool,
    },
    /// Records that a secondary store has a snapshot and the source's earlier ones.
    Copied {
        source: SourceRef,
        snapshot: SnapshotId,
        store: Name,
    },
}

impl AuditChange {
    /// The action and object of its audit record.
    pub(crate) fn describe(&self) -> (&'static str, String) {
        match self {
            Self::Read { object } => (READ_ACTION, object.clone()),
            Self::LocalRestore { object } => ("restore.local", object.clone()),
            Self::LocalOutcome {
                object,
                is_masked_copy: true,
                ..
            } => ("masked-copy.local.finish", object.clone()),
            Self::LocalOutcome { object, .. } => ("restore.local.finish", object.clone()),
            Self::Copied {
                source,
                snapshot,
                store,
            } => ("backup.copy", format!("{source}@{snapshot} to {store}")),
            Self::RefusedCall { method } => ("api.call", method.clone()),
            Self::RequestRead { vault } => (READ_ACTION, read_operation(vault).object),
            Self::SetReadRule { required: true } => ("approval.enable-reads", String::new()),
            Self::SetReadRule { required: false } => ("approval.disable-reads", String::new()),
            Self::ImportRules(rules) => {
                let state = match (rules.required, rules.reads) {
                    (false, _) => "no rule",
                    (true, false) => "enabled",
                    (true, true) => "enabled, including reads",
                };
                ("approval.import", state.into())
            }
            Self::SupersedeRules(_) => ("approval.import", "superseded rules".into()),
            Self::ImportAdmin(admin) => (
                "admin.import",
                format!("{} (certificate {})", admin.name, admin.incarnation),
            ),
            Self::ImportAgent(access, _) => {
                let agent = &access.agent;
                let state = if access.is_deleted { "deleted" } else { "current" };
                let object = format!("{} (certificate {}, {state})", agent.name, agent.incarnation);
                ("agent.import", object)
            }
            Self::ImportUser(user) => {
                let state = if user.revoked_at.is_some() {
                    "revoked"
                } else {
                    "suspended"
                };
                (
                    "user.import",
                    format!("{} ({}, {state})", user.spec.name, user.spec.role.as_str()),
                )
            }
            Self::ImportDrill { plan, record } => ("drill.import", format!("{plan} ({})", record.report.run)),
            Self::ImportRecords {
                log,
                cluster,
                records,
            } => {
                let Head { sequence, hash } = records.last().map(Head::at).unwrap_or_default();
                let hash = hex::encode(hash);
                (
                    "audit.import",
                    format!("log {log} of cluster {cluster} up to record {sequence} ({hash})"),
                )
            }
        }
    }
}

/// The operation that must be approved before the content of a vault is read. Sources in a vault share their chunks, so
/// the controller cannot enforce a narrower approval.
pub fn read_operation(vault: &Name) -> Operation {
    Operation {
        action: READ_ACTION.into(),
        object: format!("vault {vault}"),
        details: "{}".into(),
    }
}

/// Queries for audit logs, imported users and the additional approval rules.
pub trait AuditQueries: Queries {
    /// Whether reading backup content needs approval.
    fn reads_need_approval(&self) -> Result<bool> {
        Ok(self.get(&READ_RULE_KEY)?.is_some())
    }

    /// The exemption that is in force.
    fn exemption(&self, now: UnixMillis) -> Result<Option<Exemption>> {
        Ok(self
            .record::<Exemption>(&EXEMPTION_KEY)?
            .filter(|exemption| now < exemption.until))
    }

    /// Whether the actor may perform the steps of a recovery without approval.
    fn is_exempt(&self, actor: &Actor, now: UnixMillis) -> Result<bool> {
        Ok(self
            .exemption(now)?
            .is_some_and(|exemption| exemption.actor == *actor))
    }

    /// Whether these rules are newer than all that were imported from their catalog.
    fn are_new_rules(&self, rules: &ApprovalRules) -> Result<bool> {
        let known = self.record::<ApprovalRules>(&imported_rules_key(rules))?;
        Ok(known.is_none_or(|known| known.as_of < rules.as_of))
    }

    /// The newest imported rules of each earlier catalog.
    fn imported_rules(&self) -> Result<Vec<ApprovalRules>> {
        self.all(&IMPORTED_RULES_PREFIX)
    }

    /// Whether importing `admin` would revoke a certificate. The recovery kit's identity is never revoked, so that
    /// `admin renew` always works.
    fn is_new_admin_state(&self, admin: &Admin) -> Result<bool> {
        let known = self.admin(&admin.name)?.map_or(1, |known| known.incarnation);
        Ok(known < admin.incarnation && admin.name.as_str() != KIT_ADMIN)
    }

    /// This catalog's own log, followed by the imported ones.
    fn audit_logs(&self) -> Result<Vec<AuditLog>> {
        let own = self
            .meta()?
            .zip(self.audit(None, 1)?.items.pop())
            .map(|(meta, newest)| AuditLog {
                number: OWN_LOG,
                cluster: meta.cluster,
                head: Head::at(&newest),
                last_at: newest.at,
            });
        Ok(own
            .into_iter()
            .chain(self.all::<AuditLog>(&[keys::EARLIER_LOG])?)
            .collect())
    }

    fn audit_record(&self, log: u32, sequence: u64) -> Result<Option<Audit>> {
        self.record(&record_key(log, sequence))
    }

    /// Where a log ended when it had `sequence` records.
    fn audit_head_at(&self, log: u32, sequence: u64) -> Result<Option<Head>> {
        Ok(self.audit_record(log, sequence)?.as_ref().map(Head::at))
    }

    fn imported_user(&self, name: &Name) -> Result<Option<ImportedUser>> {
        self.record(&imported_user_key(name))
    }

    /// The imported users whose names no user of this catalog has.
    fn users_without_credentials(&self) -> Result<Vec<User>> {
        let mut users = Vec::new();
        for ImportedUser { user, reissued_as } in self.all::<ImportedUser>(&[keys::IMPORTED_USER])? {
            if reissued_as.is_none() && self.user(&user.spec.name)?.is_none() {
                users.push(user);
            }
        }
        Ok(users)
    }

    /// The imported user of that name, if new credentials can be issued for it.
    fn suspended_user(&self, name: &Name, now: UnixMillis) -> Result<Option<User>> {
        let is_free = self.user(name)?.is_none();
        let imported = self
            .imported_user(name)?
            .filter(|imported| is_free && imported.reissued_as.is_none());
        Ok(imported
            .map(|imported| imported.user)
            .filter(|user| user.is_active(now)))
    }

    /// Whether importing `user` would add information. A revocation is never undone, and of two users with the same
    /// name the later one counts.
    fn is_new_user_state(&self, user: &User) -> Result<bool> {
        let is_newly_revoked = |known: &User| known.revoked_at.is_none() && user.revoked_at.is_some();
        if let Some(own) = self.user_of(&user.actor())? {
            return Ok(is_newly_revoked(&own));
        }
        Ok(match self.imported_user(&user.spec.name)? {
            Some(known) if known.user.incarnation == user.incarnation => is_newly_revoked(&known.user),
            Some(known) => known.user.created_at < user.created_at,
            None => true,
        })
    }

    /// The users that a later takeover imports. A user with reissued credentials keeps its original identity, so that
    /// a revocation in the store of any earlier controller still applies to it.
    fn users_to_copy(&self) -> Result<Vec<User>> {
        let mut users = BTreeMap::new();
        for user in self.users_without_credentials()? {
            users.insert(user.spec.name.clone(), user);
        }
        for mut user in self.users()? {
            if let Some(original) = self.imported_user(&user.spec.name)?
                && original.reissued_as == Some(user.incarnation)
            {
                (user.incarnation, user.created_at) = (original.user.incarnation, original.user.created_at);
            }
            users.insert(user.spec.name.clone(), user);
        }
        Ok(users.into_values().collect())
    }
}

impl<Q: Queries> AuditQueries for Q {}

/// The prefix of the keys of a log's records, which sort newest first.
pub fn log_prefix(log: u32) -> Vec<u8> {
    match log {
        OWN_LOG => vec![keys::AUDIT],
        _ => keys::key(keys::EARLIER_AUDIT, &[&log.to_be_bytes()]),
    }
}

/// The key of a record, which is also the position after which the older records are listed.
pub fn record_key(log: u32, sequence: u64) -> Vec<u8> {
    [&log_prefix(log)[..], &(!sequence).to_be_bytes()[..]].concat()
}

pub(crate) fn imported_user_key(name: &Name) -> Vec<u8> {
    keys::key(keys::IMPORTED_USER, &[name.as_str().as_bytes()])
}

pub(crate) fn imported_rules_key(rules: &ApprovalRules) -> Vec<u8> {
    [&IMPORTED_RULES_PREFIX[..], &rules.founded_at.to_be_bytes()[..]].concat()
}
