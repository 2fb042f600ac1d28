//! `apply`, `diff -f` and `delete`: create, compare and delete the resources that YAML documents define.

pub(crate) mod change_set;
mod credentials;
mod references;
mod warnings;

pub(crate) use change_set::ChangeSet;
pub(crate) use credentials::{BucketCredentials, KEEP_WITH_KIT};
pub(crate) use warnings::NO_POLICY;

use super::{backup::group, stores};
use crate::{
    cli::{DeleteKind, FileArgs, settings::ChangeArgs},
    cluster::{Cluster, Control, request_id, wire_source},
    document::{self, Document, SourceDocument, SourceSpec},
    effects::retention::{self, RetentionPreview},
    output::{self, Format, List},
    rows::{PolicyRow, SourceRow},
};
use change_set::{Applied, Change, Outcome};
use holdfast_core::{
    ErrorKind, Fault, Name, Result, SourceRef, escape,
    fault::{findings, invalid, unsupported},
    message,
};
use holdfast_net::status::from_status;
use holdfast_policy::{Policy, STANDARD};
use holdfast_proto::v1;
use serde::Serialize;
use std::path::PathBuf;
use warnings::Current;

/// The resource that a document defines.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Subject {
    Source(SourceRef),
    Policy(Name),
    Group(Name),
    Store(Name),
    Plan(Name),
}

impl Subject {
    fn of(document: &Document) -> Self {
        match document {
            Document::Source(source) => Self::Source(source.name.clone()),
            Document::Policy(policy) => Self::Policy(policy.name.clone()),
            Document::Plan(plan) => Self::Plan(plan.name.clone()),
            Document::Group(group) => Self::Group(group.name.clone()),
            Document::Store(store) => Self::Store(store.name.clone()),
        }
    }

    fn line(&self) -> String {
        match self {
            Self::Source(name) => format!("{name}\n"),
            Self::Plan(name) | Self::Group(name) | Self::Policy(name) | Self::Store(name) => {
                format!("{name}\n")
            }
        }
    }
}

/// The results for each document, and what retention deletes after all of them.
#[derive(Serialize)]
struct ListWithRetention<'a, R> {
    #[serde(flatten)]
    list: List<'a, R>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retention: Option<RetentionPreview>,
}

pub(crate) async fn apply(cluster: &Cluster, args: &FileArgs) -> Result<()> {
    let set = ChangeSet {
        change_kind: args.change_kind,
        ..ChangeSet::new(document::load(&args.file)?)
    };
    for title in set.blocking_titles(cluster).await? {
        warnings::confirm_blocked_commits(&title, "change", args.yes).await?;
    }
    apply_and_report(cluster, &set, true, args.output.output).await
}

/// Tests all documents, then applies them or, in a dry run, prints their differences.
pub(super) async fn submit(cluster: &Cluster, set: &ChangeSet, args: ChangeArgs) -> Result<()> {
    let (changes, format) = (set.preview(cluster).await?, args.output.output);
    if !args.dry_run {
        // The policies that accompany a store only gain its site.
        let only_adds_copies = matches!(set.documents.first(), Some(Document::Store(_)));
        return apply_and_report(cluster, set, !only_adds_copies, format).await;
    }
    let retention = set.preview_retention(cluster, &changes).await?;
    report_changes(&changes, retention, format)?;
    message!("Dry run: nothing was changed, and the need for approval was not checked.");
    Ok(())
}

async fn apply_and_report(
    cluster: &Cluster,
    set: &ChangeSet,
    may_change_retention: bool,
    format: Format,
) -> Result<()> {
    let changes = set.changes(cluster).await?;
    let retention = retention::announce(set.preview_retention(cluster, &changes).await);
    let announce: fn(&Change) = match retention {
        Some(_) => |change| warn(change, true),
        None => |change| warn(change, false),
    };
    let Outcome { applied, error } = set.apply(cluster, changes, announce).await?;
    // Print the results even if a later document was refused, because the earlier ones took effect.
    let list = List {
        kind: "AppliedList",
        items: &applied,
    };
    let line = |result: &Applied| match format {
        Format::Name => result.subject.line(),
        _ => format!("{}: {}\n", result.title, result.outcome),
    };
    let list = ListWithRetention { list, retention };
    output::report_as(&list, format, || applied.iter().map(line).collect())?;
    let may_delete_snapshots = applied.iter().zip(&set.documents).any(|(result, document)| {
        result.outcome != "unchanged" && matches!(document, Document::Policy(policy) if policy.keep.is_some() && policy.paused_from.is_none())
    });
    if may_delete_snapshots && may_change_retention {
        message!(
            "The policy deletes nothing for an hour. To preview its deletions: holdfastctl retention plan SOURCE"
        );
    }
    error.map_or(Ok(()), Err)
}

