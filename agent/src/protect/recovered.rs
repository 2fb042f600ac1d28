//! Implements `protect recovered`, which runs the set-up of each kind for the data that a recovery plan has restored
//! on this host.
//!
//! The controllers list that data. The host accepts only what its own history of restores confirms.

use super::args::subcommand;
use crate::restore::{
    consent::Consent,
    history::{self, Restored},
};
use holdfast_core::{ErrorKind, Fault, Name, Result, SourceRef, count_of, escape, fault, shell};
use holdfast_engine::setup::protect::{
    Options, Service,
    host::Host,
    invalid,
    plan::{is_confirmed, print},
    recovered::{Recovered, Restore},
    refusal, selector,
};
use holdfast_proto::v1::{RecoveredKey, RecoveredSource};
use std::collections::BTreeSet;

/// The set-up of one source.
struct SetUp<'i> {
    item: &'i RecoveredSource,
    /// Its data, as this host has verified it.
    service: Box<dyn Service>,
    options: Options,
}

pub(super) async fn run(options: Options, plan: Option<&Name>) -> Result<()> {
    if options.undo || options.name.is_some() {
        let text = "--undo and --name do not apply to `protect recovered`";
        return Err(invalid(text, "use them with the subcommand of one source"));
    }
    // This instance takes no lock, because each set-up opens its own, with the configuration that the last one left.
    let host = open_host(&options, true).await?;
    let mut items = list(&host, plan).await?;
    if items.is_empty() {
        let text = "no recovery plan has restored data on this host, or its run was undone, dismissed or followed by another";
        return Err(refusal(ErrorKind::NotFound, text, "see: holdfastctl plan runs"));
    }
    items.sort_by_key(|item| subcommand(&item.kind).is_some_and(|subcommand| subcommand.checks_coverage));
    let restores = history::read(&host.config.state_dir)?;
    let (mut set_ups, mut failures) = (Vec::<SetUp<'_>>::new(), Vec::new());
    for item in &items {
        match show(&host, item, &restores, &set_ups).await {
            Ok(set_up) => set_ups.push(set_up),
            Err(error) => {
                print(&format!("Cannot set up {}: {error}", subject(item)));
                failures.push((item, error));
            }
        }
        print("");
    }
    print("Then group the sources like their originals, and back each group up once.");
    if !is_confirmed(&options)? {
        return outcome(
            failures
                .iter()
                .map(|(item, error)| failure(item, error))
                .collect(),
        );
    }
    for set_up in &set_ups {
        print(&format!("\nProtecting {}", subject(set_up.item)));
        let running = async {
            let host = set_up.open(false).await?;
            set_up.service.plan(&host).await?.run(&host.options).await
        };
        failures.extend(running.await.err().map(|error| (set_up.item, error)));
    }

    let mut problems = Vec::new();
    print("\nWaiting for the remaining backups");
    for plan in BTreeSet::from_iter(items.iter().map(|item| key(item).plan)) {
        let response = host.registrar.back_up_recovered(&plan).await?;
        for note in response.notes {
            print(&format!("Note: {}", escape(&note)));
        }
        problems.extend(response.problems.iter().map(|problem| escape(problem)));
    }
    for item in list(&host, plan).await? {
        let is_own = |name: &Name| host.registrar.source(name).to_string() == item.source;
        let is_set_up = set_ups.iter().any(|set_up| set_up.item.key == item.key)
            || host.records.iter().any(|record| is_own(&record.name));
        match failures.iter().find(|(failed, _)| failed.key == item.key) {
            // A source was defined for it in another way.
            Some((_, error)) if item.is_backed_up && (!is_set_up || error.kind == ErrorKind::Unsupported) => {
                print(&format!(
                    "Note: {} backs up {}",
                    escape(&item.source),
                    subject(&item)
                ));
            }
            Some((_, error)) => problems.push(failure(&item, error)),
            None if !item.is_backed_up => problems.push(format!(
                "{} has no complete backup yet; see: holdfastctl status",
                subject(&item)
            )),
            None => {}
        }
    }
    outcome(problems)?;
    print("The recovered data on this host is protected.");
    Ok(())
}

/// Lists the recovered data. During the recovery of a host, that of other hosts' plans is ignored.
async fn list(host: &Host, plan: Option<&Name>) -> Result<Vec<RecoveredSource>> {
    let mut items = host.registrar.list_recovered(plan).await?;
    if let Some(consent) = Consent::read(&host.config.state_dir)? {
        items.retain(|item| key(item).original.starts_with(&format!("{}/", consent.host)));
    }
    Ok(items)
}

/// The name of an item's source if this host, which is recovered under its old name, continues that source.
fn continued_name(host: &Host, item: &RecoveredSource) -> Option<Name> {
    Consent::read(&host.config.state_dir).ok()??;
    let original: SourceRef = key(item).original.parse().ok()?;
    (host.registrar.source(&original.source) == original).then_some(original.source)
}

/// Prints the plan for one item. `earlier` are the set-ups that will run before it.
async fn show<'i>(
    host: &Host,
    item: &'i RecoveredSource,
    restores: &[Restored],
    earlier: &[SetUp<'_>],
) -> Result<SetUp<'i>> {
    let service = verify(host, item, restores).await?;
    let policy = || item.policy.parse().ok();
    let options = Options {
        name: Some(name(host, item, &*service, earlier)?),
        policy: host.options.policy.clone().or_else(policy),
        ..host.options.clone()
    };
    let set_up = SetUp {
        item,
        service,
        options,
    };
    let host = set_up.open(true).await?;
    let mut plan = set_up.service.plan(&host).await?;
    plan.note(format!(
        "The source takes its other settings from {}.",
        escape(&key(item).original)
    ));
    plan.show();
    drop(plan);
    Ok(set_up)
}

