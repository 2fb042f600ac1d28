//! `verify --test-restore`: an agent restores a snapshot into a scratch directory. For PostgreSQL, it then starts a
//! server and checks the data. For files, it compares the restored files with the snapshot.

use crate::{
    address::Address,
    cluster::{Cluster, Control, bytes_of, job_id, request_id},
    commands::backup::job,
    output::{self, Format, count_of},
    rows::{Finding, JobRow},
};
use holdfast_client::{
    latest::Purpose,
    restore::{RecoveryOptions, choose_to, recovery_spec},
};
use holdfast_core::{
    Name, Result,
    fault::{findings, internal},
    message,
};
use holdfast_proto::v1;

pub(crate) async fn run(
    cluster: &Cluster,
    address: &Address,
    agent: Option<&Name>,
    wait: bool,
    format: Format,
) -> Result<()> {
    // Accept an incomplete WAL archive, and test as much as it holds. The result reports how far the replay got.
    let target = RecoveryOptions {
        accept_loss: true,
        ..RecoveryOptions::default()
    };
    // `true, false`: the whole snapshot is restored, and nothing is deleted.
    let chosen = choose_to(Purpose::Examine, cluster, address, true, false, &target).await?;
    let snapshot = chosen.snapshot.root().clear.snapshot;
    let request = v1::RunTestRestoreRequest {
        request_id: request_id(),
        snapshot: bytes_of(snapshot.as_bytes()),
        agent: agent.map(Name::to_string).unwrap_or_default(),
        recovery: chosen.recover_to.map(|to| recovery_spec(&to.recovery)),
        on_behalf_of: String::new(),
    };
    let answer = cluster.call(Control::run_test_restore, &request).await?;
    let job = job_id(&answer.job)?;
    if wait {
        return finish(job::follow(cluster, job).await?, format);
    }
    job::report_started(job, format)
}

/// Prints the result of a test restore, and converts it to the command's outcome.
pub(in crate::commands) fn finish(job: JobRow, format: Format) -> Result<()> {
    match format {
        Format::Json | Format::Yaml => output::report(&output::value(&job, format)?),
        Format::Name => output::report(&job.snapshot.map(|id| format!("{id}\n")).unwrap_or_default()),
        Format::Table | Format::Wide => output::report(&text(&job)),
    }
    job::outcome(&job)?;
    let Some(report) = &job.test else {
        return Err(internal("the agent reported no test result"));
    };
    for (name, reason) in report.not_run() {
        message!("warning: {name} was skipped or did not finish: {reason}");
    }
    match report.findings {
        0 => Ok(()),
        count => Err(
            findings(format!("{}: {} found", job.source, count_of(count, "problem")))
                .with_hint(format!("holdfastctl describe jobs {}", job.id)),
        ),
    }
}

fn text(job: &JobRow) -> String {
    let Some(report) = &job.test else {
        return String::new();
    };
    let snapshot = job.snapshot.map_or_else(String::new, |id| format!("@{id}"));
    let mut text = format!("test restore of {}{snapshot}: {}\n", job.source, report.verdict);
    text.push_str(&report.text());
    for Finding { what, why, fix, .. } in &job.findings {
        text.push_str(&format!("FOUND {what}: {why}\n"));
        if !fix.is_empty() {
            text.push_str(&format!("    {}\n", fix.replace('\n', "\n    ")));
        }
    }
    for note in report.notes() {
        text.push_str(&format!("note: {note}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome_of(state: &str, verdict: &str, findings: u64) -> Result<()> {
        let wire = v1::Job {
            id: vec![1; 16].into(),
            kind: "test-restore".into(),
            source: Some(v1::SourceRef {
                agent: "db1".into(),
                source: "main".into(),
            }),
            state: state.into(),
            error_kind: if state == "failed" { "corrupt" } else { "" }.into(),
            test: (!verdict.is_empty()).then(|| v1::TestReport {
                verdict: verdict.into(),
                findings,
                ..v1::TestReport::default()
            }),
            ..v1::Job::default()
        };
        finish(JobRow::try_from(wire).unwrap(), Format::Name)
    }

    #[test]
    fn verdicts_become_exit_codes() {
        assert!(outcome_of("succeeded", "ok", 0).is_ok());
        // Exit codes: 1 general failure, 4 findings, 130 interrupted.
        for (state, verdict, findings, code) in [
            ("succeeded", "findings", 2, 4),
            ("failed", "failed", 1, 1),
            ("failed", "", 0, 1),
            ("cancelled", "", 0, 130),
            ("succeeded", "", 0, 1),
        ] {
            let fault = outcome_of(state, verdict, findings).unwrap_err();
            assert_eq!(fault.kind.exit_code(), code, "{state} {verdict}");
        }
    }
}