fn warn(change: &Change, has_preview: bool) {
    for loss in change.shown_warnings(has_preview) {
        message!("warning: {}: {}", change.title, escape(loss));
    }
}

fn report_changes(changes: &[Change], retention: Option<RetentionPreview>, format: Format) -> Result<()> {
    for change in changes {
        warn(change, retention.is_some());
    }
    let list = List {
        kind: "DocumentDifferenceList",
        items: changes,
    };
    let text = |change: &Change| match format {
        Format::Name => change.subject.line(),
        _ if change.diff.is_empty() => format!("{}: {}\n", change.title, change.change),
        _ => change.diff.clone(),
    };
    let list = ListWithRetention { list, retention };
    output::print_as(&list, format, || changes.iter().map(text).collect())?;
    if let Some(retention) = &list.retention {
        retention.announce();
    }
    for change in changes {
        for note in &change.notes {
            message!("note: {}: {}", change.title, escape(note));
        }
    }
    Ok(())
}

/// Refuses a `run_after` that names an unknown source. The controller cannot check this, because policies are applied
/// before sources.
async fn check_run_after(cluster: &Cluster, documents: &[Document]) -> Result<()> {
    for document in documents {
        let Document::Policy(policy) = document else {
            continue;
        };
        let Some(predecessor) = &policy.run_after else {
            continue;
        };
        let is_in_file = documents
            .iter()
            .any(|other| matches!(other, Document::Source(source) if source.name == *predecessor));
        if !is_in_file && !sources(cluster).await?.iter().any(|row| row.name == *predecessor) {
            let text = format!(
                "policy {}: run_after: source {predecessor} does not exist",
                policy.name
            );
            return Err(Fault::new(ErrorKind::Invalid, text)
                .with_hint("correct the name, or apply that source first or in the same file"));
        }
    }
    Ok(())
}

/// Creates or updates the resource. Returns `created`, `changed` or `unchanged`.
pub(super) async fn put(cluster: &Cluster, document: &Document) -> Result<&'static str> {
    let (created, changed) = match document {
        Document::Source(source) => put_source(cluster, source).await?,
        Document::Plan(plan) => super::plan::put(cluster, plan).await?,
        Document::Group(document) => group::put(cluster, document).await?,
        Document::Store(document) => stores::put(cluster, document, None).await?.0,
        Document::Policy(policy) => {
            let request = v1::PutPolicyRequest {
                request_id: request_id(),
                name: policy.name.to_string(),
                document: policy.to_json().map_err(invalid)?,
            };
            let response = cluster.call(Control::put_policy, &request).await?;
            (response.created, response.changed)
        }
    };
    Ok(outcome_of((created, changed)))
}

pub(super) fn outcome_of((created, changed): (bool, bool)) -> &'static str {
    match (created, changed) {
        (true, _) => "created",
        (false, true) => "changed",
        (false, false) => "unchanged",
    }
}

