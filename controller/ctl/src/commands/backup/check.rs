//! `check`: checks that a source is ready for backup, and suggests a fix for each problem.

use super::job;
use crate::{
    cluster::{Cluster, Control, job_id, request_id, wire_source},
    commands::{get, status::Recoverable},
    output::{self, Format, count_of},
    rows::{Finding, SourceMemberRow},
};
use holdfast_core::{ErrorKind, Fault, Name, Result, SourceRef, fault::conflict, message};
use holdfast_policy::format_duration;
use holdfast_proto::{node_role, v1};
use serde::Serialize;

#[derive(Serialize)]
struct CheckReport<'a> {
    source: &'a SourceRef,
    findings: &'a [Finding],
    recoverable: Option<&'a Recoverable>,
    members: &'a [SourceMemberRow],
}

async fn start(cluster: &Cluster, source: &SourceRef, agent: &str) -> Result<v1::RunCheckResponse> {
    let request = v1::RunCheckRequest {
        request_id: request_id(),
        source: Some(wire_source(source)),
        agent: agent.into(),
    };
    let response = cluster.call(Control::run_check, &request).await?;
    if !agent.is_empty() && response.agent != agent {
        return Err(conflict("the controllers cannot check a chosen member").with_hint("upgrade them"));
    }
    Ok(response)
}

async fn finish(cluster: &Cluster, started: &v1::RunCheckResponse) -> Result<Vec<Finding>> {
    let finished = job::follow(cluster, job_id(&started.job)?).await?;
    job::outcome(&finished)?;
    Ok(finished.findings)
}

/// Checks one of several members. `first` is the check that is already running on one of them.
async fn check_member(
    cluster: &Cluster,
    source: &SourceRef,
    first: &v1::RunCheckResponse,
    member: &SourceMemberRow,
) -> Result<Vec<Finding>> {
    let name = &member.name;
    let finding = |why, fix: Option<String>| {
        Finding::problem(
            "member",
            why,
            fix.unwrap_or_else(|| format!("see the logs of the server and the agent on {name}")),
        )
    };
    let result = if member.role == node_role::OFFLINE {
        Ok(Vec::new())
    } else if *name == first.agent {
        finish(cluster, first).await
    } else {
        finish(cluster, &start(cluster, source, name).await?).await
    };
    // The controller's report can be a minute old.
    let is_outdated = result.is_ok() && [node_role::DOWN, node_role::UNKNOWN].contains(&member.role.as_str());
    let mut findings = match result {
        Err(fault) if fault.kind == ErrorKind::Interrupted => return Err(fault),
        Err(fault) => vec![finding(fault.message, fault.hint)],
        Ok(findings) => findings,
    };
    if let Some(problem) = &member.problem
        && !is_outdated
        && !findings.iter().any(|found| found.why.contains(problem))
    {
        let remedy = member
            .remedy
            .clone()
            .filter(|remedy| !remedy.contains("holdfastctl check"));
        findings.push(finding(problem.clone(), remedy));
    }
    for found in &mut findings {
        found.why = format!("on {name}, {}", found.why);
    }
    Ok(findings)
}

/// Reports a stream that the controller does not consider current.
fn stall(stream: &v1::SourceStream) -> Option<Finding> {
    let problem = match stream.state.as_str() {
        // The agent's check opens a replication connection itself, so its result is more recent.
        _ if stream.kind == "postgres" => return None,
        "lagging" => "is behind",
        "failed" => "has stopped",
        _ => return None,
    };
    Some(Finding::problem(
        "stream",
        format!(
            "the stream {problem}, and its last stored record is {} old",
            format_duration(stream.lag_ms)
        ),
        "`holdfastctl status` shows the cause; if you have just fixed it, wait for the agent to retry",
    ))
}

pub(crate) async fn run(
    cluster: &Cluster,
    source: &SourceRef,
    agent: Option<&Name>,
    format: Format,
) -> Result<()> {
    let first = start(cluster, source, agent.map_or("", Name::as_str)).await?;
    let mut members: Vec<_> = first.members.iter().cloned().map(SourceMemberRow::from).collect();
    let is_shared = members.iter().filter(|node| node.member).count() > 1;
    members.retain(|node| first.members.len() > 1 && agent.is_none_or(|agent| agent.as_str() == node.name));
    let mut all = if is_shared {
        Vec::new()
    } else {
        finish(cluster, &first).await?
    };
    for node in &members {
        if let (false, Some(problem), Some(remedy)) = (node.member, &node.problem, &node.remedy) {
            message!("warning: {} is not a member: {problem}; {remedy}", node.name);
        } else if is_shared {
            all.extend(check_member(cluster, source, &first, node).await?);
        }
    }
    let (notes, mut findings): (Vec<_>, Vec<_>) = all.into_iter().partition(|finding| finding.is_note());
    for note in notes {
        message!("note: {}", holdfast_core::escape(&note.why));
    }
    let journal = get::journal_summary(cluster, source).await?;
    let recoverable = journal.recoverable.map(Recoverable::from);
    // A finding of the agent usually names the cause of a stalled stream.
    if findings.is_empty() && recoverable.is_none() {
        findings.extend(journal.coverage.and_then(|coverage| stall(&coverage.stream?)));
    }
    // Also report problems with the period to which the journal can restore the source.
    if let Some(window) = &recoverable {
        match &window.remedy {
            // The agent's check has already reported problems with the archive settings.
            Some(_) if matches!(window.reason.as_str(), "no-archive" | "archiving-off") => {}
            Some(remedy) => findings.push(Finding::problem("journal", window.text.clone(), remedy.clone())),
            None => message!("{source} is {}", window.text),
        }
    }
    let (findings, recoverable) = (&findings, recoverable.as_ref());
    output::report_as(
        &CheckReport {
            source,
            findings,
            recoverable,
            members: &members,
        },
        format,
        || {
            let nodes: String = members.iter().map(SourceMemberRow::line).collect();
            if findings.is_empty() {
                return format!("{nodes}{source}: no problems found\n");
            }
            let lines = findings.iter().map(|Finding { what, why, fix, .. }| {
                format!("FOUND {what}: {why}\n    {}\n", fix.replace('\n', "\n    "))
            });
            nodes + &lines.collect::<String>()
        },
    )?;
    match findings.len() {
        0 => Ok(()),
        count => Err(Fault::new(
            ErrorKind::Findings,
            format!("{source}: {} to fix", count_of(count, "problem")),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_stores_nothing_is_a_finding() {
        let check = |state: &str| {
            stall(&v1::SourceStream {
                state: state.into(),
                ..v1::SourceStream::default()
            })
        };
        assert!(check("streaming").is_none() && check("starting").is_none());
        assert!(check("lagging").unwrap().why.contains("is behind"));
        assert!(check("failed").unwrap().why.contains("has stopped"));
    }
}
