//! `doctor`: diagnoses problems, first on this machine and then in the cluster.

mod recovery;

use super::{
    access::certificates::{self, Certificate},
    get, status,
};
use crate::{
    address::{Address, At},
    cluster::Cluster,
    context::Context,
    error::{Result, fault},
    output::{self, Format},
    rows::SnapshotRow,
};
use holdfast_core::{Clock as _, ErrorKind, SourceRef, SystemClock};
use holdfast_net::{Fault, sealed};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Maximum tolerated clock skew. A larger one makes leases and timestamps hard to interpret.
const SKEW_MAX_MILLIS: u64 = 10_000;

/// The result of one check.
#[derive(Debug, Serialize)]
struct Check {
    check: String,
    ok: bool,
    detail: String,
    next: Option<String>,
}

#[derive(Serialize)]
struct Report<'a> {
    ok: bool,
    checks: &'a [Check],
}

#[derive(Default)]
struct Checks(Vec<Check>);

impl Checks {
    fn good(&mut self, check: &str, detail: impl Into<String>) {
        self.0.push(Check {
            check: check.into(),
            ok: true,
            detail: detail.into(),
            next: None,
        });
    }

    fn bad(&mut self, check: &str, detail: impl Into<String>, next: &str) {
        let (detail, next) = (detail.into(), Some(next.to_owned()));
        self.0.push(Check {
            check: check.into(),
            ok: false,
            detail,
            next,
        });
    }

    fn certificates(&mut self, all: &[Certificate]) {
        for certificate in all {
            match (&certificate.problem, &certificate.next) {
                (Some(problem), Some(next)) => self.bad(&certificate.title(), problem.clone(), next),
                _ => self.good(&certificate.title(), certificate.detail.clone()),
            }
        }
    }

    fn fault(&mut self, check: &str, fault: &Fault, next: &str) {
        self.bad(
            check,
            fault.message.clone(),
            fault.hint.as_deref().unwrap_or(next),
        );
    }
}

pub(crate) async fn run(config_dir: PathBuf, kit: Option<&Path>, format: Format) -> Result<()> {
    let mut checks = Checks::default();
    if let Some(context) = local(config_dir, &mut checks) {
        match Cluster::connect(context, crate::report::notices()).await {
            Ok(cluster) => {
                checks.good("connection", cluster.context.addresses.join(", "));
                if let Err(fault) = remote(&cluster, &mut checks).await {
                    checks.fault("cluster", &fault, "check the controller's log");
                }
                recovery::store(&cluster, &mut checks).await;
                if let Some(kit) = kit {
                    recovery::kit(&cluster, kit, &mut checks).await;
                }
            }
            Err(fault) => checks.fault(
                "connection",
                &fault,
                "check that the controller is running and reachable",
            ),
        }
    }
    let Checks(checks) = checks;
    let problems = checks.iter().filter(|check| !check.ok).count();
    let report = Report {
        ok: problems == 0,
        checks: &checks,
    };
    output::report_as(&report, format, || checks.iter().map(line).collect())?;
    if problems == 0 {
        Ok(())
    } else {
        Err(fault(
            ErrorKind::Findings,
            format!("{} found", output::count_of(problems, "problem")),
        ))
    }
}

fn line(check: &Check) -> String {
    let mark = if check.ok { "ok   " } else { "BAD  " };
    let next = check
        .next
        .as_ref()
        .map(|next| format!("\n       next: {next}"))
        .unwrap_or_default();
    format!(
        "{mark}  {}: {}{next}\n",
        check.check,
        holdfast_core::escape(&check.detail)
    )
}

/// Checks the administrator's context, and returns it if it can be loaded.
fn local(config_dir: PathBuf, checks: &mut Checks) -> Option<Context> {
    let context = match Context::load(config_dir) {
        Ok(context) => context,
        Err(fault) => {
            checks.fault("context", &fault, "holdfastctl init --help");
            return None;
        }
    };
    checks.good(
        "context",
        format!("cluster {} in {}", context.cluster_name, context.dir.display()),
    );
    match certificates::of_context(&context, SystemClock.wall()) {
        Ok(own) => checks.certificates(&own),
        Err(error) => checks.bad("certificate", error.to_string(), "holdfastctl admin renew --help"),
    }
    Some(context)
}

async fn remote(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    let status = status::ask(cluster).await?;
    match status.leader {
        0 => checks.bad(
            "leader",
            "the cluster has no leader",
            "start the controllers that are offline: holdfastctl get members",
        ),
        leader => checks.good("leader", format!("node {leader}")),
    }
    let skew = status.now_millis.abs_diff(SystemClock.wall());
    if skew > SKEW_MAX_MILLIS {
        checks.bad(
            "clock",
            format!("differs from the cluster's clock by {} s", skew / 1000),
            "check NTP on this machine and on the controllers",
        );
    } else {
        checks.good("clock", "matches the cluster's clock");
    }
    for store in &status.stores {
        let subject = format!("store {} {}", store.site, store.location);
        let free = output::bytes(store.free_bytes);
        match store.state.as_str() {
            "ok" => checks.good(&subject, format!("{free} free")),
            "reserve" => checks.bad(
                &subject,
                format!("only {free} free; new data is refused"),
                "add storage or free up space: holdfastctl gc --dry-run",
            ),
            state => checks.bad(
                &subject,
                state,
                "check the store's directory and the controller's log",
            ),
        }
    }
    checks.certificates(&status.certificates);
    for warning in &status.warnings {
        checks.bad("warning", warning.clone(), "holdfastctl status -o wide");
    }
    match status.jobs_failed_last_day {
        0 => checks.good("jobs", "none failed in the last 24 hours"),
        failed => checks.bad(
            "jobs",
            format!("{failed} failed in the last 24 hours"),
            "holdfastctl get jobs",
        ),
    }
    if let Some(first) = status.protection.iter().find(|source| source.is_at_risk()) {
        let text = format!(
            "{} is at risk: {}",
            first.source,
            first.reason.as_deref().unwrap_or_default()
        );
        checks.bad("sources", text, "holdfastctl status -o wide");
    } else if status.sources_unprotected > 0 {
        let text = format!("{} without a snapshot", status.sources_unprotected);
        checks.bad(
            "sources",
            text,
            "holdfastctl get sources, then: holdfastctl backup run SOURCE",
        );
    } else {
        checks.good("sources", "every source has a snapshot");
    }
    latest(cluster, checks).await?;
    agents(cluster, checks).await?;
    vaults(cluster, checks).await
}

