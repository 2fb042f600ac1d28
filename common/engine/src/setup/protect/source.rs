//! The steps that involve the controllers: registration, the check and the first backup.

use super::{
    conflict,
    host::Host,
    plan::{Plan, print},
    record::Record,
    refusal,
    registrar::{ON_CHANGE_DELAY, OnChange, Registered, SourceData},
};
use holdfast_core::{Code, ErrorKind, Name, Result};
use holdfast_job::stored::PathProblem;
use holdfast_proto::{
    job_state, node_role,
    v1::{CheckFinding, GetOwnSourceResponse, JoinClusterRequest},
};
use std::cell::Cell;

const BACKUP_STEP: &str = "Take a backup, unless this set-up already has one";
const PROTECTED: &str = "protected";
/// The state of a source that has no schedule.
const MANUAL: &str = "manual";
const NO_POLICY: &str = "none";

/// Adds the last steps of a set-up. Fails if the controllers would refuse the source.
pub async fn register<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &Record,
    data: SourceData,
) -> Result<()> {
    register_all(host, plan, vec![(record.clone(), data)]).await
}

/// Like [`register`], for several sources. All are registered before the first backup, so that `status` reports those
/// that an interrupted set-up has not backed up.
pub async fn register_all<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    sources: Vec<(Record, SourceData)>,
) -> Result<()> {
    let mut registered = Vec::new();
    for (record, data) in sources {
        add_registration(host, plan, &record, data.clone()).await?;
        registered.push((record.name, data));
    }
    for (name, data) in registered {
        if !data.skips_check {
            add_check(host, plan, name.clone());
        }
        plan.step(BACKUP_STEP, back_up(host, name, data.expects_gaps));
    }
    Ok(())
}

/// Like [`register`], for a node of a replicated cluster, whose source may be another host's. `next` is what the user
/// must do before the source can be backed up, if anything.
pub async fn register_node<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &Record,
    data: SourceData,
    request: JoinClusterRequest,
    next: Option<String>,
) -> Result<()> {
    let registrar = &host.registrar;
    let expects_gaps = data.expects_gaps;
    let needs_own_stream = data.needs_own_stream;
    let source = registrar.source(&record.name);
    let (text, needs_approval) = if record.agent.as_ref() == Some(&source.agent) {
        add_registration(host, plan, record, data).await?;
        (format!("Let the cluster's other nodes find {source}"), false)
    } else if registrar.join_cluster(&request, true).await? {
        (
            format!("Ask for an administrator's approval to join {source}"),
            true,
        )
    } else {
        (format!("Join {source} as a member"), false)
    };
    let is_complete = !needs_approval && next.is_none();
    if !is_complete {
        plan.note("The set-up needs a step on another host, which this command prints at its end.");
    }
    plan.step(text, async move {
        if registrar.join_cluster(&request, false).await? {
            let waiting = registrar.shared_source(&source).await?.unwrap_or_default().applicants;
            let then = next.unwrap_or_else(|| "this host needs nothing more".into());
            return Err(refusal(
                ErrorKind::Partial,
                format!("not finished: an administrator must give this host the keys of {source}"),
                format!(
                    "run this on a controller, adding any other hosts of the cluster:\n    holdfastctl agent add-member {source} {}\nAfterwards, {then}",
                    waiting.join(" ")
                ),
            ));
        }
        let text = format!("not finished: the primary of {source} is not set up for this host");
        next.map_or(Ok(()), |next| Err(refusal(ErrorKind::Partial, text, next)))
    });
    if is_complete {
        add_check(host, plan, record.name.clone());
        let name = record.name.clone();
        plan.step(BACKUP_STEP, async move {
            if needs_own_stream {
                await_own_stream(host, &name).await?;
            }
            back_up(host, name, expects_gaps).await
        });
    }
    Ok(())
}

/// Fails unless a shared source comes to stream from this host. The wait is longer than the one that follows a promotion.
async fn await_own_stream(host: &Host, name: &Name) -> Result<()> {
    // An older controller reports no role.
    let is_followed = |state: &GetOwnSourceResponse| state.is_streamed_by_caller || state.role.is_empty();
    let state = host.registrar.wait_for_state(name, is_followed).await?;
    if is_followed(&state) {
        return Ok(());
    }
    let (source, agent) = (host.registrar.source(name), host.registrar.agent());
    let next = if state.role == node_role::COPY {
        format!(
            "if it has replaced the primary, stop that one, and run this on a controller; otherwise, make it a standby again:\n    holdfastctl agent set-primary {source} {agent}"
        )
    } else {
        format!("for the reason, run on a controller: holdfastctl check {source} --agent {agent}")
    };
    let text =
        format!("this server is not protected: it accepts writes, but {source} does not stream from it");
    Err(refusal(ErrorKind::Findings, text, next))
}

