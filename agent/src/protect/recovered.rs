//! Implements `protect recovered`, which runs the set-up of each kind for the data that a recovery plan has restored
//! on this host.
//!
//! The controllers list that data. The host accepts only what its own history of restores confirms.

use holdfast_driver_postgres::protect::{PostgresArgs, self as postgres};
use holdfast_driver_redis::protect::{RedisArgs, self as redis};
use crate::restore::history::{self, Restored};
use holdfast_core::{ErrorKind, HasKind as _, Name, count_of, escape, shell};
use holdfast_proto::v1::{RecoveredKey, RecoveredSource};
use std::{
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};
use holdfast_engine::{setup::protect::{Options, host::{Host, real_path}, paths, plan::{Plan, is_confirmed, print}, record::Record, refusal, registrar::SourceData, selector, source}, config::volumes::{Quiesce, VolumesConfig}, detect, error::{AgentError, Result}};
use holdfast_driver_volumes::{protect::{VolumesArgs, self as volumes}, source::{client::Engine, selector::is_selected}};

const VOLUMES: &str = holdfast_volumes_spec::KIND;

/// The data of one source, as this host has verified it.
enum Data {
    Paths(&'static str, Vec<PathBuf>),
    Postgres(PostgresArgs),
    Redis(RedisArgs),
    Volumes(VolumesArgs),
    /// Volumes that the section of the restore already selects.
    Section,
}

/// The set-up of one source.
struct SetUp<'i> {
    item: &'i RecoveredSource,
    data: Data,
    options: Options,
}

