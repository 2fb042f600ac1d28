//! Checks the members of a run before the first one is restored.

use super::{
    check::check,
    member::{Member, RunSnapshot},
    snapshots::content_of,
};
use crate::{cli::RestoreArgs, cluster::Cluster};
use holdfast_core::{ErrorKind, Fault, Result, SourceRef};
use holdfast_kind::snapshots::Content;
use std::path::Path;

/// Makes a dry run for each member, and reports all that fail. `contents` is the result of [`contents_of`].
pub(super) async fn check_all(
    cluster: &Cluster,
    subject: &str,
    (members, contents): (&[Member], &[(SourceRef, Content)]),
    args: &mut RestoreArgs,
    base_dir: &Path,
) -> Result<()> {
    if args.files.dry_run || members.len() < 2 {
        return Ok(());
    }
    let (with_sources, mut failures) = (args.kubernetes.with_sources.clone(), Vec::new());
    for member in members {
        let content = contents.iter().find(|(source, _)| *source == member.source);
        let content = content.map_or(Content::Files, |(_, content)| *content);
        // The restore itself prints the notices.
        let checked = Box::pin(check(&cluster.for_request(), member, content, args, base_dir)).await;
        if args.server.into.is_some() {
            args.kubernetes.with_sources.push(member.source.clone());
        }
        let Err(mut failure) = checked else { continue };
        match failure.kind {
            ErrorKind::Interrupted => return Err(failure),
            ErrorKind::Partial | ErrorKind::Corrupt if member.accepts_loss => {}
            // A Kubernetes object can need a definition that an earlier member has yet to create.
            ErrorKind::Partial if args.server.into.is_some() => {}
            kind => {
                failure.message = format!("{}: {}", member.source, failure.message);
                crate::report::fault(&failure);
                failures.push((member.source.to_string(), kind));
            }
        }
    }
    (args.files.dry_run, args.kubernetes.with_sources) = (false, with_sources);
    // Nothing was restored, so the exit code must not be that of a partial result.
    let kind = match failures.first() {
        None => return Ok(()),
        Some((_, ErrorKind::Partial)) => ErrorKind::Corrupt,
        Some((_, kind)) => *kind,
    };
    let sources: Vec<_> = failures.into_iter().map(|(source, _)| source).collect();
    let selectors: Vec<_> = members.iter().map(Member::selector).collect();
    let text = format!(
        "{subject} cannot be restored, and nothing was written; failed members: {}",
        sources.join(", ")
    );
    Err(Fault::new(kind, text).with_hint(format!(
        "fix the cause, or restore members alone: {}",
        selectors.join(", ")
    )))
}

/// What each member of a run contains.
pub(super) async fn contents_of(snapshots: &[RunSnapshot]) -> Result<Vec<(SourceRef, Content)>> {
    let mut contents = Vec::new();
    for snapshot in snapshots {
        contents.push((snapshot.row.source.clone(), content_of(snapshot).await?));
    }
    Ok(contents)
}
