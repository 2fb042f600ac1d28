//! `journal reset` and `journal give-up`.

use crate::{
    cluster::{Cluster, Control, request_id, wire_source},
    output::{Format, report_as},
};
use holdfast_core::{Name, Result, SourceRef, message};
use holdfast_proto::v1;
use serde::Serialize;

#[derive(Serialize)]
struct GiveUpReport<'a> {
    source: &'a SourceRef,
    agent: &'a Name,
    outcome: &'static str,
}

#[derive(Serialize)]
struct ResetReport<'a> {
    source: &'a SourceRef,
    generation: u64,
}

/// Closes a source's journal and, if `with_backup` is set, takes the first backup of the next one.
pub(crate) async fn reset(
    cluster: &Cluster,
    source: SourceRef,
    with_backup: bool,
    format: Format,
) -> Result<()> {
    let request = v1::ResetJournalRequest {
        request_id: request_id(),
        source: Some(wire_source(&source)),
    };
    let generation = cluster.call(Control::reset_journal, &request).await?.generation;
    let reset_message =
        format!("journal of {source}: started generation {generation}; earlier snapshots keep their WAL");
    let backup_advice = format!(
        "new changes cannot be recovered until the next backup: holdfastctl backup run {source} --wait"
    );
    if !with_backup {
        report_as(
            &ResetReport {
                source: &source,
                generation,
            },
            format,
            || format!("{reset_message}\n"),
        )?;
        message!("note: {backup_advice}");
        return Ok(());
    }
    message!("{reset_message}");
    let target = super::BackupTarget {
        source,
        agent: None,
        label: None,
    };
    super::run(cluster, &target, true, format)
        .await
        .inspect_err(|_| message!("note: the journal was reset, but {backup_advice}"))
}

/// Tells the controllers to stop waiting for the WAL in a lost agent's spool.
pub(crate) async fn give_up(
    cluster: &Cluster,
    source: &SourceRef,
    agent: &Name,
    format: Format,
) -> Result<()> {
    // The protocol calls an agent's spool record a tail.
    let request = v1::GiveUpTailRequest {
        request_id: request_id(),
        source: Some(wire_source(source)),
        agent: agent.to_string(),
    };
    cluster.call(Control::give_up_tail, &request).await?;
    let report = GiveUpReport {
        source,
        agent,
        outcome: "given-up",
    };
    report_as(&report, format, || {
        format!("journal of {source}: no longer waiting for the spool of agent {agent}\n")
    })?;
    message!(
        "WAL that existed only in that spool is now missing. Take a backup: holdfastctl backup run {source}"
    );
    Ok(())
}
