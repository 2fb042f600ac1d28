//! `replace-controller`: replaces a lost controller, given the recovery kit and any one store.
//!
//! The new controller belongs to the same cluster, so the kit and the agents' certificates remain valid. It starts a
//! new cluster generation, by which agents and stores refuse the old controller if it returns. It serves no agent until
//! all reachable stores are merged. Each step is skipped if its result exists, so an interrupted run can be repeated.

mod install;
mod records;
mod report;
mod runner;
mod survey;

use super::{get, init::Layout, recover, stores::takeover};
use crate::{
    cli::ReplaceArgs,
    cluster::{Cluster, Control, request_id},
    output::{self, count_of},
};
use holdfast_core::{
    Name, Result,
    fault::{conflict, invalid},
    message,
};
use holdfast_net::kit::RecoveryKit;
use holdfast_proto::v1;
use holdfast_store::Store;
use install::Installation;
use report::Report;
use runner::Runner;
use std::{path::Path, sync::Arc};
use survey::{Place, Presence, Survey};

pub(crate) async fn run(config_dir: &Path, args: &ReplaceArgs) -> Result<()> {
    let kit = RecoveryKit::load(&args.kit)?;
    let survey = Survey::run(args, &kit).await?;
    let mut report = Report::new(args, &survey);
    if args.dry_run {
        preview(config_dir, args, &kit, &survey, &mut report).await?;
    } else {
        replace(config_dir, args, &kit, &survey, &mut report).await?;
    }
    report.conclude();
    output::report_as(&report, args.output.output, || report.text())?;
    report.require_complete()
}

/// Reads everything that the merge would submit, and checks that each snapshot is complete in at least one store.
/// Whatever would stop the replacement on any host is reported as a problem.
async fn preview(
    config_dir: &Path,
    args: &ReplaceArgs,
    kit: &RecoveryKit,
    survey: &Survey,
    report: &mut Report,
) -> Result<()> {
    report.dry_run = true;
    let address = install::address(args, survey);
    report.address = address.as_ref().ok().cloned();
    let refusals = [
        require_newest_stores(survey).err(),
        address.err(),
        install::next_generation(config_dir, kit, survey).err(),
    ];
    for fault in refusals.into_iter().flatten() {
        let hint = fault.hint.map_or(String::new(), |hint| format!(" ({hint})"));
        report.problems.push(format!("{}{hint}", fault.message));
    }
    let layout = Layout::of(&args.controller_dir)?;
    report.primary_store = match install::usable_primary(&layout, survey)? {
        Some(primary) => primary.place.location.clone(),
        None => layout.store()?.display().to_string(),
    };
    let mut is_complete = std::collections::BTreeMap::new();
    for found in &survey.found {
        let repository = recover::open_repository(Arc::clone(&found.store), kit).await?;
        let gaps = repository.gaps().await?;
        for snapshot in repository.snapshots() {
            *is_complete.entry(snapshot.id).or_insert(false) |= !gaps.incomplete.contains(&snapshot.id);
        }
        report.add_snapshots(&repository);
    }
    let incomplete = is_complete.values().filter(|is_complete| !**is_complete).count();
    if incomplete > 0 {
        let snapshots = count_of(incomplete, "snapshot");
        report
            .problems
            .push(format!("no single store has all content of {snapshots}"));
    }
    Ok(())
}

async fn replace(
    config_dir: &Path,
    args: &ReplaceArgs,
    kit: &RecoveryKit,
    survey: &Survey,
    report: &mut Report,
) -> Result<()> {
    let earlier = Installation::load(&args.controller_dir, kit)?;
    if earlier.as_ref().is_none_or(|earlier| !earlier.is_finished) {
        require_newest_stores(survey)
            .inspect_err(|_| message!("{}", holdfast_core::escape_lines(report.store_lines().trim_end())))?;
    }
    let mut installation = match earlier {
        Some(earlier) => earlier.resume(args, config_dir, kit, survey)?,
        None => Installation::create(args, config_dir, kit, survey).await?,
    };
    if let Some(place) = installation.late_primary(survey) {
        report.add_unmerged_store(place, &args.kit);
    }
    let (runner, cluster) = Runner::start(&installation, survey, config_dir).await?;
    if get::vaults(&cluster).await?.is_empty() && !installation.plan.merged.is_empty() {
        // The catalog of the earlier replacement is lost too.
        return Err(install::occupied(&installation.layout));
    }
    let mut merge = Merge {
        cluster: &cluster,
        kit,
        installation: &mut installation,
        report,
    };
    merge.all(survey).await?;
    report.address = Some(cluster.address());
    report.primary_store.clone_from(&installation.plan.primary);
    drop(cluster);
    report.start_command = runner.stop(&installation).await?;
    installation.finish()
}

