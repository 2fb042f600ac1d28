//! The source kind `postgres_dump`: logical backups with `pg_dump`.
//!
//! The programs run as the agent's user and write no files, as the sandbox of its service requires.

mod bases;
mod contested;
mod copier;
mod export;
mod follower;
mod host;
mod prober;
mod receiver;
mod saved;
mod sequences;
mod slot;
mod store;

pub use holdfast_driver_postgres::source::slot_name;
pub(crate) use host::DumpHost;
pub(crate) use slot::try_slot;

use crate::{
    config::SECTIONS,
    restore::{DumpRestorer, Options, bin_dirs},
};
use async_trait::async_trait;
use bases::{Exporter, FinishedBase};
use follower::DumpFollower;
use holdfast_core::{Code, Fault, HasKind as _, Result, SnapshotId, SourceRef, UnixMillis, fault};
use holdfast_driver_postgres::source::{hosts::Hosts, patroni::SlotCheck};
use holdfast_dump::{
    Client, DumpError, Server, ServerConfig, Settings,
    backup::Plan,
    changes::{BASE_PATH, readiness},
};
use holdfast_engine::{
    blocking::blocking,
    config::{Config, named, no_section, restore_not_allowed},
    engine::{self, Outcome, StreamWriter},
    job_context::JobContext,
    sources::{
        Follower, finding, findings,
        interface::{Capture, SourceKind},
        items,
        writer::SnapshotWriter,
    },
};
use holdfast_job::gap::Gap;
use holdfast_policy::items::{Item, Size, database_item};
use holdfast_proto::v1::{CheckFinding, StreamPosition};
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

/// The prefixes of the databases that a restore creates for its own use.
pub(crate) const TEMPORARY_PREFIXES: [&str; 2] = ["holdfast_replaced_", "holdfast_restoring_"];

/// The lines and bytes of each database's archive, by the name of the database.
type Archives = BTreeMap<String, Size>;
/// The notes of a dump, the databases that accept no connections, the archives, and the other gaps.
type Written = (Vec<String>, Vec<String>, Archives, Vec<Gap>);

pub(super) struct PostgresDump(pub Settings);

impl PostgresDump {
    fn hosts(&self, context: &JobContext, source: &SourceRef) -> Result<Hosts<DumpHost>> {
        context.state.membership.check_owns(source)?;
        let name = self.0.instance.as_ref().unwrap_or(&source.source);
        let server = Server::new(section(&context.config, name.as_str())?)?;
        let streamed = self.0.databases.first().filter(|_| self.0.continuous);
        Ok(DumpHost::all(
            &server,
            streamed,
            source,
            Some(context.state.dir()),
        ))
    }

    fn backup(&self, context: &JobContext, source: &SourceRef, server: Server) -> Backup {
        Backup {
            exporter: self.0.continuous.then(|| Exporter {
                runtime: tokio::runtime::Handle::current(),
                state: Arc::clone(&context.state),
                source: source.clone(),
                server: server.clone(),
                settings: self.0.clone(),
                cancel: Arc::clone(&context.cancel),
            }),
            base: None,
            source: source.clone(),
            server,
            settings: self.0.clone(),
            cancel: Arc::clone(&context.cancel),
            notes: Vec::new(),
            rivals: Vec::new(),
        }
    }
}

#[async_trait]
impl SourceKind for PostgresDump {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        let hosts = self.hosts(context, source)?;
        let mut backup = self.backup(context, source, hosts.primary().await?.server.clone());
        backup.rivals = hosts.rivals();
        Ok(Box::new(backup))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let hosts = self.hosts(context, source)?;
        let (host, of_other_hosts) = hosts.check().await?;
        let backup = self.backup(context, source, host.server.clone());
        let mut found = blocking(move || backup.check()).await?;
        found.extend(of_other_hosts.into_iter().map(CheckFinding::from));
        Ok(found)
    }

    fn follower(&self) -> Option<Box<dyn Follower>> {
        Some(Box::new(DumpFollower(self.0.clone())))
    }
}

