//! Implements the source kind traits for `postgres`, using the backup, check and streaming code in
//! [`crate::source`].

use super::{
    backup::{self, configuration, increments::Planner, replication, standby},
    hosts::{Hosts, PhysicalHost},
    node, stale_standby,
};
use crate::{
    config::{CLUSTERS, STANDBYS, ServerFiles, uses_replication},
    source::{
        self as postgres, BackupContext, BackupResources, FileCapture, Part, ServerIdentity, StoredBackup,
        WalFollower,
    },
};
use async_trait::async_trait;
use holdfast_core::{
    Fault, Result, SourceRef,
    fault::{self, Origin},
};
use holdfast_engine::{
    config::AnyTable,
    driver::AgentDriver,
    engine::Outcome,
    follow::FollowerContext,
    job_context::{JobContext, Phase},
    selection::Selection,
    sources::{
        Work,
        interface::{Capture, Follower, SourceKind},
        parse, unsupported,
        writer::{Pass, SnapshotWriter},
    },
};
use holdfast_postgres_spec::Options;
use holdfast_proto::v1::{CheckFinding, PostgresSpec};
use std::{path::Path, sync::Arc};

/// The account name that a snapshot records for the files of an isolated server, whose real name the agent cannot see.
const ISOLATED_OWNER: &str = "postgres";

impl AgentDriver for crate::Driver {
    fn tables(&self) -> Vec<&'static dyn AnyTable> {
        vec![&CLUSTERS, &STANDBYS]
    }

    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        let Work::Postgres(spec) = work else {
            return Err(unsupported(work.kind()));
        };
        Ok(Box::new(Postgres(spec)))
    }
}

struct Postgres(PostgresSpec);

#[async_trait]
impl SourceKind for Postgres {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        let options = match self.0.options.as_str() {
            "" => Options::default(),
            json => parse(json)?,
        };
        let hosts = hosts_of(context, source, &self.0)?;
        let host = hosts.primary().await?;
        let request = backup_request(context, source, &self.0, host)?;
        let server = backup::identify_server(&request)
            .await
            .map_err(|error| explain_outage(context, source, error))?;
        let mut notes: Vec<String> = server
            .alone_at
            .iter()
            .map(|_| postgres::NOT_RECEIVING.into())
            .chain(hosts.rivals())
            .collect();
        if request.settings.files.is_isolated() {
            notes.extend(configuration::unsaved_note(&request).await?);
        }
        Ok(Box::new(PostgresCapture {
            notes,
            read_notes: Vec::new(),
            warnings: Vec::new(),
            options,
            request,
            server,
            resources: None,
            is_streamed_member: !self.0.members.is_empty() && !self.0.streaming.is_empty(),
        }))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let spec = &self.0;
        let hosts = hosts_of(context, source, spec)?;
        let (host, of_other_hosts) = hosts.check().await?;
        let request = backup_request(context, source, spec, host)?;
        let (config, agent_name) = (&context.config, &context.state.membership.name);
        // Find the source name that `archive_command` must use, and the name of the section in `agent.toml`. For
        // another agent's source, both are the name of the local section.
        let section =
            crate::config::section_of(config, agent_name, source).filter(|_| source.agent != *agent_name);
        let (push_name, name) = section
            .map_or((source.source.as_str(), spec.cluster.as_str()), |(name, _)| {
                (name.as_str(), name.as_str())
            });
        let check_request = postgres::CheckRequest {
            source: push_name,
            name,
            cluster: crate::config::cluster_of(config, agent_name, source, &spec.cluster)?,
            config,
            full_name: source,
            streaming: &spec.streaming,
        };
        let mut problems = super::check::check(&request, check_request)
            .await
            .map_err(|error| explain_outage(context, source, error))?;
        if request.settings.files.is_isolated() && !spec.streaming.is_empty() && spec.members.is_empty() {
            problems.extend(standby::streaming_finding(&request).await?);
        }
        problems.extend(of_other_hosts);
        Ok(problems.into_iter().map(CheckFinding::from).collect())
    }

    fn follower(&self) -> Option<Box<dyn Follower>> {
        Some(Box::new(WalFollower::of(&self.0)?))
    }
}

#[async_trait]
impl Follower for WalFollower {
    async fn run(&self, context: &FollowerContext) -> Result<()> {
        self.follow(context).await
    }

    async fn clean_up(&self, context: &FollowerContext) -> Result<()> {
        self.remove(context).await
    }
}

/// Adds the failing instant restores that may be the reason why the server is unreachable.
fn explain_outage(context: &JobContext, source: &SourceRef, mut error: Fault) -> Fault {
    if error.origin == Origin::External {
        let message = &mut error.message;
        let servers = &context.state.servers;
        let own_dir = servers.get(source).and_then(|record| record.data_directory);
        let restores = servers.instant_restores.borrow().clone();
        for restore in restores.iter().filter(|restore| restore.is_failing) {
            if own_dir.as_ref().is_none_or(|dir| dir == Path::new(&restore.dir)) {
                *message = format!(
                    "{message}; {}; on the agent's host, {}",
                    restore.text, restore.remedy
                );
            }
        }
    }
    error
}

