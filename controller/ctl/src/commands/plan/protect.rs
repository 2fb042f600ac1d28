//! `plan protect`: defines and backs up the sources of an application that a recovery plan has recovered.
//!
//! A run of the plan *moves* the data of an *original* source to a new location, where no source covers it yet. This
//! command creates sources and groups there, with the policies of the originals, and backs them up. With `--retire`, it
//! then removes the policies from the originals.

use crate::{
    cli::ProtectPlanArgs,
    cluster::{Cluster, Control, request_id},
    commands::{
        apply,
        backup::{self, group},
    },
    document::{self, Document},
    output::{self, Format},
    recovery,
    rows::SourceRow,
};
use holdfast_core::{
    ErrorKind, Name, Result, SourceRef, escape,
    fault::{findings, invalid, not_found},
    message,
};
use holdfast_policy::GroupDocument;
use holdfast_proto::v1;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const NO_POLICY: &str = "none";

/// The data of one source that a recovery run has moved to a new location.
struct MovedSource {
    /// The source from whose backup the data was recovered, if known.
    original: Option<SourceRef>,
    /// The source that covers the data at its new location.
    source: SourceRef,
    agent: Name,
    /// The proposed document for `source`, if that source does not exist yet.
    proposal: Option<Value>,
    is_backed_up: bool,
    /// Whether only part of the original was recovered. The rest may still be in use.
    is_partial: bool,
}

/// The sources and groups that the cluster has.
struct ExistingResources {
    sources: Vec<SourceRow>,
    groups: Vec<GroupDocument>,
}

pub(super) async fn run(cluster: &Cluster, args: &ProtectPlanArgs) -> Result<()> {
    let plan = &args.plan;
    if args.dismiss {
        return dismiss(cluster, plan).await;
    }
    let moved = fetch_moved_sources(cluster, plan).await?;
    let existing = ExistingResources::read(cluster).await?;
    let mut documents = existing.new_sources(&moved)?;
    documents.extend(existing.new_groups(&moved, args.group.as_ref())?);
    let retirements = if args.retire {
        for original in moved
            .iter()
            .filter(|data| data.is_partial)
            .flat_map(|data| &data.original)
        {
            message!(
                "note: {original} keeps its policy, because the plan selects only a part of it; if the rest is no longer \
                 in use, apply it with `policy: none`"
            );
        }
        existing.retirements(&moved)?
    } else {
        Vec::new()
    };
    if args.dry_run {
        let texts = documents.iter().chain(&retirements).map(Document::to_yaml);
        return output::print(&texts.collect::<Result<Vec<_>>>()?.join("---\n"));
    }
    put(cluster, &documents).await?;
    let current = ExistingResources::read(cluster).await?;
    back_up(cluster, &current, &moved).await.inspect_err(|_| {
        let agents = BTreeSet::from_iter(moved.iter().map(|data| data.agent.as_str()));
        let agents = Vec::from_iter(agents).join(" and ");
        message!("note: to let the agent read the recovered data, run as root on {agents}: holdfast-agent protect recovered");
    })?;
    // Ask the controller again whether the new backups cover the recovered data.
    if let Some(data) = fetch_moved_sources(cluster, plan)
        .await?
        .iter()
        .find(|data| !data.is_backed_up)
    {
        let text = format!(
            "{} was backed up, but not from the recovered data on agent {}",
            data.source, data.agent
        );
        return Err(findings(text).with_hint(
            "check that its section in agent.toml describes the recovered server, then repeat this command",
        ));
    }
    put(cluster, &retirements).await?;
    output::report(&success_text(plan, &current, &moved));
    output::report(&follow(cluster, plan, args.retire).await?);
    Ok(())
}

/// Has the controllers record the successors. Returns which sources the plan restores from now on.
async fn follow(cluster: &Cluster, plan: &Name, retire: bool) -> Result<String> {
    let request = v1::ControlRecoveryRunRequest {
        request_id: request_id(),
        run: plan.to_string(),
        action: if retire { "retire" } else { "follow" }.into(),
        ..v1::ControlRecoveryRunRequest::default()
    };
    let notes = cluster.call(Control::control_recovery_run, &request).await?.notes;
    Ok(notes
        .iter()
        .map(|note| format!("Note: {}\n", escape(note)))
        .collect())
}

/// `--dismiss`: stops reporting the data that the plan recovered as unprotected, without backing it up.
async fn dismiss(cluster: &Cluster, plan: &Name) -> Result<()> {
    let request = v1::ControlRecoveryRunRequest {
        request_id: request_id(),
        run: plan.to_string(),
        action: "dismiss".into(),
        ..v1::ControlRecoveryRunRequest::default()
    };
    let id = super::control(cluster, request).await?;
    output::report(&format!(
        "The data of run {id} is no longer reported as unprotected.\n"
    ));
    Ok(())
}