async fn add_registration<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    record: &Record,
    data: SourceData,
) -> Result<()> {
    let (registrar, policy) = (&host.registrar, host.options.policy.as_ref());
    let source = registrar.source(&record.name);
    let (effect, on_change) = registrar.register(&record.name, &data, policy, true).await?;
    if effect != Registered::Created {
        // The default name may have belonged to another server.
        if host.is_new(record) && host.options.name.is_none() && !record.is_inherited {
            let next = format!(
                "if it is a backup of the same data, continue it with --name {}; otherwise, choose another --name",
                record.name
            );
            return Err(conflict(format!("source {source} already exists"), next));
        }
        let kept = match on_change {
            _ if registrar.recovered.is_some() => "",
            OnChange::Added => ", other settings and policy",
            _ => ", settings and policy",
        };
        plan.note(format!("{source} already exists, and keeps its backups{kept}."));
    }
    match (data.on_change, on_change) {
        (Some(true), OnChange::Off) => {
            let text = format!("this host cannot turn on `on_change` for {source}");
            let next = format!(
                "ask an administrator to add `on_change: {ON_CHANGE_DELAY}` to the source, or to upgrade the controllers if they are older than this agent"
            );
            return Err(conflict(text, next));
        }
        (Some(false), OnChange::Off) => plan.note(
            "Files that are written between two scheduled backups can be lost, even if a database that refers to them is streamed. --on-change backs them up within about a minute.",
        ),
        (Some(true), _) => plan.note("Each change starts a backup, at most once a minute. These snapshots never displace the scheduled ones."),
        _ => {}
    }
    let text = match effect {
        Registered::Created => Some(format!(
            "Register {source} with the policy {}",
            policy.map_or("standard", Name::as_str)
        )),
        Registered::Upgraded => Some(format!(
            "Continue {source} with this cluster; earlier times remain recoverable with the former version's programs"
        )),
        Registered::Resumed => Some(format!("Resume {source}")),
        Registered::Unchanged if on_change == OnChange::Added => {
            Some(format!("Turn on backups on change for {source}"))
        }
        Registered::Unchanged => None,
    };
    if let Some(text) = text {
        let name = record.name.clone();
        plan.step(text, async move {
            registrar.register(&name, &data, policy, false).await.map(drop)
        });
    }
    Ok(())
}

fn add_check<'a>(host: &'a Host, plan: &mut Plan<'a>, name: Name) {
    plan.step(format!("Check {}", host.registrar.source(&name)), async move {
        for finding in host
            .registrar
            .check(&name)
            .await?
            .iter()
            .filter(|finding| finding.code() != Code::Note)
        {
            print(&format!(
                "  warning: {}: {}\n    fix: {}",
                finding.what,
                finding.why,
                finding.fix.replace('\n', "\n         ")
            ));
        }
        Ok(())
    });
}

/// Takes the first backup, and reports the source's state as the controllers see it.
async fn back_up(host: &Host, name: Name, expects_gaps: bool) -> Result<()> {
    let (registrar, source) = (&host.registrar, host.registrar.source(&name));
    let last_reason = Cell::new(String::new());
    let explain_wait = |state: &GetOwnSourceResponse, is_settled: bool| {
        if !is_settled && last_reason.replace(state.reason.clone()) != state.reason {
            print(&format!("  {}: {}", state.state, state.reason));
        }
        is_settled
    };
    // Point-in-time recovery needs a backup that starts after the stream.
    registrar
        .wait_for_state(&name, |state| {
            explain_wait(
                state,
                matches!(state.stream_state.as_str(), "" | "streaming" | "standby"),
            )
        })
        .await?;
    let next = format!("for details, run on a controller: holdfastctl describe source {source}");
    let job = registrar.first_backup(&name).await?;
    if let Some(job) = job.as_ref().filter(|job| job.state == job_state::PARTIAL) {
        let text = format!(
            "{source} is set up, but its first backup is partial: {}",
            job.error
        );
        return Err(refusal(ErrorKind::Partial, text, next));
    }
    let findings = job.iter().flat_map(|job| &job.findings);
    let gaps = Vec::from_iter((findings.filter(|found| found.code() == Code::Gap)).map(|found| &*found.why));
    if !gaps.is_empty() {
        let text = format!("{source} is set up, but at risk: {}", gaps.join("\n"));
        if !expects_gaps {
            return Err(refusal(
                ErrorKind::Findings,
                text,
                "close those gaps, and repeat this command",
            ));
        }
        print(&format!("\n{text}"));
        return Ok(());
    }
    let state = registrar
        .wait_for_state(&name, |state| {
            explain_wait(state, [PROTECTED, MANUAL].contains(&state.state.as_str()))
        })
        .await?;
    let requested = host.options.policy.as_ref().map(Name::as_str);
    let actual = if state.policy.is_empty() {
        NO_POLICY
    } else {
        &state.policy
    };
    if requested.map_or(actual == NO_POLICY, |requested| requested != actual) {
        let text = format!("{source} is set up, but its policy is {actual}");
        let next = format!(
            "ask an administrator to run: holdfastctl policy set {} --source {source}",
            requested.unwrap_or("standard")
        );
        return Err(refusal(ErrorKind::Findings, text, next));
    }
    if state.state == MANUAL {
        print(&format!(
            "\n{source} has a backup, but no further backups are scheduled."
        ));
    } else if state.state == PROTECTED {
        print(&format!(
            "\n{source} is protected, with the policy {}.",
            state.policy
        ));
    } else {
        let text = format!("{source} is set up, but not protected: {}", state.reason);
        return Err(refusal(ErrorKind::Findings, text, next));
    }
    // The state concerns only the selected data, so the warnings must not scroll out of sight.
    let mut findings = job.iter().flat_map(|job| &job.findings);
    let is_link = |finding: &CheckFinding| PathProblem::of(&finding.why) == PathProblem::LinkTarget;
    for finding in findings
        .clone()
        .filter(|finding| matches!(finding.code(), Code::Warning | Code::Disruption) || is_link(finding))
    {
        print(&format!("Warning: {}", finding.why));
    }
    if findings.any(is_link) {
        print(
            "Backups do not follow links. To include that data, run `holdfast-agent protect files` with its path. `holdfastctl status` shows how to dismiss the warning.",
        );
    }
    Ok(())
}
