//! The PostgreSQL servers of a recovery drill, which keep running for the drill's checks.

use super::{recovery_target, test_restore::Trial};
use crate::restore::{self as postgres, Backup, Tablespace, describe_missing};
use holdfast_core::{Code, Result, SourceRef, fault};
use holdfast_engine::{
    job_context::JobContext, restore_job::OpenSnapshot, sources, test_restore::scratch::Scratch,
};
use holdfast_net::drill_report::CANNOT_START;
use holdfast_postgres::TargetAction;
use holdfast_proto::v1::{DrillRestoreWork, JobResult};

/// Restores a physical PostgreSQL backup, starts its server and waits for recovery to finish.
pub async fn restore(
    context: &JobContext,
    source: &SourceRef,
    opened: &OpenSnapshot,
    backup: &Backup,
    work: &DrillRestoreWork,
    scratch: &Scratch,
) -> Result<JobResult> {
    let recovery = work.recovery.as_ref();
    let recovery = recovery.map(|spec| recovery_target::recovery(spec, TargetAction::Promote, true));
    let trial = Trial {
        context,
        source,
        opened,
        backup,
        scratch,
        is_drill: true,
    };
    let mut result = trial.run(recovery.transpose()?).await?;
    // The server started, but a finding (damaged pages, or a gap in the WAL) fails the drill's restore.
    if let Some(finding) = result.findings.first()
        && result.has_succeeded()
    {
        let text = format!("{}: {}", finding.what, finding.why);
        return Err(fault::corrupt(text));
    }
    let recovered = result.test.as_ref().and_then(|test| test.recovered.as_ref());
    let summary = recovered.map(|recovered| format!("PostgreSQL recovered to {}", recovered.lsn));
    result
        .findings
        .extend(sources::findings(Code::Result, Vec::from_iter(summary)));
    if result.has_succeeded() {
        // The drill uses its own settings, so report separately whether the backed-up ones would have worked.
        let missing = postgres::missing_files(&opened.snapshot, backup).await;
        let missing_files_note = describe_missing(&missing?);
        let mut notes = result
            .test
            .as_ref()
            .map(|test| test.notes.clone())
            .unwrap_or_default();
        notes.extend(override_notes(backup));
        result
            .findings
            .extend(missing_files_note.map(|why| sources::finding(CANNOT_START, why, "")));
        result.findings.extend(sources::findings(Code::Note, notes));
    }
    Ok(result)
}

/// Returns notes on how the drill's server differs from that of a real recovery.
fn override_notes(backup: &Backup) -> Vec<String> {
    let mut notes = vec![
        "the drill replaced the backed-up settings and pg_hba.conf, so TLS, authentication, preloaded libraries, \
         memory settings, archiving and replication were not tested"
            .to_owned(),
    ];
    if backup.manifest.tablespaces.iter().any(Tablespace::is_outside) {
        notes.push(
            "tablespaces were restored into scratch space, so their real paths were not tested; `plan check` examines them"
                .into(),
        );
    }
    notes
}