pub(super) async fn run(options: Options, plan: Option<&Name>) -> Result<()> {
    if options.undo || options.name.is_some() {
        let text = "--undo and --name do not apply to `protect recovered`";
        return Err(refusal(
            ErrorKind::Invalid,
            text,
            "use them with the subcommand of one source",
        ));
    }
    // This instance takes no lock, because each set-up opens its own, with the configuration that the last one left.
    let dry_run = true;
    let host = Host::open(Options {
        dry_run,
        ..options.clone()
    })
    .await?;
    let mut items = host.registrar.list_recovered(plan).await?;
    if items.is_empty() {
        let text = "no recovery plan has restored data on this host, or its run was undone, dismissed or followed by another";
        return Err(refusal(ErrorKind::NotFound, text, "see: holdfastctl plan runs"));
    }
    // A backup of volumes reports the mounts that no other source covers.
    items.sort_by_key(|item| item.kind == VOLUMES);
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
            Box::pin(set_up.plan(&host)).await?.run(&host.options).await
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
    for item in host.registrar.list_recovered(plan).await? {
        let is_own = |name: &Name| host.registrar.source(name).to_string() == item.source;
        let is_set_up = set_ups.iter().any(|set_up| set_up.item.key == item.key)
            || host.records.iter().any(|record| is_own(&record.name));
        match failures.iter().find(|(failed, _)| failed.key == item.key) {
            // A source was defined for it in another way.
            Some((_, error))
                if item.is_backed_up && (!is_set_up || error.kind() == ErrorKind::Unsupported) =>
            {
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

/// Prints the plan for one item. `earlier` are the set-ups that will run before it.
async fn show<'i>(
    host: &Host,
    item: &'i RecoveredSource,
    restores: &[Restored],
    earlier: &[SetUp<'_>],
) -> Result<SetUp<'i>> {
    let data = verify(host, item, restores).await?;
    let policy = || item.policy.parse().ok();
    let options = Options {
        name: Some(name(host, item, &data, earlier)?),
        policy: host.options.policy.clone().or_else(policy),
        ..host.options.clone()
    };
    let set_up = SetUp { item, data, options };
    let host = set_up.open(true).await?;
    let mut plan = Box::pin(set_up.plan(&host)).await?;
    plan.note(format!(
        "The source takes its other settings from {}.",
        escape(&key(item).original)
    ));
    plan.show();
    drop(plan);
    Ok(set_up)
}

impl SetUp<'_> {
    async fn open(&self, dry_run: bool) -> Result<Host> {
        let mut host = Host::open(Options {
            dry_run,
            ..self.options.clone()
        })
        .await?;
        host.registrar.recovered.clone_from(&self.item.key);
        Ok(host)
    }

    async fn plan<'a>(&'a self, host: &'a Host) -> Result<Plan<'a>> {
        let on_change = self.item.on_change;
        match &self.data {
            Data::Paths(kind, roots) => paths::plan(host, kind, roots, &self.item.exclude, on_change).await,
            Data::Postgres(args) => postgres::plan(host, args).await,
            Data::Redis(args) => redis::plan(host, args).await,
            Data::Volumes(args) => volumes::plan(host, args).await,
            Data::Section => {
                let record = Record::new(VOLUMES, section(self.item)?)?;
                let (name, source) = (&record.name, host.registrar.source(&record.name));
                let mut plan = Plan::new(format!("Protect the volumes of [volumes.{name}] as {source}:"));
                source::register(host, &mut plan, &record, SourceData::Volumes { on_change }).await?;
                Ok(plan)
            }
        }
    }
}

/// Finds the data of an item on this host.
async fn verify(host: &Host, item: &RecoveredSource, restores: &[Restored]) -> Result<Data> {
    let RecoveredKey { plan, original, .. } = key(item);
    let target = Path::new(&item.target);
    let manually = |text: &str| {
        let next = format!(
            "configure it in agent.toml, reload the agent, and run: holdfastctl plan protect {}",
            shell::word(&escape(&plan))
        );
        refusal(ErrorKind::Unsupported, text, next)
    };
    let is_known = matches!(
        item.kind.as_str(),
        paths::FILES | paths::GIT | "postgres" | "redis"
    );
    if item.kind != VOLUMES && !(is_known && target.is_absolute()) {
        return Err(manually("`protect` has no set-up for this kind of restore"));
    }
    let mut restores = restores.iter();
    let restored = restores.rfind(|restored| restored.source == original && restored.target == item.target);
    // A restore whose server did not start has failed, but may have been completed by hand.
    if item.kind == "postgres" && (restored.is_some() || postgres::is_restored_from(target, &original)) {
        return Ok(Data::Postgres(PostgresArgs {
            data_dir: Some(target.into()),
            ..PostgresArgs::default()
        }));
    }
    let restored = restored.ok_or_else(|| {
        let next = format!(
            "set it up with `holdfast-agent protect {}`, and run: holdfastctl plan protect {}",
            escape(&item.kind),
            shell::word(&escape(&plan))
        );
        refusal(
            ErrorKind::Unsupported,
            "this host has no record of that restore",
            next,
        )
    })?;
    match item.kind.as_str() {
        "redis" => {
            let mut servers = detect::redis_including_restored().found.into_iter();
            let server =
                servers.find(|server| server.dir.as_deref().map(real_path) == Some(real_path(target)));
            let server = server.ok_or_else(|| {
                let text = format!("no Redis server is running in {}", target.display());
                refusal(
                    ErrorKind::NotFound,
                    text,
                    "start the server, and repeat this command",
                )
            })?;
            Ok(Data::Redis(RedisArgs {
                port: server.port,
                socket: server.socket,
                ..RedisArgs::default()
            }))
        }
        VOLUMES => {
            let config = host.config.volumes.get(&section(item)?);
            let config = config.ok_or_else(|| manually("the section of the restore was removed"))?;
            if !(config.names.is_empty() && config.labels.is_empty() && config.projects.is_empty()) {
                return Ok(Data::Section);
            }
            Ok(Data::Volumes(
                volumes_args(config, restored, item.on_change).await?,
            ))
        }
        kind => {
            let roots: Vec<PathBuf> = item.roots.iter().map(PathBuf::from).collect();
            match roots.iter().find(|root| !is_restored(root, restored)) {
                None if !roots.is_empty() => Ok(Data::Paths(
                    if kind == paths::GIT {
                        paths::GIT
                    } else {
                        paths::FILES
                    },
                    roots,
                )),
                root => Err(manually(&format!(
                    "{:?} is not a path that this host has restored, or is a symbolic link",
                    root.map_or(target, PathBuf::as_path)
                ))),
            }
        }
    }
}

/// Selects the restored volumes as the original did. `config` is the section of the restore.
async fn volumes_args(config: &VolumesConfig, restored: &Restored, on_change: bool) -> Result<VolumesArgs> {
    let recorded = restored.selection.clone().unwrap_or_default();
    let mut selection = VolumesConfig {
        names: recorded.names,
        labels: recorded.labels,
        projects: recorded.projects,
        ..VolumesConfig::default()
    };
    // An older snapshot records no selection, and a volume that existed before the restore may lack the labels.
    let (all, _) = Engine::connect(&config.socket).await?.volumes().await?;
    let is_covered = |name: &String| {
        all.iter()
            .any(|volume| volume.name == *name && is_selected(&selection, volume))
    };
    if !restored.items.iter().all(is_covered) {
        (selection.names, selection.labels, selection.projects) =
            (restored.items.clone(), Vec::new(), Vec::new());
    }
    let mut modes = [Quiesce::Pause, Quiesce::Stop].into_iter();
    Ok(VolumesArgs {
        names: selection.names,
        labels: selection.labels,
        projects: selection.projects,
        except: [recorded.except, config.except.clone()].concat(),
        quiesce: (config.quiesce).or(modes.find(|how| recorded.quiesce.as_deref() == Some(how.as_str()))),
        on_change,
        socket: Some(config.socket.clone()),
    })
}

/// Whether the restore has written `root`. A restored link could lead anywhere, so only the target may have links.
fn is_restored(root: &Path, restored: &Restored) -> bool {
    let target = Path::new(&restored.target);
    root.components().all(|part| part != Component::ParentDir)
        && restored.items.iter().any(|path| root.starts_with(path))
        && root.strip_prefix(target).is_ok_and(|rest| {
            let expected = real_path(target).join(rest);
            real_path(&expected) == expected
        })
}

/// The first free name that the controllers offer. Data that is already set up keeps its name instead.
fn name(host: &Host, item: &RecoveredSource, data: &Data, earlier: &[SetUp<'_>]) -> Result<Name> {
    if matches!(data, Data::Section) {
        return section(item);
    }
    let is_taken = |name: &Name| {
        earlier
            .iter()
            .any(|set_up| set_up.options.name.as_ref() == Some(name))
    };
    let mut names = item.names.iter().filter_map(|name| name.parse().ok());
    names
        .find(|name| selector::is_free(host, name) && !is_taken(name))
        .ok_or_else(|| AgentError::Invalid("no name is free for its source".into()))
}

fn section(item: &RecoveredSource) -> Result<Name> {
    item.target
        .parse()
        .map_err(|error: holdfast_core::NameError| AgentError::Invalid(error.to_string()))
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
fn failure(item: &RecoveredSource, error: &AgentError) -> String {
    let plan = shell::word(&escape(&key(item).plan));
    let next = error
        .hint()
        .unwrap_or_else(|| "correct this and repeat the command".into());
    // The hints of a single set-up name options that only its own subcommand has.
    let alternative = match (error.kind(), next.contains("--") || next.contains("section")) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_restored_paths_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(path("app/uploads")).unwrap();
        std::os::unix::fs::symlink(dir.path(), path("app/link")).unwrap();
        let restored = Restored {
            source: "old/files".into(),
            target: dir.path().to_string_lossy().into(),
            items: vec![path("app").to_string_lossy().into()],
            selection: None,
        };
        assert!(is_restored(&path("app"), &restored) && is_restored(&path("app/uploads"), &restored));
        for other in ["", "other", "app/..", "app/link"] {
            assert!(!is_restored(&path(other), &restored), "{other}");
        }
    }
}
