//! `backup create`: defines or extends a file source from the command line and backs it up.

use super::{BackupTarget, run};
use crate::{
    cli::CreateBackupArgs,
    cluster::Cluster,
    commands::apply,
    document::{self, Document, SourceDocument},
    effects::{self, Coverage},
    rows::SourceRow,
};
use holdfast_core::{
    Result, escape,
    fault::{conflict, invalid, not_found},
    message,
};
use serde_json::Value;

pub(crate) async fn create(cluster: &Cluster, args: &CreateBackupArgs) -> Result<()> {
    let sources = apply::sources(cluster).await?;
    let existing = sources.iter().find(|row| row.name == args.source);
    if args.add {
        extend(cluster, args, existing).await?;
    } else {
        define(cluster, args, existing).await?;
    }
    let target = BackupTarget {
        source: args.source.clone(),
        agent: None,
        label: None,
    };
    run(cluster, &target, true, args.output.output).await
}

async fn define(cluster: &Cluster, args: &CreateBackupArgs, existing: Option<&SourceRow>) -> Result<()> {
    let source = &args.source;
    let document = parse_source(&serde_json::json!({
        "kind": "Source",
        "name": source,
        "files": {"roots": args.roots, "exclude": args.exclude},
        "policy": args.policy,
    }))?;
    match existing {
        None => {
            apply::put_source(cluster, &document).await?;
            message!("Created source {source}. To see its schedule: holdfastctl get schedule");
        }
        Some(row) if SourceDocument::from_json(&row.document_text)?.spec()? == document.spec()? => {
            message!("note: source {source} already exists; its policy is unchanged");
        }
        // Replacing the source's root directories would silently stop the backups of the current ones.
        Some(_) => {
            let text = format!("source {source} already exists with different settings");
            return Err(conflict(text).with_hint(
                "choose another name, extend the source with --add, or replace its settings with `holdfastctl apply`",
            ));
        }
    }
    Ok(())
}

/// Adds roots and patterns to a source, and keeps its other settings.
async fn extend(cluster: &Cluster, args: &CreateBackupArgs, existing: Option<&SourceRow>) -> Result<()> {
    let source = &args.source;
    let Some(row) = existing else {
        return Err(not_found(format!("there is no source {source}")).with_hint("omit --add to create it"));
    };
    let stored = SourceDocument::from_json(&row.document_text)?;
    if stored.name != *source {
        return Err(invalid(format!(
            "the stored document of source {source} is not usable"
        )));
    }
    let before: Value = serde_json::from_str(&stored.to_json()?).map_err(invalid)?;
    let mut after = before.clone();
    for (key, items) in [("/files/roots", &args.roots), ("/files/exclude", &args.exclude)] {
        let Some(list) = after.pointer_mut(key).and_then(Value::as_array_mut) else {
            return Err(invalid(format!(
                "--add applies only to file sources, and {source} is a {} source",
                row.kind
            )));
        };
        for item in items.iter().map(|item| Value::from(item.as_str())) {
            if !list.contains(&item) {
                list.push(item);
            }
        }
    }
    if after == before {
        message!("note: source {source} already has these paths and patterns");
        return Ok(());
    }
    let mut document = parse_source(&after)?;
    // The policy in the stored document may no longer be the assigned one.
    document.policy = document
        .policy
        .take()
        .filter(|name| row.policy.as_deref() == Some(name.as_str()));
    if let (Some(old), Some(new)) = (Coverage::of(&before), Coverage::of(&after)) {
        for loss in effects::of_source(old, new) {
            message!("warning: source {source}: {}", escape(&loss));
        }
    }
    apply::put_source(cluster, &document).await?;
    message!("Changed source {source}.");
    Ok(())
}

/// Reads a document with the same validation as `apply`.
fn parse_source(value: &Value) -> Result<SourceDocument> {
    match document::parse(&value.to_string())?.pop() {
        Some(Document::Source(source)) => Ok(*source),
        _ => Err(invalid("the arguments do not describe a source")),
    }
}
