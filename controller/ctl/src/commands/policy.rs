//! `policy set`: changes the named fields of a policy, and assigns it to sources.

mod summary;

use super::apply::{self, ChangeSet, NO_POLICY};
use crate::{
    cli::settings::SetPolicyArgs,
    cluster::Cluster,
    document::{Document, SourceDocument},
    rows::SourceRow,
};
use holdfast_core::{
    Name, Result, SourceRef,
    fault::{invalid, not_found},
    message,
};
use holdfast_policy::{Policy, STANDARD};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(crate) async fn set(cluster: &Cluster, args: &SetPolicyArgs) -> Result<()> {
    let has_edits = is_given(&given_fields(args)) || !args.unset.is_empty();
    let mut set = ChangeSet::default();
    let mut edited = None;
    if args.name.as_str() != NO_POLICY {
        edited = edited_policy(cluster, args, has_edits).await?;
        set.documents
            .extend(edited.clone().map(Box::new).map(Document::Policy));
    } else if has_edits {
        return Err(invalid(
            "`none` stands for no policy and has no settings; use it only with --source",
        ));
    }
    let sources = apply::sources(cluster).await?;
    for name in args.source.iter().collect::<BTreeSet<_>>() {
        set.documents.push(assignment(&sources, name, args.name.clone())?);
    }
    if set.documents.is_empty() {
        return Err(invalid("no change was specified")
            .with_hint("name a setting, such as --keep-daily 30, or a --source"));
    }
    apply::submit(cluster, &set, args.change).await?;
    // The change has taken effect, so the command must not fail now.
    if let Err(fault) = summary::print(cluster, args, edited).await {
        message!("warning: cannot describe the policy: {fault}");
    }
    Ok(())
}

/// The document that gives a source another policy.
pub(super) fn assignment(sources: &[SourceRow], name: &SourceRef, policy: Name) -> Result<Document> {
    let Some(row) = sources.iter().find(|row| row.name == *name) else {
        return Err(not_found(format!("there is no source {name}")).with_hint("holdfastctl get sources"));
    };
    let source = SourceDocument::from_json(&row.document_text)
        .ok()
        .filter(|source| source.name == *name);
    let mut source = source.ok_or_else(|| {
        invalid(format!("the stored document of source {name} is not usable"))
            .with_hint("apply a complete document with `policy` instead")
    })?;
    source.policy = Some(policy);
    Ok(Document::Source(Box::new(source)))
}

/// Copies the values that are not null from the object `given` into the object `document`.
pub(super) fn set_given(document: &mut Value, given: Value) {
    match given {
        Value::Object(fields) => {
            for (key, value) in fields.into_iter().filter(|(_, value)| is_given(value)) {
                set_given(&mut document[key], value);
            }
        }
        value => *document = value,
    }
}

fn is_given(value: &Value) -> bool {
    value
        .as_object()
        .map_or(!value.is_null(), |fields| fields.values().any(is_given))
}

/// Returns the policy to apply, or `None` if it exists and is not edited.
async fn edited_policy(cluster: &Cluster, args: &SetPolicyArgs, has_edits: bool) -> Result<Option<Policy>> {
    let (rows, name) = (apply::policies(cluster).await?, &args.name);
    let find = |name: &str| rows.iter().find(|row| row.name == name);
    let base = match (find(name.as_str()), find(STANDARD)) {
        (Some(_), _) if !has_edits => return Ok(None),
        (Some(existing), _) => existing,
        // Starting from the default policy keeps the schedule and the copies of a source that is moved from it.
        (None, Some(standard)) => standard,
        (None, None) => {
            return Err(invalid(format!(
                "policy {STANDARD} is not usable; see `holdfastctl status`"
            )));
        }
    };
    let base = Policy::from_json(&base.document_text).map_err(invalid)?;
    let policy = edit(base, args).map_err(|error| invalid(format!("policy {name}: {}", error.message)))?;
    if find(name.as_str()).is_none() {
        message!("note: policy {name} is new, and applies only to the sources that --source names");
        let document = serde_json::to_value(&policy).map_err(invalid)?;
        let inherited = not_given(&document, &given_fields(args), "");
        if !inherited.is_empty() {
            message!("note: copied from policy {STANDARD}: {}", inherited.join(", "));
        }
    }
    Ok(Some(policy))
}

/// Lists the settings of `document` that `given` lacks, as in `keep.daily 14`.
fn not_given(document: &Value, given: &Value, prefix: &str) -> Vec<String> {
    let mut settings = Vec::new();
    for (key, value) in document.as_object().into_iter().flatten() {
        if value.is_object() {
            settings.extend(not_given(value, &given[key], &format!("{prefix}{key}.")));
        } else if given[key].is_null() && !matches!(key.as_str(), "kind" | "name") {
            settings.push(format!("{prefix}{key} {value}").replace('"', ""));
        }
    }
    settings
}

fn edit(mut base: Policy, args: &SetPolicyArgs) -> Result<Policy> {
    base.name = args.name.clone();
    let mut document = serde_json::to_value(base).map_err(invalid)?;
    for field in &args.unset {
        let (parent, key) = match field.split_once('.') {
            Some((parent, key)) => (document.get_mut(parent), key),
            None => (Some(&mut document), field.as_str()),
        };
        if let Some(fields) = parent.and_then(Value::as_object_mut) {
            fields.remove(key);
        }
    }
    set_given(&mut document, given_fields(args));
    let mut policy: Policy = serde_json::from_value(document).map_err(invalid)?;
    let names_retention =
        is_given(&given_fields(args)["keep"]) || args.unset.iter().any(|field| field.starts_with("keep"));
    if args.schedule.is_some() && !names_retention {
        policy.retain_every_run();
    }
    policy.check().map_err(invalid)?;
    Ok(policy)
}

/// The options as a partial document, with null for each one that is absent.
fn given_fields(args: &SetPolicyArgs) -> Value {
    json!({
        "schedule": args.schedule,
        "time_zone": args.time_zone,
        "window": args.window,
        "spread": args.spread,
        "test_restore": args.test_restore,
        "test_agent": args.test_agent,
        "sites": args.sites,
        "max_lag": args.max_lag,
        "notify": args.notify,
        "keep": {
            "last": args.keep_last,
            "hourly": args.keep_hourly,
            "daily": args.keep_daily,
            "weekly": args.keep_weekly,
            "monthly": args.keep_monthly,
            "yearly": args.keep_yearly,
            "within": args.keep_within,
            "recovery": args.keep_recovery,
        },
    })
}