/// Formats the final message, with what the operator still has to check.
fn success_text(plan: &Name, current: &ExistingResources, moved: &[MovedSource]) -> String {
    let mut text = format!("The data that plan {plan} recovered is backed up.\n");
    for MovedSource { source, .. } in moved {
        if current.policy(source).is_none()
            && current.group_of(source).is_none_or(|group| !is_scheduled(group))
        {
            text +=
                &format!("Warning: {source} has no policy, so it is not backed up again automatically.\n");
        }
    }
    let is_server = |document: &Value| {
        holdfast_specs::all().all(|kind| !kind.protect.placement.has_roots() || document[kind.name].is_null())
    };
    if moved
        .iter()
        .filter_map(|data| data.proposal.as_ref())
        .any(is_server)
    {
        text += "Servers were reached through their sections in agent.toml; confirm that those describe the recovered servers.\n";
    }
    text
}

/// Returns the data that the plan's last run recovered.
async fn fetch_moved_sources(cluster: &Cluster, plan: &Name) -> Result<Vec<MovedSource>> {
    let row = recovery::plans(cluster)
        .await?
        .into_iter()
        .find(|row| row.name == plan.as_str());
    let row =
        row.ok_or_else(|| not_found(format!("there is no plan {plan}; see `holdfastctl get plans`")))?;
    if row.recovered.is_empty() {
        let text = format!(
            "plan {plan} has no finished run that recovered data and was neither undone nor dismissed"
        );
        return Err(not_found(text).with_hint(format!("holdfastctl plan runs {plan}")));
    }
    let mut moved = Vec::<MovedSource>::new();
    for data in row.recovered {
        let mut proposal = serde_json::from_str::<Value>(&data.document).ok();
        let name = proposal.as_ref().and_then(|document| document["name"].as_str());
        let Ok(mut source) = name.unwrap_or(&data.source).parse::<SourceRef>() else {
            let text = format!(
                "cannot derive a source for the data of step {} on agent {}",
                data.step, data.agent
            );
            return Err(not_found(text)
                .with_hint("run `holdfast-agent protect` for it on that agent, or apply a source, then repeat this command"));
        };
        // Sources from several hosts may get the same new name, so append a number to duplicates.
        if let Some(document) = &mut proposal {
            let (name, mut number) = (source.to_string(), 1);
            while moved.iter().any(|other| other.source == source) {
                number += 1;
                source = format!("{name}-{number}").parse().map_err(invalid)?;
            }
            document["name"] = json!(source);
        }
        moved.push(MovedSource {
            original: data.original.parse().ok(),
            source,
            agent: data.agent.parse().map_err(invalid)?,
            proposal,
            is_backed_up: data.is_backed_up,
            is_partial: data.is_partial,
        });
    }
    Ok(moved)
}

impl ExistingResources {
    async fn read(cluster: &Cluster) -> Result<Self> {
        let groups = group::list(cluster).await?.into_iter();
        let groups = groups.map(|row| serde_json::from_value(row.document).map_err(invalid));
        Ok(Self {
            groups: groups.collect::<Result<_>>()?,
            sources: apply::sources(cluster).await?,
        })
    }

    fn source(&self, name: &SourceRef) -> Option<&SourceRow> {
        self.sources.iter().find(|row| row.name == *name)
    }

    /// A source's own policy, as opposed to one that it inherits from its group.
    fn policy(&self, name: &SourceRef) -> Option<&str> {
        let row = self.source(name)?;
        let document: Value = serde_json::from_str(&row.document_text).unwrap_or_default();
        if document["policy"] == NO_POLICY {
            return None;
        }
        row.policy.as_deref()
    }

    fn group_of(&self, name: &SourceRef) -> Option<&GroupDocument> {
        self.groups.iter().find(|group| group.members.contains(name))
    }

    /// Returns documents for the new sources that do not exist yet. Also returns documents for existing ones that have
    /// no policy although their original has one, as happens after a failback.
    fn new_sources(&self, moved: &[MovedSource]) -> Result<Vec<Document>> {
        let mut documents = Vec::new();
        for data in moved {
            let policy = data.original.as_ref().and_then(|original| self.policy(original));
            match (&data.proposal, self.source(&data.source), policy) {
                (Some(proposal), ..) => {
                    documents.extend(with_policy(&proposal.to_string(), policy.unwrap_or(NO_POLICY))?)
                }
                (None, Some(row), Some(policy)) if self.policy(&row.name).is_none() => {
                    documents.extend(with_policy(&row.document_text, policy)?);
                }
                _ => {}
            }
        }
        Ok(documents)
    }

