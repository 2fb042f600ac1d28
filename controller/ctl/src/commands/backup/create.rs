//! `backup create`: defines a file source from the command line and backs it up.

use super::{BackupTarget, run};
use crate::{
    cli::CreateBackupArgs,
    cluster::Cluster,
    commands::apply,
    document::{self, Document, SourceDocument},
    error::{Result, conflict, invalid},
};
use holdfast_core::message;

pub(crate) async fn create(cluster: &Cluster, args: &CreateBackupArgs) -> Result<()> {
    let (source, document) = (&args.source, source_document(args)?);
    let sources = apply::sources(cluster).await?;
    match sources.iter().find(|row| row.name == *source) {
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
            return Err(conflict(text).with_hint(format!(
                "choose another name, or delete the source first (its snapshots are retained): holdfastctl delete source {source}"
            )));
        }
    }
    let target = BackupTarget {
        source: source.clone(),
        agent: None,
    };
    run(cluster, &target, true, args.output.output).await
}

/// Builds the document that `apply` would read, with the same validation.
fn source_document(args: &CreateBackupArgs) -> Result<SourceDocument> {
    let text = serde_json::json!({
        "kind": "Source",
        "name": args.source,
        "files": {"roots": args.roots, "exclude": args.exclude},
        "policy": args.policy,
    });
    match document::parse(&text.to_string())?.pop() {
        Some(Document::Source(source)) => Ok(*source),
        _ => Err(invalid("the arguments do not describe a source")),
    }
}
