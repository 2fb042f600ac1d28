//! The rule for every RPC. The server checks it before a request reaches a service, and refuses RPCs without a rule.

use crate::catalog::access::{User, UserRole};
use Callers::{Admins, Agents, Anyone, Auditors, DataReaders, KitAdmins, Nobody, Operators, Viewers};
use VaultAccess::{AllVaults, OwnVaults};
use holdfast_core::{ErrorKind, Fault};
use holdfast_net::{Identity, Role};

/// Who may make a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Callers {
    /// Every authenticated identity.
    Anyone,
    /// Administrators and users of every role.
    Viewers,
    /// Administrators and auditors.
    Auditors,
    /// Administrators and operators.
    Operators,
    /// Administrators.
    Admins,
    /// Administrators whose certificate was issued with the recovery kit. The kit trusts only their signing keys.
    KitAdmins,
    /// Agents.
    Agents,
    /// Agents, administrators and operators.
    DataReaders,
    /// No caller on the client port. These calls are served only to members, on connections that are authenticated by
    /// pinned peer keys.
    Nobody,
}

/// The vault access that a call requires of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VaultAccess {
    /// A user who is limited to some vaults may call. The handler applies the caller's `Scope`, or the call reveals
    /// nothing about any vault.
    OwnVaults,
    /// The user must have access to all vaults.
    AllVaults,
}

