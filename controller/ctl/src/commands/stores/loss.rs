//! `loss accept`: accepts that data which no store holds is lost.

use crate::{
    cli::stores::LossCommand,
    cluster::{Cluster, Control, bytes_of, request_id, wire_source},
    commands::backup::snapshot::resolve_snapshot,
    output::{count_of, report_as},
    prompt,
};
use holdfast_core::{Result, SourceRef, message};
use holdfast_proto::v1;
use serde::Serialize;

/// The result of `loss accept`.
#[derive(Serialize)]
struct Accepted {
    sources: Vec<SourceLoss>,
}

/// The number of a source's snapshots and journal pages that are incomplete.
#[derive(Serialize)]
struct SourceLoss {
    source: String,
    snapshots: u64,
    pages: u64,
}

pub(crate) async fn run(cluster: &Cluster, command: LossCommand) -> Result<()> {
    let LossCommand::Accept {
        target,
        vault,
        yes,
        output,
    } = command;
    let mut request = v1::AcceptLossRequest {
        vault: vault.map(|name| name.to_string()).unwrap_or_default(),
        ..v1::AcceptLossRequest::default()
    };
    if let Some(target) = target {
        match target.parse::<SourceRef>() {
            Ok(source) => request.source = Some(wire_source(&source)),
            Err(_) => request.snapshot = bytes_of(resolve_snapshot(cluster, &target).await?.as_bytes()),
        }
    }
    let listed = cluster.call(Control::accept_loss, &request).await?;
    let mut sources = Vec::new();
    for v1::SourceLoss {
        source,
        snapshots,
        pages,
    } in listed.sources
    {
        message!(
            "{source}: {} and {} cannot be restored completely",
            count_of(snapshots, "snapshot"),
            count_of(pages, "journal page")
        );
        sources.push(SourceLoss {
            source,
            snapshots,
            pages,
        });
    }
    if !sources.is_empty() {
        message!(
            "Deletions in the vault will resume. An offline store that still has the data may then lose it too."
        );
        prompt::require_consent(yes, "Accept the loss?").await?;
        request.request_id = request_id();
        request.recorded_until = listed.recorded_until;
        cluster.call(Control::accept_loss, &request).await?;
    }
    let accepted = Accepted { sources };
    report_as(&accepted, output.output, || {
        if accepted.sources.is_empty() {
            "there is no lost data to accept\n".into()
        } else {
            "the loss is accepted; the affected snapshots remain marked as damaged, and `verify` reports them until they are deleted\n".into()
        }
    })
}