/// Reports sources for which a restore would not use the newest snapshot. Only the cluster's most recent snapshots are
/// examined.
async fn latest(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    let mut by_source: BTreeMap<SourceRef, Vec<SnapshotRow>> = BTreeMap::new();
    for row in cluster.newest_snapshots(None, 0).await? {
        by_source.entry(row.source.clone()).or_default().push(row);
    }
    for (source, rows) in by_source {
        let latest = Address {
            source,
            at: At::Latest,
        };
        // A source without a usable snapshot is reported by another check.
        let Ok(choice) = cluster.latest(&latest, false, &rows).await else {
            continue;
        };
        if let Some(note) = choice.note.filter(|_| choice.snapshot.id != rows[0].id) {
            let next = format!(
                "correct the cause, then: holdfastctl backup run {} --wait",
                latest.source
            );
            checks.bad(
                &format!("source {}", latest.source),
                format!("restores use {note}"),
                &next,
            );
        }
    }
    Ok(())
}

async fn agents(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    for agent in get::agents(cluster).await? {
        let subject = format!("agent {}", agent.name);
        if !agent.connected {
            let next = format!(
                "on its host: systemctl status holdfast-agent; if the host is permanently retired: holdfastctl \
                 delete agent {}",
                agent.name
            );
            checks.bad(&subject, "not connected", &next);
            continue;
        }
        if cluster.context.is_user() && cluster.context.keys(agent.vault)?.is_none() {
            checks.good(
                &subject,
                "connected; its keys cannot be checked without the vault's keys",
            );
            continue;
        }
        let keys = &agent.keys;
        // Endorsements do not depend on the epoch, so the cluster is asked only for missing keys.
        let vault = match cluster.context.keys(agent.vault) {
            Ok(Some(vault)) => Ok(vault),
            _ => cluster.vault_keys(agent.vault).await,
        };
        match vault {
            Ok(vault) if vault.is_endorsed(&keys.signing, &keys.sealing, &keys.mac) => {
                checks.good(&subject, "connected; its keys are endorsed by its vault");
            }
            Ok(_) => checks.bad(
                &subject,
                "its keys are not endorsed by its vault and may belong to another host",
                "rejoin the host: holdfastctl token create NAME --replace",
            ),
            Err(fault) => checks.fault(&subject, &fault, "holdfastctl get vaults"),
        }
    }
    Ok(())
}

/// Checks each vault's key object. The recovery kit opens it only if an administrator signed it.
async fn vaults(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    let trusted = &cluster.context.admin_public_keys;
    for vault in get::vaults(cluster).await? {
        let subject = format!("vault {}", vault.name);
        let signed = cluster.context.newest_keys(&vault).and_then(|(_, name, _)| name);
        if let Some(signed) = signed.filter(|signed| signed.as_str() != vault.name) {
            checks.bad(
                &subject,
                format!(
                    "an administrator signed its keys for vault {signed}; a controller may be compromised"
                ),
                "inspect the controllers' hosts, and do not create tokens for this vault",
            );
            continue;
        }
        let context = &cluster.context;
        if let Err(fault) = context
            .check_signer(&vault)
            .and_then(|()| context.check_keys(&vault))
        {
            checks.fault(&subject, &fault, "holdfastctl audit");
            continue;
        }
        match sealed::verify_signature_only(&vault.key_object, trusted, vault.id) {
            Ok(_) => checks.good(&subject, "its key object is signed by an administrator"),
            Err(e) => checks.bad(&subject, e.to_string(), "holdfastctl audit"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_context_is_a_finding() {
        let dir = tempfile::tempdir().unwrap();
        let fault = run(dir.path().join("none"), None, Format::Json)
            .await
            .unwrap_err();
        assert_eq!(fault.kind, ErrorKind::Findings);
    }

    #[tokio::test]
    async fn an_unreachable_cluster_is_a_finding() {
        let dir = tempfile::tempdir().unwrap();
        let context = crate::context::tests::context(dir.path());
        context.save().unwrap();
        let fault = run(context.dir, None, Format::Table).await.unwrap_err();
        assert_eq!(fault.kind, ErrorKind::Findings);
    }

    #[test]
    fn lines_say_what_to_do_next() {
        let mut checks = Checks::default();
        checks.good("a", "fine");
        checks.bad("b", "broken", "repair it");
        let text: String = checks.0.iter().map(line).collect();
        assert_eq!(text, "ok     a: fine\nBAD    b: broken\n       next: repair it\n");
    }
}