/// Creates or updates a source. Returns `(created, changed)`.
pub(super) async fn put_source(cluster: &Cluster, document: &SourceDocument) -> Result<(bool, bool)> {
    let (files, postgres, spec) = match document.spec()? {
        SourceSpec::Files(files) => (Some(files), None, None),
        SourceSpec::Postgres(postgres) => (None, Some(postgres), None),
        SourceSpec::Other(spec) => (None, None, Some(spec)),
    };
    let needs_stream = postgres.as_ref().is_some_and(|spec| !spec.streaming.is_empty())
        || spec.as_ref().is_some_and(|spec| !spec.journal.is_empty());
    let request = v1::PutSourceRequest {
        request_id: request_id(),
        r#ref: Some(wire_source(&document.name)),
        document: document.to_json()?,
        files,
        postgres,
        spec,
        limits: document.wire_limits()?,
        policy: document.wire_policy(),
    };
    let response = cluster.call(Control::put_source, &request).await?;
    if needs_stream && !response.supports_streams {
        let text = format!(
            "source {} was applied without continuous protection, which the controller does not support",
            document.name
        );
        return Err(unsupported(text).with_hint("upgrade the controllers, then apply it again"));
    }
    Ok((response.created, response.changed))
}

/// Fetches the existing resources of the kinds that occur in `documents`.
async fn fetch_current(cluster: &Cluster, documents: &[Document]) -> Result<Current> {
    let has = |test: fn(&Document) -> bool| documents.iter().any(test);
    let mut current = Current::default();
    let mut existing = Vec::new();
    if has(|document| matches!(document, Document::Source(_))) {
        for row in sources(cluster).await? {
            let title = format!("source {}", row.name);
            // API clients and newer versions can store a document that this version cannot read.
            if let Ok(source) =
                SourceDocument::from_json(&row.document_text).and_then(|source| source.normalized())
            {
                existing.push(Document::Source(Box::new(source)));
            }
            current.sources.insert(title, row);
        }
    }
    // Sources and groups refer to policies, so the policies are fetched for them too.
    if has(|document| {
        matches!(
            document,
            Document::Policy(_) | Document::Source(_) | Document::Group(_)
        )
    }) {
        let rows = match policies(cluster).await {
            // Controllers of the first release do not support policies.
            Err(fault) if fault.kind == ErrorKind::Unsupported => Vec::new(),
            rows => rows?,
        };
        for row in rows {
            let Ok(policy) = Policy::from_json(&row.document_text) else {
                continue;
            };
            existing.push(Document::Policy(Box::new(policy.clone())));
            current.policies.insert(policy.name.to_string(), policy);
        }
    }
    if has(|document| matches!(document, Document::Store(_))) {
        let rows = stores::list(cluster).await?.into_iter();
        existing
            .extend(rows.filter_map(|row| serde_json::from_value(row.document).ok().map(Document::Store)));
    }
    if has(|document| matches!(document, Document::Plan(_))) {
        let rows = crate::recovery::plans(cluster).await?.into_iter();
        existing.extend(rows.filter_map(|row| serde_json::from_value(row.document).ok().map(Document::Plan)));
    }
    if has(|document| matches!(document, Document::Group(_))) {
        let rows = group::list(cluster).await?.into_iter();
        existing
            .extend(rows.filter_map(|row| serde_json::from_value(row.document).ok().map(Document::Group)));
    }
    current.documents = existing
        .into_iter()
        .map(|document| (document.title(), document))
        .collect();
    Ok(current)
}

pub(crate) async fn diff(cluster: &Cluster, files: &[PathBuf], format: Format) -> Result<()> {
    let documents = document::load(files)?;
    let current = fetch_current(cluster, &documents).await?;
    let set = ChangeSet::new(documents);
    let mut changes = set.compare(&current)?;
    let retention = set.preview_retention(cluster, &changes).await?;
    changes.retain(|change| !change.diff.is_empty());
    report_changes(&changes, retention, format)?;
    if changes.is_empty() {
        return Ok(());
    }
    let mut apply_command = "holdfastctl apply".to_owned();
    for file in files {
        apply_command.push_str(&format!(" -f {}", file.display()));
    }
    Err(findings("the cluster differs from the file").with_hint(apply_command))
}

fn json(document: &Document) -> Result<serde_json::Value> {
    match document {
        Document::Source(source) => serde_json::to_value(source.normalized()?),
        Document::Policy(policy) => serde_json::to_value(policy),
        Document::Plan(plan) => serde_json::to_value(plan),
        Document::Group(group) => serde_json::to_value(group),
        Document::Store(store) => serde_json::to_value(store),
    }
    .map_err(invalid)
}