/// Refuses to admit agents and to resume retention without a store that may know later revocations and holds.
fn require_newest_stores(survey: &Survey) -> Result<()> {
    let missing = survey.possibly_newer();
    let missing = missing.filter(|(_, presence)| !matches!(presence, Presence::Excluded));
    let names: Vec<&str> = missing.map(|(store, _)| store.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    let text = format!(
        "these stores cannot be reached, but may have later backups, holds and revocations: {}",
        names.join(", ")
    );
    Err(conflict(text).with_hint(format!(
        "mount them, or add --store-credentials NAME=FILE; if they are lost, add --without {}",
        names.join(",")
    )))
}

/// Merges the stores into the running controller.
struct Merge<'a> {
    cluster: &'a Cluster,
    kit: &'a RecoveryKit,
    installation: &'a mut Installation,
    report: &'a mut Report,
}

impl Merge<'_> {
    async fn all(&mut self, survey: &Survey) -> Result<()> {
        let plan = &self.installation.plan;
        let primary = Place::new(&plan.primary, plan.primary_credentials.as_deref())?;
        self.store(survey::PRIMARY, &primary.open().await?, None).await?;

        // Connect all stores before merging any, so that each can repair the others.
        let mut secondaries = Vec::new();
        for (store, presence) in &survey.listed {
            let (Some(document), Presence::Found { index, .. }) = (&store.document, presence) else {
                continue;
            };
            if !self.installation.plan.merged.contains(&store.id) {
                let (document, secret) = install::settings_of(document, presence, survey)?;
                let request = v1::PutStoreRequest {
                    request_id: request_id(),
                    document: serde_json::to_string(&document).map_err(invalid)?,
                    credentials: secret.map(|text| text.to_string()).unwrap_or_default(),
                };
                let outcome = self.cluster.call(Control::put_store, &request).await;
                outcome.map_err(|fault| store_fault(&store.name, fault))?;
            }
            secondaries.push((&document.name, &survey.found[*index].store));
        }
        for (name, store) in secondaries {
            let outcome = self.store(name.as_str(), store, Some(name)).await;
            outcome.map_err(|fault| store_fault(name.as_str(), fault))?;
        }
        self.channels(survey).await?;
        self.list_suspended_users().await
    }

    /// Merges a store, and claims it if it is a secondary one.
    async fn store(&mut self, label: &str, store: &Arc<dyn Store>, secondary: Option<&Name>) -> Result<()> {
        let repository = recover::open_repository(Arc::clone(store), self.kit).await?;
        self.report.add_snapshots(&repository);
        if self.installation.plan.merged.contains(&store.id()) {
            return Ok(());
        }
        message!("Merging store {label}.");
        let submitted = takeover::submit(self.cluster, self.kit, &repository, Arc::clone(store)).await?;
        let earlier_problems = self.report.problems.len();
        self.report.incomplete = submitted.response.incomplete;
        let left = submitted.response.left + submitted.skipped;
        if left > 0 {
            let problem = format!("snapshots or WAL pages of store {label} that were not imported: {left}");
            self.report.problems.push(problem);
        }
        let skipped = submitted
            .response
            .access
            .into_iter()
            .flat_map(|access| access.skipped);
        self.report.problems.extend(skipped);
        if let Some(name) = secondary {
            let request = v1::ClaimStoreRequest {
                name: name.to_string(),
            };
            self.cluster.call(Control::claim_store, &request).await?;
        }
        // A repetition merges the store again, and so reports what is still wrong.
        if self.report.incomplete > 0 || self.report.problems.len() > earlier_problems {
            return Ok(());
        }
        self.installation.plan.merged.push(store.id());
        self.installation.save_plan()
    }

    /// Stores the recovered channels that the controller lacks. It tests each one first.
    async fn channels(&mut self, survey: &Survey) -> Result<()> {
        let known = self
            .cluster
            .call(Control::list_channels, &v1::ListChannelsRequest {})
            .await?;
        for (name, text) in survey.channels() {
            let is_usable =
                |channel: &v1::ChannelInfo| channel.name == name.as_str() && channel.error.is_empty();
            let Some(text) = text.filter(|_| !known.channels.iter().any(is_usable)) else {
                continue;
            };
            // The parser's message could quote a secret.
            let Ok([settings, secret]) = serde_json::from_str::<[String; 2]>(text) else {
                self.report.add_channel(&name);
                continue;
            };
            let request = v1::PutChannelRequest {
                request_id: request_id(),
                name: name.to_string(),
                settings,
                secret,
                ..Default::default()
            };
            if let Err(fault) = self.cluster.call(Control::put_channel, &request).await {
                self.report.problems.push(fault.message);
            }
        }
        Ok(())
    }

    async fn list_suspended_users(&mut self) -> Result<()> {
        let users = self
            .cluster
            .call(Control::list_users, &v1::ListUsersRequest {})
            .await?
            .users;
        for user in users.iter().filter(|user| user.state == "suspended") {
            let name = &user.name;
            let secret = format!("user {name}: holdfastctl user reissue {name} --out {name}");
            self.report.secrets_to_enter.push(secret);
        }
        Ok(())
    }
}

fn store_fault(name: &str, fault: holdfast_core::Fault) -> holdfast_core::Fault {
    let hint = fault
        .hint
        .as_deref()
        .unwrap_or("fix the cause and repeat this command");
    let hint = format!("{hint}; to finish without this store, add --without {name}");
    holdfast_core::Fault {
        message: format!("store {name}: {}", fault.message),
        hint: Some(hint),
        ..fault
    }
}