    /// Returns documents for the groups that are missing or that lack the members or policy of their originals.
    /// `requested_name` is the name for a missing group, from `--group`.
    fn new_groups(&self, moved: &[MovedSource], requested_name: Option<&Name>) -> Result<Vec<Document>> {
        let mut groups = Vec::<GroupDocument>::new();
        for original in &self.groups {
            let moved_member = |member| moved.iter().find(|data| data.original.as_ref() == Some(member));
            let members: Vec<&MovedSource> = original.members.iter().filter_map(moved_member).collect();
            let Some(first) = members.first() else { continue };
            // Extend the group that already has one of the new sources, or else start an empty copy of the original.
            let mut group = match members.iter().find_map(|data| self.group_of(&data.source)) {
                Some(group) => group.clone(),
                None => {
                    let mut group = original.clone();
                    group.name = match requested_name {
                        Some(name) => name.clone(),
                        None => format!("{}-{}", original.name, first.agent)
                            .parse()
                            .map_err(invalid)?,
                    };
                    if self
                        .groups
                        .iter()
                        .chain(&groups)
                        .any(|other| other.name == group.name)
                    {
                        return Err(invalid(format!("the group name {} is in use", group.name))
                            .with_hint("choose another with --group; if the plan recovers several groups, omit --group"));
                    }
                    group.members.clear();
                    group
                }
            };
            for data in members {
                if self.group_of(&data.source).is_none() && !group.members.contains(&data.source) {
                    group.members.push(data.source.clone());
                }
            }
            if !is_scheduled(&group) {
                group.policy.clone_from(&original.policy);
            }
            if !self.groups.contains(&group) {
                groups.push(group);
            }
        }
        Ok(groups
            .into_iter()
            .map(|group| Document::Group(Box::new(group)))
            .collect())
    }

    /// Returns documents that remove the policy from the original sources that were moved completely, and from their
    /// groups. A group keeps its policy if it has a member that was not moved.
    fn retirements(&self, moved: &[MovedSource]) -> Result<Vec<Document>> {
        let complete = moved.iter().filter(|data| !data.is_partial);
        let originals = complete.filter_map(|data| data.original.as_ref());
        // An original that itself covers recovered data is still in use.
        let originals: BTreeSet<_> = originals
            .filter(|name| moved.iter().all(|data| data.source != **name))
            .collect();
        let mut documents = Vec::new();
        for row in originals.iter().filter_map(|name| self.source(name)) {
            if self.policy(&row.name).is_some() {
                documents.extend(with_policy(&row.document_text, NO_POLICY)?);
            }
        }
        for group in self.groups.iter().filter(|group| is_scheduled(group)) {
            if group.members.iter().all(|member| originals.contains(member)) {
                documents.extend(with_policy(
                    &serde_json::to_string(group).map_err(invalid)?,
                    NO_POLICY,
                )?);
            }
        }
        Ok(documents)
    }
}

/// Whether the group has a policy. A group that names none has the default policy.
fn is_scheduled(group: &GroupDocument) -> bool {
    group
        .policy
        .as_ref()
        .is_none_or(|policy| policy.as_str() != NO_POLICY)
}

/// Validates a JSON document as `apply` does, after setting its policy.
fn with_policy(text: &str, policy: &str) -> Result<Vec<Document>> {
    let mut fields: serde_json::Map<String, Value> = serde_json::from_str(text).map_err(invalid)?;
    fields.insert("policy".into(), policy.into());
    document::parse(&Value::Object(fields).to_string())
}

async fn put(cluster: &Cluster, documents: &[Document]) -> Result<()> {
    for document in documents {
        let outcome = apply::put(cluster, document).await?;
        output::report(&format!("{}: {outcome}\n", document.title()));
    }
    Ok(())
}

/// Tries every backup, so that one failure does not leave the other data unprotected. Returns the first error.
async fn back_up(cluster: &Cluster, current: &ExistingResources, moved: &[MovedSource]) -> Result<()> {
    let (mut groups, mut result) = (BTreeSet::new(), Ok(()));
    for data in moved.iter().filter(|data| !data.is_backed_up) {
        let outcome = match current.group_of(&data.source) {
            // Back up each group only once.
            Some(group) if !groups.insert(&group.name) => continue,
            Some(group) => group::back_up(cluster, &group.name, true, Format::Table).await,
            None => {
                let target = backup::BackupTarget {
                    source: data.source.clone(),
                    agent: Some(data.agent.clone()),
                    label: None,
                };
                backup::run(cluster, &target, true, Format::Table).await
            }
        };
        if outcome
            .as_ref()
            .is_err_and(|fault| fault.kind == ErrorKind::Interrupted)
        {
            return outcome;
        }
        result = result.and(outcome);
    }
    result
}
