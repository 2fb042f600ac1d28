//! `doctor`: diagnoses problems, first on this machine and then in the cluster.

mod recovery;

use super::{
    access::{
        certificates::{self, Certificate},
        custody,
    },
    get, status,
};
use crate::{
    address::{Address, At},
    cluster::Cluster,
    context::Context,
    output::{self, Format},
    rows::SnapshotRow,
};
use holdfast_client::latest::Completeness;
use holdfast_core::{Clock as _, Fault, Result, SourceRef, SystemClock, fault::findings};
use holdfast_net::sealed;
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
    /// The suggested remedy, if the check failed.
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
    fn pass(&mut self, check: &str, detail: impl Into<String>) {
        self.0.push(Check {
            check: check.into(),
            ok: true,
            detail: detail.into(),
            next: None,
        });
    }

    fn fail(&mut self, check: &str, detail: impl Into<String>, next: &str) {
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
                (Some(problem), Some(next)) => self.fail(&certificate.title(), problem.clone(), next),
                _ => self.pass(&certificate.title(), certificate.detail.clone()),
            }
        }
    }

    /// Records a failed check. `next` is the remedy to show if the fault has no hint of its own.
    fn fault(&mut self, check: &str, fault: &Fault, next: &str) {
        self.fail(
            check,
            fault.message.clone(),
            fault.hint.as_deref().unwrap_or(next),
        );
    }
}

