//! The part of a takeover that imports audit objects. The holder of the old recovery kit has verified their
//! signatures. Every step skips what the catalog already has, so an interrupted import can be repeated.

use super::{
    AccessSettings, missing_record,
    placement::{Placement, place},
};
use crate::{
    catalog::{
        Actor, Command, Queries as _, Reply,
        agent_access::{AgentAccess, Recency},
        audit::{AuditChange, AuditQueries as _, OWN_LOG},
        drills::{DrillQueries as _, DrillRecord},
        model::{Admin, Agent, Audit},
        recovery::RecoveryQueries as _,
    },
    error::{Error, Result},
    raft::Catalog,
    wire::invalid,
};
use holdfast_core::{ClusterId, ErrorKind, Name, limits};
use holdfast_net::{
    audit_copy::{OBJECTS_MAX, Object, SEGMENT_RECORDS, Segment, Settings},
    replacement::Plan,
};
use holdfast_proto::v1;

/// Maximum number of reasons listed in the response.
const SKIPPED_MAX: usize = 20;

/// The audit objects of a takeover request.
#[derive(Default)]
pub(crate) struct AuditImport {
    /// Newest first.
    settings: Vec<Settings<AccessSettings>>,
    /// The segments that are part of the request itself.
    segments: Vec<Segment>,
}

impl AuditImport {
    /// Parses a sequence of objects, in which the segments of each log are in order.
    pub fn parse(bytes: &[u8]) -> serde_json::Result<Self> {
        let mut all = Self::default();
        for object in serde_json::Deserializer::from_slice(bytes).into_iter::<Object>() {
            match object? {
                Object::Settings(file) => all.settings.push(serde_json::from_str(&file)?),
                Object::Segment(segment) => all.segments.push(segment),
            }
        }
        all.settings.sort_by_key(|settings| {
            std::cmp::Reverse((settings.content.rules.as_of, settings.head.sequence))
        });
        Ok(all)
    }
}

/// Imports the settings, then the logs. The recovery plans must have been imported before. `plan` is set while
/// this controller replaces a lost one. `rest` has further segments, of which one at a time is in memory.
pub(crate) async fn import(
    catalog: &Catalog,
    actor: &Actor,
    objects: AuditImport,
    rest: Option<tonic::Streaming<v1::TakeOverRequest>>,
    plan: Option<&Plan>,
) -> Result<v1::ImportedAccess> {
    let view = catalog.read().await?;
    let mut run = ImportRun {
        catalog,
        actor,
        report: v1::ImportedAccess::default(),
    };
    let own_cluster = view.meta()?.map(|meta| meta.cluster);
    let mut admins = Vec::new();
    for Settings {
        head, mut content, ..
    } in objects.settings
    {
        if Some(content.cluster) == own_cluster {
            admins.append(&mut content.admins);
            let recency = match plan {
                Some(plan) if plan.newest_settings == Some(head) => Recency::Newest,
                _ => Recency::Unknown,
            };
            for access in std::mem::take(&mut content.agents) {
                run.import_agent(access, recency).await?;
            }
        }
        // Skip this catalog's own copies, which could bring back a rule that was disabled since.
        if view.audit_head_at(OWN_LOG, head.sequence)? != Some(head) {
            run.import_settings(content).await?;
        }
    }
    if let Some(plan) = plan {
        run.admit_only(plan).await?;
        admins.push(Admin {
            incarnation: plan.admin_incarnation,
            ..Admin::first(plan.admin.clone())
        });
    }
    drop(view);
    // The caller's own record comes last, because it may revoke the certificate of this call.
    let (own, others): (Vec<_>, Vec<_>) = admins
        .into_iter()
        .partition(|admin| matches!(actor, Actor::Admin(name) if *name == admin.name));
    run.import_admins(others).await?;
    for segment in objects.segments {
        run.import_segment(segment).await?;
    }
    if let Some(parts) = rest {
        run.import_stream(parts).await?;
    }
    run.import_admins(own).await?;
    let users = catalog.view().users_without_credentials()?.into_iter();
    let suspended = users.filter(|user| user.is_active(catalog.now()));
    run.report.suspended_users = suspended.map(|user| user.spec.name.to_string()).collect();
    Ok(run.report)
}

struct ImportRun<'a> {
    catalog: &'a Catalog,
    actor: &'a Actor,
    report: v1::ImportedAccess,
}