/// The result of `delete`. Exactly one of the resource names is set.
#[derive(Default, Serialize)]
struct Deleted {
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<SourceRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    agent: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<Name>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kept_until: Option<String>,
    outcome: &'static str,
}

pub(crate) async fn delete(
    cluster: &Cluster,
    kind: DeleteKind,
    name: &str,
    keep_until: Option<&str>,
    yes: bool,
    format: Format,
) -> Result<()> {
    if keep_until.is_some() && !matches!(kind, DeleteKind::Agent) {
        return Err(Fault::new(
            ErrorKind::Invalid,
            "--keep-until applies only to `delete agent`",
        ));
    }
    // Remains 0 unless the controller reports until when it retains the data.
    let mut kept_until = 0;
    let invalid =
        |error: holdfast_core::NameError| Fault::new(ErrorKind::Invalid, format!("{name}: {error}"));
    let mut deleted = Deleted {
        outcome: "deleted",
        ..Deleted::default()
    };
    match kind {
        DeleteKind::Group => {
            let target: Name = name.parse().map_err(invalid)?;
            group::delete(cluster, &target).await?;
            deleted.group = Some(target);
        }
        DeleteKind::Store => {
            let target: Name = name.parse().map_err(invalid)?;
            stores::delete(cluster, &target).await?;
            deleted.store = Some(target);
        }
        DeleteKind::Plan => {
            let target: Name = name.parse().map_err(invalid)?;
            super::plan::delete(cluster, &target).await?;
            deleted.plan = Some(target);
        }
        DeleteKind::Source => {
            let target: SourceRef = name.parse().map_err(invalid)?;
            for row in sources(cluster).await?.iter().filter(|row| row.name == target) {
                warnings::review_deletion(row, None, yes).await?;
            }
            let request = v1::DeleteSourceRequest {
                request_id: request_id(),
                r#ref: Some(wire_source(&target)),
            };
            kept_until = cluster.call(Control::delete_source, &request).await?.kept_until;
            deleted.source = Some(target);
        }
        DeleteKind::Agent => {
            let target: Name = name.parse().map_err(invalid)?;
            let date = keep_until.filter(|text| *text != "forever");
            let date = date
                .map(|text| super::backup::snapshot::parse_time_option("--keep-until", text))
                .transpose()?;
            for row in sources(cluster).await? {
                warnings::review_deletion(&row, Some(&target), yes).await?;
            }
            let request = v1::DeleteAgentRequest {
                keep_until: date.unwrap_or(0),
                keep_forever: keep_until == Some("forever"),
                request_id: request_id(),
                name: target.to_string(),
            };
            kept_until = cluster.call(Control::delete_agent, &request).await?.kept_until;
            deleted.agent = Some(target);
        }
        DeleteKind::Policy => {
            let target: Name = name.parse().map_err(invalid)?;
            if target.as_str() == STANDARD {
                let built_in = [Document::Policy(Box::new(Policy::standard(target.clone())))];
                retention::announce(retention::of_documents(cluster, &built_in).await);
            }
            let request = v1::DeletePolicyRequest {
                request_id: request_id(),
                name: target.to_string(),
            };
            cluster.call(Control::delete_policy, &request).await?;
            deleted.policy = Some(target);
        }
    }
    deleted.kept_until = output::time(kept_until);
    output::report_as(&deleted, format, || deletion_text(kind, name, kept_until))
}

/// Describes a deletion and what it retains. `kept_until` is 0 if the retained data has no expiry time.
fn deletion_text(kind: DeleteKind, name: &str, kept_until: u64) -> String {
    match kind {
        DeleteKind::Source if kept_until > 0 => format!(
            "source {name}: deleted; it remains listed until its journal is removed, after {}\nTo undo the \
             deletion before then, apply the source again\n",
            output::short_time(kept_until)
        ),
        DeleteKind::Source => format!("source {name}: deleted\n"),
        DeleteKind::Agent if kept_until > 0 => format!(
            "agent {name}: deleted; its scheduled snapshots are retained until {}, and others until you delete \
             them\nTo change the date: holdfastctl delete agent {name} --keep-until TIME (or forever)\n",
            output::short_time(kept_until)
        ),
        DeleteKind::Agent => format!("agent {name}: deleted; its sources and snapshots are retained\n"),
        DeleteKind::Store => {
            format!("store {name}: deleted; its contents are retained, and it receives no more copies\n")
        }
        DeleteKind::Plan => format!("plan {name}: deleted, with the history of its runs\n"),
        DeleteKind::Group => format!("group {name}: deleted; its runs are retained, and no longer expire\n"),
        DeleteKind::Policy => format!("policy {name}: deleted\n"),
    }
}

