//! The source kind `redis`, which also covers Valkey.

mod attachment;
mod bases;
mod capture;
mod check;
mod data_dir;
mod disk_save;
mod follower;
mod logins;
mod modules;

use crate::{
    config::SECTIONS,
    restore::{Options, RedisRestorer, WRITER_ADVICE},
};
use async_trait::async_trait;
use capture::Backup;
use follower::RedisFollower;
use holdfast_core::{Fault, Name, Result, SourceRef, fault};
use holdfast_engine::{
    blocking::blocking,
    config::{Config, drop_in, named, no_section, restore_not_allowed},
    engine::Outcome,
    job_context::JobContext,
    sources::{
        Follower,
        interface::{Capture, SourceKind},
        writer::SnapshotWriter,
    },
};
use holdfast_proto::v1::{CheckFinding, StreamPosition};
use holdfast_redis::{Client, InstanceConfig, KIND, Method, RedisError, Settings, manifest::Position};
use modules::ModuleCheck;
use std::{path::PathBuf, sync::Arc};

pub(super) struct Redis(pub Settings);

impl Redis {
    fn instance<'c>(&self, context: &'c JobContext, source: &SourceRef) -> Result<&'c InstanceConfig> {
        instance_of(&context.config, &context.state.membership.name, source, &self.0)
    }

    async fn backup(&self, context: &JobContext, source: &SourceRef) -> Result<Backup> {
        self.0.check()?;
        let instance = self.instance(context, source)?.clone();
        let cancel = Arc::clone(&context.cancel);
        Ok(Backup {
            data_directory: instance.data_directory.clone(),
            client: blocking(move || Ok(Client::new(&instance, cancel)?)).await?,
            settings: self.0.clone(),
            allow: context.config.allow.clone(),
            source: source.clone(),
            state: Arc::clone(&context.state),
            cancel: Arc::clone(&context.cancel),
        })
    }
}

#[async_trait]
impl SourceKind for Redis {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        let backup = self.backup(context, source).await?;
        Ok(Box::new(RedisCapture {
            instance: self.instance(context, source)?.clone(),
            backup,
            notes: Vec::new(),
            position: None,
            replicas: None,
        }))
    }

    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let backup = self.backup(context, source).await?;
        // In these cases, a restore or a test restore has to start a Redis server program.
        let needs_program = self.0.continuous
            || context.config.scratch.is_some()
            || matches!(self.0.method, Method::Aof | Method::Scan);
        let programs = needs_program.then(|| programs(&context.config));
        let modules = needs_program.then(|| ModuleCheck::new(&context.config));
        let instance = self.instance(context, source)?;
        let section = instance.clone();
        let result =
            blocking(move || check::run(&backup, &section, programs.as_deref(), modules.as_ref())).await;
        result.map_err(|error| with_login_advice(error, instance))
    }

    fn follower(&self) -> Option<Box<dyn Follower>> {
        if !self.0.continuous {
            return None;
        }
        let settings = self.0.clone();
        Some(Box::new(RedisFollower { settings }))
    }
}

struct RedisCapture {
    instance: InstanceConfig,
    backup: Backup,
    notes: Vec<String>,
    position: Option<StreamPosition>,
    replicas: Option<Vec<String>>,
}

#[async_trait]
impl Capture for RedisCapture {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let backup = self.backup.clone();
        let result = writer.streams(move |streams| backup.write(streams)).await;
        let (mut outcome, written) = result.map_err(|error| with_login_advice(error, &self.instance))?;
        let manifest = written.manifest;
        outcome.measures.items = Some(manifest.keys());
        outcome.measures.may_compact = manifest.method == Method::Aof;
        self.notes = manifest.notes();
        self.notes.extend(written.notes);
        self.replicas = written.replicas;
        let position = manifest.position().and_then(Position::in_journal);
        self.position = position.map(|position| StreamPosition {
            stream: position.stream.0,
            offset: position.offset,
        });
        if self.backup.settings.continuous && position.is_none() {
            let note = "the snapshot is not a base for point-in-time recovery: the stored replication stream does not lead to it";
            self.notes.push(note.into());
        }
        Ok(outcome)
    }

    fn position(&self) -> Option<StreamPosition> {
        self.position
    }

    fn replicas(&self) -> Option<Vec<String>> {
        self.replicas.clone()
    }

    fn notes(&self) -> Vec<String> {
        self.notes.clone()
    }
}

/// Adds advice if the server has rejected a login that `protect` set up.
fn with_login_advice(error: Fault, instance: &InstanceConfig) -> Fault {
    let rejection = error
        .downcast::<RedisError>()
        .filter(|cause| matches!(cause.code(), Some("WRONGPASS" | "NOAUTH")));
    match rejection.zip(drop_in::repair_advice(KIND, instance.password_file.as_deref())) {
        Some((cause, advice)) => cause.clone().with_advice(&advice).into(),
        None => error,
    }
}

/// Builds the restorer for a Redis snapshot. Addresses, credentials and programs come from `agent.toml`, never from the
/// job.
pub fn restorer(config: &Config, server: Option<&str>, options: Options) -> Result<RedisRestorer> {
    let into = server.map(|name| match instance(config, name)? {
        instance if instance.allow_restore => Ok(instance.clone()),
        _ => {
            let mut refusal = restore_not_allowed("redis", name);
            refusal.message = format!("{}; {WRITER_ADVICE}", refusal.message);
            Err(refusal)
        }
    });
    Ok(RedisRestorer {
        options,
        into: into.transpose()?,
        programs: programs(config),
        server_arguments: Vec::new(),
        streams: None,
        recovery_record: None,
    })
}

/// Returns the Redis server programs: those named in `agent.toml`, then the installed ones.
pub fn programs(config: &Config) -> Vec<PathBuf> {
    let configured = SECTIONS
        .of(config)
        .values()
        .filter_map(|instance| instance.server_program.clone());
    configured.chain(crate::restore::installed_programs()).collect()
}

/// Returns the section with which `agent` serves a source. That of another host's source must name it, so that the
/// controllers cannot send this host's data to another vault.
fn instance_of<'c>(
    config: &'c Config,
    agent: &Name,
    source: &SourceRef,
    settings: &Settings,
) -> Result<&'c InstanceConfig> {
    if source.agent == *agent {
        return instance(
            config,
            settings.instance.as_ref().unwrap_or(&source.source).as_str(),
        );
    }
    let mut sections = SECTIONS.of(config).values();
    sections
        .find(|section| section.source.as_ref() == Some(source))
        .ok_or_else(|| {
            fault::denied(format!(
                "{source} belongs to another agent, and no section of agent.toml names it"
            ))
            .with_hint("run `holdfast-agent protect redis` on this host")
        })
}

/// Returns the `[redis.NAME]` section of `agent.toml`.
fn instance<'c>(config: &'c Config, name: &str) -> Result<&'c InstanceConfig> {
    named(SECTIONS.of(config), name)
        .ok_or_else(|| no_section("redis", name, "with url = \"redis://127.0.0.1:6379\""))
}