fn hosts_of(context: &JobContext, source: &SourceRef, spec: &PostgresSpec) -> Result<Hosts<PhysicalHost>> {
    let agent_name = &context.state.membership.name;
    let cluster = crate::config::cluster_of(&context.config, agent_name, source, &spec.cluster)?;
    let servers = &context.state.servers;
    servers.update(source, |record| record.section = spec.cluster.parse().ok());
    servers.refresh.notify_one();
    let settings = cluster.settings_for(spec)?;
    if settings.files == ServerFiles::Inaccessible && !uses_replication(spec)? {
        return Err(fault::invalid(format!(
            "the server of {source} is on another host, so the agent cannot read its files; set `method: replication` \
             in the source, or `data_directory` in agent.toml if the server is a container with a volume on this host"
        )));
    }
    Hosts::physical(cluster, &spec.streaming, source, Some(context.state.dir()))
}

fn backup_request(
    context: &JobContext,
    source: &SourceRef,
    spec: &PostgresSpec,
    host: &PhysicalHost,
) -> Result<BackupContext> {
    Ok(BackupContext {
        settings: host.section.settings_for(spec)?,
        allow: context.config.allow.clone(),
        state_dir: context.state.dir().to_owned(),
        run: format!("{}_{}", hex::encode(context.job.as_bytes()), context.attempt),
        label: format!("holdfast {source}"),
        fast_checkpoint: spec.fast_checkpoint,
        omits_unlogged: host.section.omit_unlogged,
        cancel: Arc::clone(&context.cancel),
        stats: Arc::clone(&context.stats),
    })
}

struct PostgresCapture {
    request: BackupContext,
    server: ServerIdentity,
    /// The server session and staged files, retained until the commit.
    resources: Option<BackupResources>,
    /// Notes on the server's state and configuration.
    notes: Vec<String>,
    /// Notes on the last read: the files that the server left out, and why it was not an increment.
    read_notes: Vec<String>,
    /// The change that the last read found missing from earlier increments.
    warnings: Vec<String>,
    options: Options,
    is_streamed_member: bool,
}

#[async_trait]
impl Capture for PostgresCapture {
    fn instance_id(&self) -> Option<u64> {
        Some(self.server.system_id.0)
    }

    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        // A repeated read starts a new backup and reuses the staging directory.
        drop(self.resources.take());
        // `alone_at` is the segment that a standby is replaying, if it receives no WAL from a primary.
        if let Some(replay_segment) = self.server.alone_at {
            stale_standby::reject_if_stale(
                &writer.connections[0],
                writer.source,
                replay_segment,
                writer.session.now,
            )
            .await?;
        }
        if self.is_streamed_member {
            node::reject_if_superseded(&self.request.settings, &writer.connections[0], writer.source).await?;
        }
        if !self.request.fast_checkpoint {
            writer.context.set_phase(Phase::Checkpoint);
        }
        let rows = postgres::rows::estimate(&self.request).await;
        let planner = Planner {
            writer,
            options: &self.options,
        };
        let (mut outcome, decision) = if self.request.settings.files == ServerFiles::Inaccessible {
            let (outcome, skipped_files, decision) = replication::take(&self.request, &planner).await?;
            self.read_notes = skipped_files;
            (outcome, Some(decision))
        } else {
            let (StoredBackup { outcome, held }, decision) =
                backup::take(&self.request, writer, Some(&planner)).await?;
            self.read_notes.clear();
            self.resources = Some(held);
            (outcome, decision)
        };
        if let Some(decision) = decision.as_ref().filter(|_| !self.request.omits_unlogged) {
            let databases = decision.plan.unlogged_databases.lock().clone();
            outcome.gaps.extend(
                super::unlogged::gaps(&self.request.settings, &self.request.cancel, &databases).await,
            );
        }
        let missed_page = decision.as_ref().and_then(|decision| decision.missed_page());
        self.warnings = Vec::from_iter(missed_page.map(|page| missed_page_warning(writer.source, page)));
        self.read_notes
            .extend(decision.and_then(|decision| decision.note));
        outcome.measures.items = rows.map(|rows| rows.live);
        // A crash or a failover resets the statistics, and a table that was never analysed then appears to be empty. A
        // drop in the row count may therefore be such a reset, unless the statistics also show many deleted rows.
        outcome.measures.items_may_reset =
            rows.is_some_and(|rows| rows.deleted <= rows.live.saturating_mul(2));
        Ok(outcome)
    }

    fn replicas(&self) -> Option<Vec<String>> {
        self.server.replicas.clone()
    }

    fn foreign_owner(&self) -> Option<&str> {
        self.request
            .settings
            .files
            .is_isolated()
            .then_some(ISOLATED_OWNER)
    }

    fn notes(&self) -> Vec<String> {
        [&self.notes[..], &self.read_notes].concat()
    }

    fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }
}

fn missed_page_warning(source: &SourceRef, page: &str) -> String {
    format!(
        "an earlier increment missed a change: {page}. This snapshot is complete, but the increments since the previous \
         full read are suspect. Increments are off until you run `holdfastctl retention accept {source}`"
    )
}

impl FileCapture for SnapshotWriter<'_> {
    async fn pass(&self, selection: Selection, part: Part) -> Result<Outcome> {
        self.context.set_phase(Phase::Walk);
        let pass = match part {
            Part::Data => Pass::First,
            Part::End => Pass::Additional,
        };
        self.run(pass, Arc::new(selection), None).await
    }
}