impl ImportRun<'_> {
    async fn import_settings(&mut self, settings: AccessSettings) -> Result<()> {
        let view = self.catalog.view();
        self.report.users_as_of = self.report.users_as_of.max(settings.rules.as_of);
        if view.are_new_rules(&settings.rules)? {
            let enabled = self.propose(AuditChange::ImportRules(settings.rules)).await?;
            self.report.approvals_enabled |= enabled > 0;
        }
        for rules in settings.superseded_rules {
            if view.are_new_rules(&rules)? {
                self.propose(AuditChange::SupersedeRules(rules)).await?;
            }
        }
        for user in settings.users {
            let name = user.spec.name.to_string();
            if view.is_new_user_state(&user)?
                && self.propose(AuditChange::ImportUser(Box::new(user))).await? > 0
            {
                self.report.revoked_users.push(name);
            }
        }
        for record in settings.drills {
            self.import_drill(record).await?;
        }
        Ok(())
    }

    async fn import_agent(&mut self, access: AgentAccess, recency: Recency) -> Result<()> {
        if access.merged(&self.catalog.view(), recency)?.is_some() {
            self.propose(AuditChange::ImportAgent(Box::new(access), recency))
                .await?;
        }
        Ok(())
    }

    /// Revokes the agents that the plan omits, and adds those for which the store has no signed record. An unsigned
    /// record never chooses an agent's vault.
    async fn admit_only(&mut self, plan: &Plan) -> Result<()> {
        let view = self.catalog.view();
        for known in AgentAccess::all(&view)? {
            if !plan.agents.contains_key(&known.agent.name) {
                self.import_agent(AgentAccess::of_deleted(known.agent), Recency::Unknown)
                    .await?;
            }
        }
        // A later store has the signed record of every agent in the plan.
        if plan.newest_settings.is_some() {
            return Ok(());
        }
        for (name, incarnation) in &plan.agents {
            let known_vault = AgentAccess::read(&view, name)?.map(|known| known.agent.vault);
            let own_vault = view.vault_by_name(name)?.map(|vault| vault.id);
            let Some(vault) = known_vault.or(own_vault) else {
                continue;
            };
            let access = AgentAccess {
                agent: Agent::new(name, vault, *incarnation, "", self.catalog.now()),
                is_deleted: false,
                may_register: false,
            };
            self.import_agent(access, Recency::Unknown).await?;
        }
        Ok(())
    }

    async fn import_drill(&mut self, record: DrillRecord) -> Result<()> {
        let view = self.catalog.view();
        // Reports are deleted with their plan.
        if let Ok(plan) = record.report.plan.parse::<Name>()
            && view.recovery_plan(&plan)?.is_some()
            && view
                .drill_records(&plan)?
                .iter()
                .all(|known| known.report.run != record.report.run)
        {
            let imported = self
                .propose(AuditChange::ImportDrill {
                    plan,
                    record: Box::new(record),
                })
                .await?;
            self.report.drill_reports += imported;
        }
        Ok(())
    }

    async fn import_admins(&mut self, admins: Vec<Admin>) -> Result<()> {
        for admin in admins {
            let is_new = self.catalog.view().is_new_admin_state(&admin)?;
            if is_new {
                self.propose(AuditChange::ImportAdmin(admin)).await?;
            }
        }
        Ok(())
    }

    async fn import_stream(&mut self, mut parts: tonic::Streaming<v1::TakeOverRequest>) -> Result<()> {
        let stream_error = |status: tonic::Status| Error::Unavailable(status.message().into());
        let (mut line, mut count) = (Vec::<u8>::new(), 0);
        while let Some(part) = parts.message().await.map_err(stream_error)? {
            if count == OBJECTS_MAX || line.len() + part.audit_part.len() > limits::SEALED_BLOB_MAX {
                return Err(Error::too_large(format!(
                    "a takeover imports at most {OBJECTS_MAX} audit segments of at most {} bytes each",
                    limits::SEALED_BLOB_MAX
                )));
            }
            line.extend_from_slice(&part.audit_part);
            if line.ends_with(b"\n") {
                let Ok(Object::Segment(segment)) = serde_json::from_slice(&std::mem::take(&mut line)) else {
                    return Err(invalid("a segment of the old audit log cannot be read"));
                };
                self.import_segment(segment).await?;
                count += 1;
            }
        }
        if line.is_empty() {
            Ok(())
        } else {
            Err(invalid("the last segment of the old audit log is incomplete"))
        }
    }

    /// Extends the imported log that `segment` continues. A log that diverges from all known ones gets a new number.
    async fn import_segment(&mut self, segment: Segment) -> Result<()> {
        let view = self.catalog.read().await?;
        let head_at = |log, sequence| view.audit_head_at(log, sequence);
        let placement = place(&view.audit_logs()?, head_at, &segment)?;
        let (log, length, twin) = match placement {
            Placement::Known => return Ok(()),
            Placement::Detached => {
                self.skip(format!("the audit log of cluster {} has a gap", segment.cluster));
                return Ok(());
            }
            Placement::Append { log, length, twin } => (log, length, twin),
        };
        let shared = segment.previous.sequence;
        for after in (length..shared).step_by(SEGMENT_RECORDS as usize) {
            let records = (after + 1..=shared.min(after + SEGMENT_RECORDS))
                .map(|sequence| {
                    view.audit_record(twin, sequence)?
                        .ok_or_else(|| missing_record(sequence))
                })
                .collect::<Result<Vec<_>>>()?;
            if !self.append(log, segment.cluster, records).await? {
                return Ok(());
            }
        }
        let mut records = segment.records;
        records.retain(|record| record.sequence > length);
        for batch in records.chunks(SEGMENT_RECORDS as usize) {
            if !self.append(log, segment.cluster, batch.to_vec()).await? {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the catalog accepted the records.
    async fn append(&mut self, log: u32, cluster: ClusterId, records: Vec<Audit>) -> Result<bool> {
        let count = self
            .propose(AuditChange::ImportRecords {
                log,
                cluster,
                records,
            })
            .await?;
        self.report.audit_records += count;
        Ok(count > 0)
    }

    fn skip(&mut self, reason: String) {
        let skipped = &mut self.report.skipped;
        if skipped.len() < SKIPPED_MAX && !skipped.contains(&reason) {
            skipped.push(reason);
        }
    }

    /// Returns the number of items that the change affected. A refusal is added to the report.
    async fn propose(&mut self, change: AuditChange) -> Result<u64> {
        match self
            .catalog
            .propose(self.actor.clone(), None, Command::Audit(change))
            .await
        {
            Ok(Reply::Count(count)) => Ok(count),
            Err(Error::Refused(refusal))
                if matches!(refusal.kind, ErrorKind::Conflict | ErrorKind::TooLarge) =>
            {
                self.skip(refusal.text);
                Ok(0)
            }
            outcome => outcome.map(|_| 0),
        }
    }
}
