//! `undo`: reverts what an event changed in the live data, and keeps the changes that were made since.

mod agent;
mod files;
mod recreated;
pub(crate) mod report;

use super::logs::parse_time_or_age;
use crate::{
    address::{Address, At},
    cli::UndoArgs,
    cluster::Cluster,
    output::Format,
    prompt,
};
use holdfast_client::{
    data::{Delivery, audited},
    undo::ClusterHistory,
};
use holdfast_core::{
    ErrorKind, Fault, Result, SourceRef,
    fault::{conflict, invalid, io, unsupported},
};
use holdfast_job::{
    event::EventId,
    undo::{Bound, Order, Report},
};
use holdfast_net::trace::in_phase;
use holdfast_restore::{
    RestoreOptions,
    client::{absolute, temporary_dir},
    events::Undos,
    undo::{
        conflicts_name,
        driver::{self, Destination, Request},
    },
};
use std::{
    fs::File,
    io::BufReader,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// Interval between checks for a signal while the question is open.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of default names that are tried for the conflicts file.
const DEFAULT_NAMES_MAX: u32 = 1000;

/// An undo whose changes are known. It holds no locks, and no scratch server runs.
pub(crate) struct Prepared {
    kind: Kind,
    source: SourceRef,
    /// The object of the audit record. `None` if an agent's job does the work, which has its own record.
    description: Option<String>,
    /// A path that did not exist during the preparation.
    conflicts: Option<PathBuf>,
    /// Whether conflicts are also written by a run that does not commit, because no other run would follow it.
    is_preview_final: bool,
}

enum Kind {
    Agent(Box<agent::Prepared>),
    Local(Box<dyn driver::Prepared>),
    Files(Vec<files::Prepared>),
}

pub(crate) async fn run(cluster: &Cluster, args: &UndoArgs) -> Result<()> {
    let preparing = prepare_with(cluster, args, |cluster, args| {
        crate::signals::cancel_on_signals(&args.cancel, cluster.interruption.clone())
    });
    let prepared = in_phase("prepare", &args.source, preparing).await?;
    let format = args.output.output;
    let mut commits = args.yes && !args.dry_run;
    let mut result = prepared.run(cluster, commits).await?;
    let outcome = &result.outcome;
    let has_work = outcome.changed() > 0 || outcome.conflicts() > 0 || !outcome.objects.is_empty();
    let needs_consent = has_work && !commits && !args.dry_run && !report::is_stopped(args, outcome);
    let mut shown = None;
    if needs_consent && prompt::is_interactive() && matches!(format, Format::Table | Format::Wide) {
        report::preview(&result, None, format)?;
        if !confirm(args).await {
            return Err(cancelled());
        }
        commits = true;
        shown = Some(std::mem::replace(&mut result, prepared.run(cluster, true).await?));
    }
    report::result(args, &result, shown.as_ref())?;
    if report::is_stopped(args, &result.outcome) {
        let conflicts = holdfast_core::count_of(result.outcome.conflicts(), "conflict");
        let mut hint =
            "repeat the command with --skip-conflicts to undo the rest and list the conflicts in a file"
                .to_owned();
        if result.selected.is_some() && !args.prefer_old.iter().any(|table| table == "*") {
            hint +=
                ", after adding --prefer-old=TABLE for each table whose later values should be overwritten";
        }
        return Err(conflict(format!(
            "nothing was changed, because of {conflicts} with later changes"
        ))
        .with_hint(hint));
    }
    if needs_consent && !commits {
        return Err(invalid("nothing was changed, because this needs confirmation")
            .with_hint("repeat the command with --yes"));
    }
    Ok(())
}

/// Finds the changes of the event, without changing the target.
pub(crate) async fn prepare(cluster: &Cluster, args: &UndoArgs) -> Result<Prepared> {
    let preparing = prepare_with(cluster, args, |_, _| Ok(()));
    in_phase("prepare", &args.source, preparing).await
}

/// `on_start` is called before the first file or process is created.
async fn prepare_with(
    cluster: &Cluster,
    args: &UndoArgs,
    on_start: fn(&Cluster, &UndoArgs) -> Result<()>,
) -> Result<Prepared> {
    let (order, conflicts) = (order_of(args)?, conflicts_path(args)?);
    let description = args
        .into
        .as_ref()
        .map(|_| format!("undo of {} in {}", order.selection(), args.source));
    on_start(cluster, args)?;
    let kind = match (args.events.first(), &args.into) {
        (Some(EventId::Transaction(_)), None) => {
            return Err(
                unsupported("the agent of a dump source has no role that may change its rows").with_hint(
                    format!(
                        "as the owner of the tables: {}",
                        order.command(&args.source, " --into URL")
                    ),
                ),
            );
        }
        (Some(EventId::Files(_)), _) => files::prepare_all(cluster, args).await.map(Kind::Files),
        (_, None) => agent::prepare(args, order).map(Box::new).map(Kind::Agent),
        (_, Some(url)) => prepare_local(cluster, args, order, url).await.map(Kind::Local),
    };
    Ok(Prepared {
        // A signal can also make a child process fail.
        kind: kind.map_err(|fault| {
            if args.cancel.load(Relaxed) {
                cancelled()
            } else {
                fault
            }
        })?,
        description,
        source: args.source.clone(),
        conflicts,
        is_preview_final: args.conflicts.is_some() && (args.dry_run || args.stops_at_conflicts()),
    })
}

/// Prepares an undo from this machine, in the server that `--into` names.
async fn prepare_local(
    cluster: &Cluster,
    args: &UndoArgs,
    order: Order,
    url: &str,
) -> Result<Box<dyn driver::Prepared>> {
    let undoer = holdfast_drivers::undoers()
        .find(|undoer| undoer.accepts(&order))
        .ok_or_else(|| unsupported("this event cannot be undone in a server"))?;
    let into = Destination {
        url: url.into(),
        password_file: absolute(&args.password_file)?,
        tls_ca_file: absolute(&args.tls_ca_file)?,
    };
    let source = &args.source;
    let request = Request {
        order,
        history: &ClusterHistory { cluster, source },
        temporary_dir: temporary_dir(),
        options: RestoreOptions {
            cancel: Arc::clone(&args.cancel),
            ..RestoreOptions::default()
        },
    };
    undoer.prepare(request, into).await
}

impl Prepared {
    /// Compares the changes with the live data and, with `commit`, reverts them.
    pub(crate) async fn run(&self, cluster: &Cluster, commit: bool) -> Result<Report> {
        let phase = if commit { "commit" } else { "preview" };
        let undoing = Box::pin(in_phase(phase, &self.source, self.execute(cluster, commit)));
        match &self.description {
            Some(description) if commit => {
                audited(cluster, Delivery::Original, description, None, undoing).await
            }
            _ => undoing.await,
        }
    }

    async fn execute(&self, cluster: &Cluster, commit: bool) -> Result<Report> {
        let conflicts = self
            .conflicts
            .as_deref()
            .filter(|_| commit || self.is_preview_final);
        let mut report = match &self.kind {
            Kind::Agent(prepared) => prepared.run(cluster, commit).await?,
            Kind::Local(prepared) => {
                let source = &self.source;
                prepared
                    .run(&ClusterHistory { cluster, source }, commit, conflicts)
                    .await?
            }
            Kind::Files(all) => files::run_all(all, cluster, commit, conflicts).await?.into(),
        };
        if let Some(path) = self.conflicts.as_ref().filter(|path| path.exists()) {
            report.conflicts_file = Some(path.display().to_string());
        }
        // This warns about known damage in the base. The result must be reported even if it fails.
        if let Some(id) = report.base
            && let Err(fault) = cluster
                .resolve(&Address::new(self.source.clone(), At::Snapshot(id)))
                .await
        {
            report.outcome.notes.push(format!(
                "the state of snapshot {id} is unknown: {}",
                fault.message
            ));
        }
        Ok(report)
    }
}

fn order_of(args: &UndoArgs) -> Result<Order> {
    let bound = |text: &Option<String>| {
        let parse = |text: &str| match text.parse() {
            Err(reason) if text.starts_with("pg-") => Err(invalid(format!("{text:?} is {reason}"))),
            Err(_) => parse_time_or_age(text).map(Bound::Time),
            Ok(id) => Ok(Bound::Event(id)),
        };
        text.as_deref().map(parse).transpose()
    };
    let mut order = Order::default();
    (order.events, order.single) = (args.events.clone(), args.single);
    (order.from, order.through) = (bound(&args.from)?, bound(&args.through)?);
    (order.include, order.exclude) = (args.include.clone(), args.exclude.clone());
    (order.tables, order.skip_tables) = (args.tables.clone(), args.skip_tables.clone());
    order.operations = serde_json::from_value(args.operations.clone().into()).map_err(invalid)?;
    (order.prefer_old, order.remove_from) = (args.prefer_old.clone(), args.remove_from.clone());
    (order.skip_conflicts, order.again) = (args.skip_conflicts, args.again);
    (order.recurring, order.republish) = (args.recurring, args.republish);
    (order.lock_tables, order.lock_timeout_ms) =
        (args.lock_tables, args.lock_timeout.as_millis().try_into().ok());
    order.columns = args.columns.clone();
    order.converted = args.converted.clone();
    order.successors = args.successors.clone();
    order.retry = args.retry.as_ref().map(|path| path.display().to_string());
    order.check().map_err(invalid)?;
    Ok(order)
}

/// The names that the conflicts files of an event get in the working directory, in the order of their use.
fn default_names(event: String) -> impl Iterator<Item = String> {
    (1..=DEFAULT_NAMES_MAX).map(move |number| match number {
        1 => conflicts_name(&event),
        _ => conflicts_name(format!("{event}-{number}")),
    })
}

/// The values for `--retry`, one for each of the remaining conflicts files with these hashes. Each is such a file in the
/// working directory, or else its name on an agent.
pub(crate) fn files_to_retry(event: EventId, hashes: &[String]) -> Vec<String> {
    let mut missing = hashes.to_vec();
    let mut files = Vec::new();
    for name in default_names(event.to_string()) {
        if missing.is_empty() {
            break;
        }
        if let Ok(hash) = File::open(&name).map(BufReader::new).and_then(Undos::hash_of)
            && missing.contains(&hash)
        {
            missing.retain(|other| *other != hash);
            files.push(name);
        }
    }
    // An undo that saved no file has an empty hash.
    files.extend(missing.iter().filter(|hash| !hash.is_empty()).map(conflicts_name));
    if files.is_empty() && !hashes.is_empty() {
        files.push(conflicts_name(event));
    }
    files
}

/// Chooses an unused path for the conflicts. An earlier file may be the only record of the values that it lists.
fn conflicts_path(args: &UndoArgs) -> Result<Option<PathBuf>> {
    let event = args
        .events
        .first()
        .map_or_else(|| "selection".into(), EventId::to_string);
    let is_free = |path: &PathBuf| path.symlink_metadata().is_err();
    let path = match &args.conflicts {
        Some(path) => Some(path.clone()).filter(is_free),
        None if !args.skip_conflicts && args.prefer_old.is_empty() => return Ok(None),
        None => default_names(event).map(PathBuf::from).find(is_free),
    };
    let path = path.ok_or_else(|| {
        invalid("the file for the conflicts already exists").with_hint("specify a new file with --conflicts")
    })?;
    std::path::absolute(path)
        .map(Some)
        .map_err(io("resolve the file for the conflicts"))
}

async fn confirm(args: &UndoArgs) -> bool {
    let mut answered = std::pin::pin!(prompt::confirm("Undo these changes?"));
    while !args.cancel.load(Relaxed) {
        if let Ok(answer) = tokio::time::timeout(CANCEL_POLL_INTERVAL, &mut answered).await {
            return answer;
        }
    }
    false
}

fn cancelled() -> Fault {
    Fault::new(ErrorKind::Interrupted, "cancelled; nothing was changed")
}