/// The method's name, who may call it, and the vault access that it requires.
type Rule = (&'static str, Callers, VaultAccess);

const CONTROL: &[Rule] = &[
    ("Status", Viewers, OwnVaults),
    ("Discover", Viewers, OwnVaults),
    ("ListAgents", Viewers, OwnVaults),
    ("ListApprovals", Viewers, OwnVaults),
    ("PlanRestore", Viewers, OwnVaults),
    ("FindSuccessor", Viewers, OwnVaults),
    ("GetDrillReport", Viewers, AllVaults),
    ("ListDrillReports", Viewers, AllVaults),
    ("ListGroupRuns", Viewers, AllVaults),
    ("ListGroups", Viewers, AllVaults),
    ("ListJobs", Viewers, OwnVaults),
    ("ListJournal", Viewers, OwnVaults),
    ("ListMembers", Viewers, OwnVaults),
    ("ListPolicies", Viewers, OwnVaults),
    ("ListRecoveryPlans", Viewers, AllVaults),
    ("ListRecoveryRuns", Viewers, AllVaults),
    ("GetRecoveryRun", Viewers, AllVaults),
    ("ListSchedule", Viewers, OwnVaults),
    ("ListSites", Viewers, AllVaults),
    ("GetPrimaryStore", Viewers, AllVaults),
    ("GetStoreUsage", Viewers, AllVaults),
    ("ListSnapshots", Viewers, OwnVaults),
    ("ListSources", Viewers, OwnVaults),
    ("ListTasks", Viewers, AllVaults),
    ("ListVaults", Viewers, OwnVaults),
    ("PlanRetention", Viewers, OwnVaults),
    ("PreviewRetention", Viewers, OwnVaults),
    ("WatchJob", Viewers, OwnVaults),
    ("GetPeriodReport", Auditors, AllVaults),
    ("ListAudit", Auditors, AllVaults),
    ("ListReusableTokens", Auditors, AllVaults),
    ("ListUsers", Auditors, AllVaults),
    ("SearchAudit", Auditors, AllVaults),
    ("CancelJob", Operators, OwnVaults),
    ("CheckRecovery", Operators, AllVaults),
    ("RunBackup", Operators, OwnVaults),
    ("RunCheck", Operators, OwnVaults),
    ("RunClusterRestore", Operators, OwnVaults),
    ("RunGroup", Operators, AllVaults),
    ("RunUndo", Operators, OwnVaults),
    ("RunRestore", Operators, OwnVaults),
    ("RunTestRestore", Operators, OwnVaults),
    ("StartRecoveryRun", Operators, AllVaults),
    ("ControlRecoveryRun", Operators, AllVaults),
    ("StartDrill", Operators, AllVaults),
    ("VerifyStores", Operators, AllVaults),
    ("AcceptChange", Admins, OwnVaults),
    ("AcceptLoss", Admins, OwnVaults),
    ("AddMember", Admins, AllVaults),
    ("AllowProtect", Admins, AllVaults),
    ("ChangeSourceMember", Admins, AllVaults),
    ("ClaimStore", Admins, AllVaults),
    ("ConfigureSites", Admins, AllVaults),
    ("CreateToken", Admins, AllVaults),
    ("CreateReusableToken", Admins, AllVaults),
    ("RevokeReusableToken", Admins, AllVaults),
    ("AssignTokenVaults", Admins, AllVaults),
    ("CreateUser", Admins, AllVaults),
    ("DecideApproval", Admins, AllVaults),
    ("DeleteAgent", Admins, AllVaults),
    ("DeleteGroup", Admins, AllVaults),
    ("DeletePolicy", Admins, AllVaults),
    ("DeleteRecoveryPlan", Admins, AllVaults),
    ("DeleteSnapshot", Admins, OwnVaults),
    ("DeleteSource", Admins, OwnVaults),
    ("DeleteStore", Admins, AllVaults),
    ("FailOverSite", Admins, AllVaults),
    ("Gc", Admins, AllVaults),
    ("GiveUpTail", Admins, OwnVaults),
    ("HoldSnapshot", Admins, OwnVaults),
    ("IgnoreDiscovered", Admins, OwnVaults),
    ("InstallMemberCa", Admins, AllVaults),
    ("MigrateStore", Admins, AllVaults),
    ("ProtectSnapshot", Admins, AllVaults),
    ("PruneStore", Admins, AllVaults),
    ("PutAddress", Admins, AllVaults),
    ("PutGroup", Admins, AllVaults),
    ("PutPolicy", Admins, AllVaults),
    ("PutRecoveryPlan", Admins, AllVaults),
    ("PutSource", Admins, OwnVaults),
    ("PutStore", Admins, AllVaults),
    ("RemoveMember", Admins, AllVaults),
    ("RequestMemberCa", Admins, AllVaults),
    ("ResetJournal", Admins, OwnVaults),
    ("ResumeRetention", Admins, AllVaults),
    ("RevokeUser", Admins, AllVaults),
    ("SetApprovalRule", Admins, AllVaults),
    ("SetMemberAddresses", Admins, AllVaults),
    ("TestChannels", Admins, AllVaults),
    ("PutChannel", Admins, AllVaults),
    ("DeleteChannel", Admins, AllVaults),
    ("ListChannels", Admins, AllVaults),
    ("CheckSettings", Admins, AllVaults),
    ("TransferLeader", Admins, AllVaults),
    ("UndeleteSnapshot", Admins, OwnVaults),
    ("UpgradeCluster", Admins, AllVaults),
    ("BeginRenewal", KitAdmins, AllVaults),
    ("DistributeKeys", KitAdmins, AllVaults),
    ("FinishRenewal", KitAdmins, AllVaults),
    ("PutVault", KitAdmins, AllVaults),
    ("RotateKey", KitAdmins, AllVaults),
    ("TakeOver", KitAdmins, AllVaults),
];

const DATA: &[Rule] = &[
    ("BrowseJournal", DataReaders, OwnVaults),
    ("Fetch", DataReaders, OwnVaults),
    ("FindJournal", DataReaders, OwnVaults),
    ("GetRoot", DataReaders, OwnVaults),
    ("ReportLocalRestore", DataReaders, OwnVaults),
    ("AppendJournal", Agents, OwnVaults),
    ("CloseSession", Agents, OwnVaults),
    ("Commit", Agents, OwnVaults),
    ("GetUploadState", Agents, OwnVaults),
    ("MarkTail", Agents, OwnVaults),
    ("OpenJournal", Agents, OwnVaults),
    ("OpenSession", Agents, OwnVaults),
    ("Query", Agents, OwnVaults),
    ("RegisterUpload", Agents, OwnVaults),
    ("RenewLease", Agents, OwnVaults),
    ("SignUpload", Agents, OwnVaults),
    ("UploadPack", Agents, OwnVaults),
];

const STREAM: &[Rule] = &[
    ("ReadStreamTail", DataReaders, OwnVaults),
    ("AppendStream", Agents, OwnVaults),
];

const AGENT: &[Rule] = &[
    // The token authenticates this call.
    ("Join", Anyone, OwnVaults),
    ("Control", Agents, OwnVaults),
    ("Renew", Agents, OwnVaults),
];

const REGISTRATION: &[Rule] = &[
    ("BackUpRecovered", Agents, OwnVaults),
    ("ListRecovered", Agents, OwnVaults),
    ("FindCluster", Agents, OwnVaults),
    ("JoinCluster", Agents, OwnVaults),
    ("ReplaceHistory", Agents, OwnVaults),
    ("GetOwnJob", Agents, OwnVaults),
    ("GetOwnSource", Agents, OwnVaults),
    ("ListOwnSources", Agents, OwnVaults),
    ("RegisterSource", Agents, OwnVaults),
    ("StartOwnJob", Agents, OwnVaults),
    ("WithdrawSource", Agents, OwnVaults),
];

const FAILOVER: &[Rule] = &[
    ("ListFormerMembers", Admins, AllVaults),
    ("FindMissingObjects", KitAdmins, AllVaults),
    ("FindMissingRanges", KitAdmins, AllVaults),
    ("ForceFailover", KitAdmins, AllVaults),
    ("ImportObject", KitAdmins, AllVaults),
    ("LocateMembers", KitAdmins, AllVaults),
    ("PreviewForcedFailover", KitAdmins, AllVaults),
    ("ResolveFormerMember", KitAdmins, AllVaults),
];

const PEER: &[Rule] = &[
    ("Call", Nobody, AllVaults),
    ("Pull", Nobody, AllVaults),
    ("Push", Nobody, AllVaults),
];

const HEALTH: &[Rule] = &[("Check", Anyone, OwnVaults), ("Watch", Anyone, OwnVaults)];

const REFLECTION: &[Rule] = &[("ServerReflectionInfo", Anyone, OwnVaults)];

const SERVICES: &[(&str, &[Rule])] = &[
    ("holdfast.v1.ControlService", CONTROL),
    ("holdfast.v1.DataService", DATA),
    ("holdfast.v1.StreamService", STREAM),
    ("holdfast.v1.AgentService", AGENT),
    ("holdfast.v1.RegistrationService", REGISTRATION),
    ("holdfast.v1.FailoverService", FAILOVER),
    ("holdfast.v1.PeerService", PEER),
    ("grpc.health.v1.Health", HEALTH),
    ("grpc.reflection.v1.ServerReflection", REFLECTION),
    ("grpc.reflection.v1alpha.ServerReflection", REFLECTION),
];

/// Checks a call to `path`, which has the form `/SERVICE/METHOD`. `user` is the caller's catalog record, if the caller
/// is a user.
pub(super) fn check(identity: &Identity, user: Option<&User>, path: &str) -> Result<(), Fault> {
    let Some((_, callers, vault_access)) = rule(path) else {
        // Clients detect an older controller by the status UNIMPLEMENTED.
        let fault = Fault::new(
            ErrorKind::Unsupported,
            "this controller does not support the call",
        );
        return Err(fault.with_hint("upgrade the older of the two programs"));
    };
    let reason = if !callers.include(identity.role, user.map(|user| user.spec.role)) {
        callers.requirement()
    } else if *vault_access == AllVaults && user.is_some_and(|user| !user.spec.vaults.is_empty()) {
        "it requires access to all vaults"
    } else {
        return Ok(());
    };
    let action = match callers {
        DataReaders => "read backup data",
        _ => "perform this operation",
    };
    let text = format!("{} is not permitted to {action}: {reason}", identity.actor());
    Err(Fault::new(ErrorKind::Denied, text))
}

/// The name of the method at `path`, if this controller has it.
pub(super) fn method(path: &str) -> Option<&'static str> {
    rule(path).map(|(method, ..)| *method)
}