async fn open_host(options: &Options, dry_run: bool) -> Result<Host> {
    let mut options = options.clone();
    options.dry_run = dry_run;
    Host::open(options, holdfast_drivers::setups(), crate::kinds::tables()).await
}

impl SetUp<'_> {
    async fn open(&self, dry_run: bool) -> Result<Host> {
        let mut host = open_host(&self.options, dry_run).await?;
        if continued_name(&host, self.item).is_none() {
            host.registrar.recovered.clone_from(&self.item.key);
        }
        Ok(host)
    }
}

/// Finds the data of an item on this host.
async fn verify(host: &Host, item: &RecoveredSource, restores: &[Restored]) -> Result<Box<dyn Service>> {
    let key = key(item);
    let mut restores = restores.iter();
    let restored =
        restores.rfind(|restored| restored.source == key.original && restored.target == item.target);
    let restore = restored.map(|restored| Restore {
        items: restored.items.clone(),
        selection: serde_json::to_value(&restored.selection).unwrap_or_default(),
    });
    let data = Recovered {
        host,
        item,
        key,
        restore,
    };
    let driver = holdfast_drivers::setup(&item.kind).ok_or_else(|| data.unsupported())?;
    driver.recovered(&data).await
}

/// The first free name that the controllers offer. Data that is already set up keeps its name instead.
fn name(host: &Host, item: &RecoveredSource, service: &dyn Service, earlier: &[SetUp<'_>]) -> Result<Name> {
    if let Some(name) = continued_name(host, item).or_else(|| service.name()) {
        return Ok(name);
    }
    let is_taken = |name: &Name| {
        earlier
            .iter()
            .any(|set_up| set_up.options.name.as_ref() == Some(name))
    };
    let mut names = item.names.iter().filter_map(|name| name.parse().ok());
    names
        .find(|name| selector::is_free(host, name) && !is_taken(name))
        .ok_or_else(|| fault::invalid("no name is free for its source"))
}

fn key(item: &RecoveredSource) -> RecoveredKey {
    item.key.clone().unwrap_or_default()
}

fn subject(item: &RecoveredSource) -> String {
    let RecoveredKey { plan, step, original } = key(item);
    let data = if original.is_empty() {
        "the data".into()
    } else {
        format!("the copy of {original}")
    };
    escape(&format!("{data} (plan {plan}, step {step})"))
}

/// Explains why an item is not protected.
fn failure(item: &RecoveredSource, error: &Fault) -> String {
    let plan = shell::word(&escape(&key(item).plan));
    let next = error
        .hint
        .clone()
        .unwrap_or_else(|| "correct this and repeat the command".into());
    // The hints of a single set-up name options that only its own subcommand has.
    let alternative = match (error.kind, next.contains("--") || next.contains("section")) {
        (ErrorKind::Unsupported, _) | (_, false) => String::new(),
        (_, true) => format!(
            "\n    For other options, use `holdfast-agent protect {}`. Once agent.toml has the data, this also works: holdfastctl plan protect {plan}",
            escape(&item.kind)
        ),
    };
    format!("{}: {error}\n    next: {next}{alternative}", subject(item))
}

fn outcome(problems: Vec<String>) -> Result<()> {
    if problems.is_empty() {
        return Ok(());
    }
    for problem in &problems {
        print(&format!("NOT PROTECTED: {problem}"));
    }
    let text = format!(
        "the recovered data is not fully protected: {}",
        count_of(problems.len(), "problem")
    );
    Err(refusal(
        ErrorKind::Partial,
        text,
        "follow the advice above, and repeat this command",
    ))
}