/// One backup of a server's databases.
#[derive(Clone)]
struct Backup {
    source: SourceRef,
    server: Server,
    settings: Settings,
    cancel: Arc<AtomicBool>,
    notes: Vec<String>,
    /// Notes on other primaries of the cluster.
    rivals: Vec<String>,
    /// Set for a continuous source.
    exporter: Option<Exporter>,
    /// Set if the last dump is a base.
    base: Option<FinishedBase>,
}

impl Backup {
    fn check(&self) -> Result<Vec<CheckFinding>> {
        let problems = self.plan()?.rehearse()?.into_iter();
        let mut found: Vec<_> = problems
            .map(|problem| finding(problem.subject, problem.description, problem.remedy))
            .collect();
        let Some(exporter) = &self.exporter else {
            return Ok(found);
        };
        let client = Client::connect(&self.server, &bin_dirs(), Arc::clone(&self.cancel))?
            .in_database(exporter.database());
        let mut readiness = readiness::inspect_source(&client, &self.settings, &slot_name(&exporter.source))?;
        if readiness.obstacles.is_empty()
            && let Err(error) = exporter.try_login()
        {
            let remedy = "let the role open a replication connection to the database, with a password or a certificate";
            found.push(finding("stream", error.to_string(), remedy));
        }
        let advice = readiness.obstacles.into_iter().chain(readiness.warnings);
        found.extend(advice.map(|advice| finding(advice.subject, advice.description, advice.remedy)));
        let slot_check = SlotCheck {
            slot: slot_name(&exporter.source),
            is_logical: true,
        };
        let may_read: bool = client.query(SlotCheck::MAY_READ_QUERY)?;
        if client.query::<bool>(&slot_check.at_risk_query(may_read))? {
            found.push(slot_check.finding(may_read).into());
        }
        readiness
            .notes
            .push("not tried: creating a replication slot with test_decoding".into());
        found.extend(findings(Code::Note, readiness.notes));
        Ok(found)
    }

    /// Connects to the server and determines which databases to dump.
    fn plan(&self) -> Result<Plan> {
        let client = Client::connect(&self.server, &bin_dirs(), Arc::clone(&self.cancel))?;
        Ok(Plan::new(client, &self.settings)?)
    }

    /// Dumps the databases into `streams`, as a base if the source is continuous. `previous` is the source's last snapshot.
    fn write(
        &self,
        streams: &mut StreamWriter<'_>,
        previous: Option<SnapshotId>,
    ) -> Result<(Written, Option<FinishedBase>)> {
        let mut plan = self.plan()?.with_contested(contested::of(&self.source));
        let Some(exporter) = &self.exporter else {
            return Ok((Self::dump(plan, streams, || {})?, None));
        };
        for database in plan.databases() {
            plan.await_truncation(database)?;
        }
        let mut export = exporter.export(previous);
        if let Ok(export) = &export {
            plan = plan.at_snapshot(&export.snapshot.name);
        }
        let mut written = Self::dump(plan, streams, || {
            export.iter_mut().for_each(|export| exporter.release(export))
        })?;
        let base = match export {
            Ok(export) => exporter.finish(export)?,
            Err(error) => Err(error.to_string()),
        };
        if let Err(reason) = &base {
            written.0.push(format!(
                "the dump is not a base for point-in-time recovery: {reason}"
            ));
        }
        let base = base.ok();
        streams.stream(
            BASE_PATH,
            &serde_json::to_vec(&base.as_ref().map(|base| &base.stored)).map_err(fault::internal)?[..],
        )?;
        Ok((written, base))
    }

    /// Runs the plan. It calls `on_locked` when an archive begins, because `pg_dump` has then locked its tables.
    fn dump(plan: Plan, streams: &mut StreamWriter<'_>, mut on_locked: impl FnMut()) -> Result<Written> {
        let closed_databases = plan.closed_databases.clone();
        let gaps = Vec::from_iter(plan.gaps.iter().map(|(database, gap)| Gap {
            item: database.as_deref().map(database_item).unwrap_or_default(),
            ..gap.clone()
        }));
        let (notes, archives) = store::run(plan, streams, &mut on_locked)?;
        Ok((notes, closed_databases, archives, gaps))
    }
}

