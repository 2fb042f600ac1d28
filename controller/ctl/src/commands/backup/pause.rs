//! `backup pause` and `backup resume`: move a source to a copy of its policy that starts no backups, and back.

use super::group;
use crate::{
    cli::settings::ChangeArgs,
    cluster::Cluster,
    commands::{
        apply::{self, ChangeSet},
        policy::assignment,
    },
    document::Document,
};
use holdfast_core::{
    Name, Result, SourceRef,
    fault::{invalid, not_found},
};
use holdfast_policy::Policy;

pub(crate) async fn pause(cluster: &Cluster, source: &SourceRef, change: ChangeArgs) -> Result<()> {
    let groups = group::list(cluster).await?;
    if let Some(name) = groups.iter().find_map(|group| group.scheduling(source)) {
        return Err(invalid(format!(
            "the policy of group {name} starts the backups of {source}"
        ))
        .with_hint("remove the source from the group first"));
    }
    let current = policy_of(cluster, source).await?;
    let paused = match current.paused_from {
        Some(_) => current,
        None => current.paused(format!("{}-paused", current.name).parse().map_err(invalid)?),
    };
    let name = paused.name.clone();
    let is_taken = |other: Policy| other.name == name && other.paused_from != paused.paused_from;
    if policies(cluster).await?.into_iter().any(is_taken) {
        return Err(invalid(format!(
            "policy {name} exists, and was not created by this command"
        )));
    }
    assign(cluster, source, name, Some(paused), change).await
}

pub(crate) async fn resume(cluster: &Cluster, source: &SourceRef, change: ChangeArgs) -> Result<()> {
    let current = policy_of(cluster, source).await?;
    assign(
        cluster,
        source,
        current.paused_from.unwrap_or(current.name),
        None,
        change,
    )
    .await
}

async fn assign(
    cluster: &Cluster,
    source: &SourceRef,
    name: Name,
    policy: Option<Policy>,
    change: ChangeArgs,
) -> Result<()> {
    let mut set = ChangeSet::default();
    set.documents.extend(policy.map(Box::new).map(Document::Policy));
    set.documents
        .push(assignment(&apply::sources(cluster).await?, source, name)?);
    apply::submit(cluster, &set, change).await
}

async fn policy_of(cluster: &Cluster, source: &SourceRef) -> Result<Policy> {
    let sources = apply::sources(cluster).await?;
    let row = sources.iter().find(|row| row.name == *source);
    let row = row.ok_or_else(|| not_found(format!("there is no source {source}")))?;
    let mut policies = policies(cluster).await?.into_iter();
    let policy = policies.find(|policy| Some(policy.name.as_str()) == row.policy.as_deref());
    policy.ok_or_else(|| {
        invalid(format!("{source} has no policy, so no backups are scheduled"))
            .with_hint(format!("holdfastctl policy set standard --source {source}"))
    })
}

async fn policies(cluster: &Cluster) -> Result<Vec<Policy>> {
    let rows = apply::policies(cluster).await?;
    Ok((rows
        .iter()
        .filter_map(|row| Policy::from_json(&row.document_text).ok()))
    .collect())
}