pub(crate) async fn run(config_dir: PathBuf, kit: Option<&Path>, format: Format) -> Result<()> {
    let mut checks = Checks::default();
    for restore in super::instant::unfinished(&config_dir).await {
        checks.fail(
            "instant restore",
            restore.text,
            &holdfast_core::escape(&restore.remedy),
        );
    }
    if let Some(context) = check_local(config_dir, &mut checks) {
        match Cluster::connect(context, crate::report::notices()).await {
            Ok(cluster) => {
                checks.pass("connection", cluster.context.addresses.join(", "));
                if let Err(fault) = check_cluster(&cluster, &mut checks).await {
                    checks.fault("cluster", &fault, "check the controller's log");
                }
                recovery::check_store(&cluster, &mut checks).await;
                if let Some(kit) = kit {
                    recovery::check_kit(&cluster, kit, &mut checks).await;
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
    output::report_as(&report, format, || checks.iter().map(format_check).collect())?;
    if problems == 0 {
        Ok(())
    } else {
        Err(findings(format!(
            "{} found",
            output::count_of(problems, "problem")
        )))
    }
}

fn format_check(check: &Check) -> String {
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
fn check_local(config_dir: PathBuf, checks: &mut Checks) -> Option<Context> {
    let context = match Context::load(config_dir) {
        Ok(context) => context,
        Err(fault) => {
            checks.fault("context", &fault, "holdfastctl init --help");
            return None;
        }
    };
    checks.pass(
        "context",
        format!("cluster {} in {}", context.cluster_name, context.dir.display()),
    );
    if custody::is_unconfirmed(&context) {
        checks.fail("recovery kit", custody::UNCONFIRMED, custody::CONFIRM);
    }
    match certificates::of_context(&context, SystemClock.wall()) {
        Ok(local) => checks.certificates(&local),
        Err(error) => checks.fail("certificate", error.to_string(), "holdfastctl admin renew --help"),
    }
    Some(context)
}

async fn check_cluster(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    let status = status::fetch(cluster).await?;
    // Node ID 0 means that there is no leader.
    match status.leader {
        0 => checks.fail(
            "leader",
            "the cluster has no leader",
            "start the controllers that are offline: holdfastctl get members",
        ),
        leader => checks.pass("leader", format!("node {leader}")),
    }
    let skew = status.now_millis.abs_diff(SystemClock.wall());
    if skew > SKEW_MAX_MILLIS {
        checks.fail(
            "clock",
            format!("differs from the cluster's clock by {} s", skew / 1000),
            "check NTP on this machine and on the controllers",
        );
    } else {
        checks.pass("clock", "matches the cluster's clock");
    }
    for store in &status.stores {
        let subject = format!("store {} {}", store.site, store.location);
        let free = output::bytes(store.free_bytes);
        match store.state.as_str() {
            "ok" if store.is_bucket => checks.pass(&subject, "available"),
            "ok" => checks.pass(&subject, format!("{free} free")),
            state if store.is_bucket => checks.fail(&subject, state, "holdfastctl status"),
            "reserve" => checks.fail(
                &subject,
                format!("only {free} free; new data is refused"),
                "add storage or free up space: holdfastctl gc --dry-run",
            ),
            state => checks.fail(
                &subject,
                state,
                "check the store's directory and the controller's log",
            ),
        }
    }
    checks.certificates(&status.certificates);
    for warning in &status.warnings {
        checks.fail("warning", warning.clone(), "holdfastctl status -o wide");
    }
    match status.jobs_failed_last_day {
        0 => checks.pass("jobs", "none failed in the last 24 hours"),
        failed => checks.fail(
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
        checks.fail("sources", text, "holdfastctl status -o wide");
    } else if status.sources_unprotected > 0 {
        let text = format!("{} without a snapshot", status.sources_unprotected);
        checks.fail(
            "sources",
            text,
            "holdfastctl get sources, then: holdfastctl backup run SOURCE",
        );
    } else {
        checks.pass("sources", "every source has a snapshot");
    }
    check_latest_snapshots(cluster, checks).await?;
    check_agents(cluster, checks).await?;
    check_vaults(cluster, checks).await
}

/// Reports sources for which a restore would not use the newest snapshot. Only the cluster's most recent snapshots are
/// examined.
async fn check_latest_snapshots(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    let mut by_source: BTreeMap<SourceRef, Vec<SnapshotRow>> = BTreeMap::new();
    // A limit of 0 selects the controller's default page size.
    for row in cluster.newest_snapshots(None, 0).await? {
        by_source.entry(row.source.clone()).or_default().push(row);
    }
    for (source, rows) in by_source {
        let latest = Address::new(source, At::Latest);
        // A source without a usable snapshot is reported by another check.
        let Ok(choice) = cluster
            .choose_latest(&latest, Completeness::Optional, &rows)
            .await
        else {
            continue;
        };
        let newest = &rows[0];
        if choice.snapshot.id != newest.id
            && let Some(note) = choice.note
        {
            let next = format!(
                "correct the cause, then: holdfastctl backup run {} --wait",
                latest.source
            );
            checks.fail(
                &format!("source {}", latest.source),
                format!("restores use {note}"),
                &next,
            );
        }
    }
    Ok(())
}

async fn check_agents(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    for agent in get::agents(cluster).await? {
        let subject = format!("agent {}", agent.name);
        if !agent.connected {
            let next = format!(
                "on its host: systemctl status holdfast-agent; if the host is permanently retired: holdfastctl \
                 delete agent {}",
                agent.name
            );
            checks.fail(&subject, "not connected", &next);
            continue;
        }
        if cluster.context.lacks_keys(agent.vault)? {
            checks.pass(
                &subject,
                "connected; its keys cannot be checked without the vault's keys",
            );
            continue;
        }
        let keys = &agent.keys;
        // Any epoch of the vault's keys can verify an endorsement, so the cluster is asked only if this machine has no
        // keys.
        let vault_keys = match cluster.context.keys(agent.vault) {
            Ok(Some(vault_keys)) => Ok(vault_keys),
            _ => cluster.vault_keys(agent.vault).await,
        };
        match vault_keys {
            Ok(vault_keys) if vault_keys.is_endorsed(&keys.signing, &keys.sealing, &keys.mac) => {
                checks.pass(&subject, "connected; its keys are endorsed by its vault");
            }
            Ok(_) => checks.fail(
                &subject,
                "its keys are not endorsed by its vault and may belong to another host",
                "rejoin the host: holdfastctl token create NAME --replace",
            ),
            Err(fault) => checks.fault(&subject, &fault, "holdfastctl get vaults"),
        }
    }
    Ok(())
}

/// Checks that each vault's key object is signed by an administrator. The recovery kit would not open it otherwise.
async fn check_vaults(cluster: &Cluster, checks: &mut Checks) -> Result<()> {
    let trusted = &cluster.context.admin_public_keys;
    for vault in get::vaults(cluster).await? {
        let subject = format!("vault {}", vault.name);
        let signed = cluster.context.newest_keys(&vault).and_then(|(_, name, _)| name);
        if let Some(signed) = signed.filter(|signed| signed.as_str() != vault.name) {
            checks.fail(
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
            Ok(_) => checks.pass(&subject, "its key object is signed by an administrator"),
            Err(e) => checks.fail(&subject, e.to_string(), "holdfastctl audit"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ErrorKind;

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
    fn failed_checks_show_the_next_step() {
        let mut checks = Checks::default();
        checks.pass("a", "fine");
        checks.fail("b", "broken", "repair it");
        let text: String = checks.0.iter().map(format_check).collect();
        assert_eq!(text, "ok     a: fine\nBAD    b: broken\n       next: repair it\n");
    }
}