#[async_trait]
impl Capture for Backup {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let previous = writer.parent.map(|root| root.clear.snapshot);
        let backup = self.clone();
        let written = writer.streams(move |streams| backup.write(streams, previous));
        // The controllers repeat an interrupted backup, with growing pauses.
        let retry = |error: Fault| {
            if has_yielded(&error) {
                fault::interrupted(error)
            } else {
                error
            }
        };
        let (mut outcome, ((notes, closed_databases, archives, gaps), base)) =
            written.await.map_err(retry)?;
        contested::forget(&self.source);
        self.base = base;
        outcome.measures.items = Some(archives.values().map(|size| size.count).sum());
        // The databases that a restore leaves behind are meant to be dropped.
        let is_temporary = |name: &str| TEMPORARY_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let databases = archives.into_iter().filter(|(name, _)| !is_temporary(name));
        outcome.inventory = Some(items::of_items(databases.map(|(name, size)| Item {
            path: database_item(&name),
            size,
            kept: Size::default(),
        })));
        for name in closed_databases {
            outcome.left_out += 1;
            engine::record_problem(
                &writer.context.stats,
                &mut outcome.problems,
                database_item(&name).into_bytes(),
                "it accepts no connections; allow them, or add it to exclude_databases",
            );
        }
        outcome.gaps.extend(gaps);
        self.notes = notes;
        Ok(outcome)
    }

    fn position(&self) -> Option<StreamPosition> {
        let position = self.base.as_ref()?.stored.base.position;
        Some(StreamPosition {
            stream: position.stream.0,
            offset: position.offset,
        })
    }

    fn state_at(&self) -> Option<UnixMillis> {
        self.base.as_ref()?.state_at
    }

    fn notes(&self) -> Vec<String> {
        [&self.rivals[..], &self.notes].concat()
    }
}

/// Builds the restorer for a dump. Addresses, credentials and programs come from `agent.toml`; a job cannot supply SQL.
pub fn restorer(
    context: &JobContext,
    source: &SourceRef,
    server: Option<&str>,
    options: Options,
) -> Result<DumpRestorer> {
    let config = &context.config;
    // A restore runs the dump's SQL, so a controller must not be able to choose arbitrary snapshots.
    let accepts_source = |section: &ServerConfig| context.accepts(section.restore_from.as_deref(), source);
    let target_server = server.map(|name| match section(config, name)? {
        section if section.allow_restore && !accepts_source(section) => Err(fault::denied(format!(
            "[postgres_dump.{name}] does not accept backups of {source}; add it to `restore_from` in agent.toml and reload the agent"
        ))),
        section if section.allow_restore => Ok(Server::new(section)?),
        _ => Err(restore_not_allowed("postgres_dump", name)),
    });
    let configured_bin_dirs = SECTIONS
        .of(config)
        .values()
        .filter_map(|section| section.bin_dir.clone());
    Ok(DumpRestorer {
        is_section: true,
        options,
        condition: None,
        into: target_server.transpose()?,
        bin_dirs: bin_dirs().into_iter().chain(configured_bin_dirs).collect(),
    })
}

fn section<'c>(config: &'c Config, name: &str) -> Result<&'c ServerConfig> {
    named(SECTIONS.of(config), name)
        .ok_or_else(|| no_section("postgres_dump", name, "with connection = \"host=HOST user=ROLE\""))
}

/// Whether a dump was aborted for another session. The reader of its output wraps that error in an I/O error.
fn has_yielded(error: &Fault) -> bool {
    let wrapped = error
        .io_error()
        .and_then(|source| source.get_ref()?.downcast_ref::<DumpError>());
    error.code.or_else(|| wrapped?.code()) == Some(Code::Yielded)
}