fn rule(path: &str) -> Option<&'static Rule> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let (_, rules) = SERVICES.iter().find(|(name, _)| *name == service)?;
    rules.iter().find(|(name, ..)| *name == method)
}

impl Callers {
    fn include(self, certificate: Role, user: Option<UserRole>) -> bool {
        let is_admin = certificate == Role::Admin || user == Some(UserRole::Admin);
        let is_operator = is_admin || user == Some(UserRole::Operator);
        match self {
            Anyone => true,
            Viewers => is_admin || user.is_some(),
            Auditors => is_admin || user == Some(UserRole::Auditor),
            Operators => is_operator,
            Admins => is_admin,
            KitAdmins => certificate == Role::Admin,
            Agents => certificate == Role::Agent,
            DataReaders => is_operator || certificate == Role::Agent,
            Nobody => false,
        }
    }

    fn requirement(self) -> &'static str {
        match self {
            Anyone | Viewers => "it is only for administrators and users",
            Auditors => "it requires the role auditor or admin",
            Operators | DataReaders => "it requires the role operator or admin",
            Admins => "it requires the role admin",
            KitAdmins => "it requires an administrator whose context was created by `init` or `admin renew`",
            Agents => "it is only for agents",
            Nobody => "it is only for cluster members",
        }
    }
}