/// Returns all policies, including the built-in one.
pub(crate) async fn policies(cluster: &Cluster) -> Result<Vec<PolicyRow>> {
    let response = cluster
        .control()
        .list_policies(v1::ListPoliciesRequest {})
        .await
        .map_err(from_status)?;
    let policies = response.into_inner().policies.into_iter();
    policies.map(PolicyRow::try_from).collect()
}

pub(crate) async fn sources(cluster: &Cluster) -> Result<Vec<SourceRow>> {
    let found = cluster.sources().await?;
    found.into_iter().map(SourceRow::try_from).collect()
}

/// Returns a line diff of the changes that `apply` would make, or an empty string if there are none.
fn difference(old: Option<&Document>, new: &Document) -> Result<String> {
    let lines = |document: &Document| -> Result<Vec<String>> {
        Ok(document.to_yaml()?.lines().map(str::to_owned).collect())
    };
    let old_lines = old.map(lines).transpose()?.unwrap_or_default();
    let new_lines = lines(new)?;
    if old_lines == new_lines {
        return Ok(String::new());
    }
    let mut text = format!("{}:\n", new.title());
    for (mark, line) in line_diff(&old_lines, &new_lines) {
        text.push_str(&format!("{mark} {line}\n"));
    }
    Ok(text)
}

/// Computes a diff with the textbook longest-common-subsequence table. Documents have at most a few hundred lines.
fn line_diff<'a>(old: &'a [String], new: &'a [String]) -> Vec<(char, &'a str)> {
    // `common[i][j]` is the length of the longest common subsequence of `old[i..]` and `new[j..]`.
    let mut common = vec![vec![0_usize; new.len() + 1]; old.len() + 1];
    for i in (0..old.len()).rev() {
        for j in (0..new.len()).rev() {
            common[i][j] = if old[i] == new[j] {
                common[i + 1][j + 1] + 1
            } else {
                common[i + 1][j].max(common[i][j + 1])
            };
        }
    }
    let (mut i, mut j) = (0, 0);
    let mut lines = Vec::new();
    while i < old.len() || j < new.len() {
        if i < old.len() && j < new.len() && old[i] == new[j] {
            lines.push((' ', old[i].as_str()));
            (i, j) = (i + 1, j + 1);
        } else if j == new.len() || (i < old.len() && common[i + 1][j] >= common[i][j + 1]) {
            lines.push(('-', old[i].as_str()));
            i += 1;
        } else {
            lines.push(('+', new[j].as_str()));
            j += 1;
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(roots: &str) -> Document {
        document::parse(&format!("kind: Source\nname: web1/a\nfiles: {{roots: {roots}}}"))
            .unwrap()
            .remove(0)
    }

    #[test]
    fn differences_are_shown_line_by_line() {
        let (old, new) = (document("[/a, /b]"), document("[/a, /c]"));
        assert_eq!(difference(Some(&old), &old).unwrap(), "");
        let text = difference(Some(&old), &new).unwrap();
        assert!(
            text.contains("-   - /b\n") || text.contains("-     - /b\n") || text.contains("- - /b"),
            "{text}"
        );
        assert_eq!(
            text.lines().filter(|line| line.starts_with('-')).count(),
            1,
            "{text}"
        );
        assert_eq!(
            text.lines().filter(|line| line.starts_with('+')).count(),
            1,
            "{text}"
        );
        let created = difference(None, &new).unwrap();
        assert!(
            created.lines().skip(1).all(|line| line.starts_with('+')),
            "{created}"
        );
    }
}
