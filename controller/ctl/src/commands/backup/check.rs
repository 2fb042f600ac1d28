//! `check`: whether a source can be backed up as it should be, with the lines that mend what is wrong.

use super::job;
use crate::{
    cluster::{Cluster, job_id, request_id, retry, wire_source},
    commands::{get, status::Recoverable},
    error::{Result, fault},
    output::{self, Format, count_of},
    rows::Finding,
};
use holdfast_core::{ErrorKind, SourceRef, message};
use holdfast_proto::v1;
use serde::Serialize;

#[derive(Serialize)]
struct Checked<'a> {
    source: &'a SourceRef,
    findings: &'a [Finding],
    recoverable: Option<&'a Recoverable>,
}

pub(crate) async fn run(cluster: &Cluster, source: &SourceRef, format: Format) -> Result<()> {
    let request = v1::RunCheckRequest {
        request_id: request_id(),
        source: Some(wire_source(source)),
    };
    let answer = retry(|| {
        let (mut control, request) = (cluster.control(), request.clone());
        async move { control.run_check(request).await }
    })
    .await?
    .into_inner();
    let ended = job::follow(cluster, job_id(&answer.job)?).await?;
    job::outcome(&ended)?;
    let mut findings = ended.findings;
    let recoverable = get::journal_summary(cluster, source)
        .await?
        .recoverable
        .map(Recoverable::from);
    if let Some(found) = &recoverable {
        match &found.remedy {
            // The agent has just looked at these settings itself.
            Some(_) if matches!(found.reason.as_str(), "no-archive" | "archiving-off") => {}
            Some(remedy) => findings.push(Finding {
                what: "journal".into(),
                why: found.text.clone(),
                fix: remedy.clone(),
            }),
            None => message!("{source} is {}", found.text),
        }
    }
    let (findings, recoverable) = (&findings, recoverable.as_ref());
    output::report_as(
        &Checked {
            source,
            findings,
            recoverable,
        },
        format,
        || {
            if findings.is_empty() {
                return format!("{source}: no problems found\n");
            }
            let lines = findings.iter().map(|Finding { what, why, fix }| {
                format!("FOUND {what}: {why}\n    {}\n", fix.replace('\n', "\n    "))
            });
            lines.collect()
        },
    )?;
    match findings.len() {
        0 => Ok(()),
        count => Err(fault(
            ErrorKind::Findings,
            format!("{source}: {} to fix", count_of(count, "problem")),
        )),
    }
}
