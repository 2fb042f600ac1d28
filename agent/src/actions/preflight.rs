//! Finds what the steps of a plan lack on this host. It changes nothing and runs no command of `agent.toml`.

use super::{check, command, config, contents, promote, standby};
use crate::{
    error::{AgentError, Result},
    jobs::JobContext,
    restore_job::{self, Opened, allowed, check_target, explained},
    sources,
    test_restore::{blocking, drill::describe_missing},
};
use holdfast_core::{ErrorKind, HasKind as _, Name, SnapshotId, format_size};
use holdfast_proto::v1::{
    ActionWork, CheckFinding, ClusterRestoreSpec, JobResult, SourceRestoreSpec, StepRequirement,
    action_work::Action, step_requirement::Work,
};
use holdfast_restore::{
    Snapshot,
    dump::bin_dirs,
    postgres::{self, Backup, RunAs},
};
use rustix::fs::Access;
use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The catalog keeps this many findings of a job.
const FINDINGS_MAX: usize = 16;
/// Precedes the step's name in a finding that does not block the plan.
const WARNING_PREFIX: &str = "warning: ";
/// Words in a standby's `options` that may override which files its server needs.
const OVERRIDING_OPTIONS: [&str; 3] = ["ssl", "librar", "config"];

/// Returns one finding for each step that could not run. `steps` are in the plan's order.
pub(super) async fn run(context: &JobContext, steps: &[StepRequirement]) -> Result<JobResult> {
    let mut preflight = Preflight {
        context,
        follows_command: false,
        built: BTreeSet::new(),
        reserved: BTreeMap::new(),
        warnings: Vec::new(),
        targets: Vec::new(),
    };
    let (mut findings, mut warnings) = (Vec::new(), Vec::new());
    for step in steps {
        if context.is_cancelled() {
            return Err(AgentError::Interrupted("the job was cancelled".into()));
        }
        match preflight.examine(step).await.map_err(AgentError::or_interruption) {
            Ok(()) => {}
            // An unreachable controller says nothing about the step.
            Err(error) if error.kind() == ErrorKind::Interrupted => return Err(error),
            Err(error) => {
                let text = error.to_string();
                let (why, fix) = text.split_once("; ").unwrap_or((text.as_str(), ""));
                findings.push(CheckFinding {
                    what: step.step.clone(),
                    why: why.into(),
                    fix: fix.into(),
                });
            }
        }
        warnings.extend(preflight.warnings.drain(..).map(|why| CheckFinding {
            what: format!("{WARNING_PREFIX}{}", step.step),
            why,
            fix: String::new(),
        }));
    }
    warnings.truncate(FINDINGS_MAX.saturating_sub(findings.len()));
    findings.extend(warnings);
    if findings.len() > FINDINGS_MAX {
        let omitted = findings.split_off(FINDINGS_MAX - 1).len();
        findings.push(CheckFinding {
            what: "(others)".into(),
            why: format!("{omitted} more steps have problems"),
            fix: "correct the listed ones and check again".into(),
        });
    }
    Ok(JobResult {
        state: "succeeded".into(),
        findings,
        ..JobResult::default()
    })
}

/// What the earlier steps will have done.
struct Preflight<'c> {
    context: &'c JobContext,
    /// A command may empty a directory, so a target that is occupied now is not reported after one.
    follows_command: bool,
    /// The names of the standbys that are built.
    built: BTreeSet<String>,
    /// The bytes that are written to each file system.
    reserved: BTreeMap<u64, u64>,
    /// What may keep the current step from succeeding.
    warnings: Vec<String>,
    /// The directories that are restored.
    targets: Vec<PathBuf>,
}

impl Preflight<'_> {
    async fn examine(&mut self, step: &StepRequirement) -> Result<()> {
        match &step.work {
            Some(Work::Action(work)) => self.action(work, step.bytes).await,
            Some(Work::Restore(spec)) => {
                // The size of a selection is unknown.
                let is_unchecked = spec
                    .options
                    .as_ref()
                    .is_some_and(|options| options.no_space_check);
                let bytes = if is_unchecked || !spec.paths.is_empty() {
                    0
                } else {
                    step.bytes
                };
                self.target(Path::new(&spec.target), spec.in_place, bytes)?;
                let opened = self.open(&spec.snapshot).await?;
                self.warnings
                    .extend(contents::paths(self.context, &opened.snapshot, spec).await?);
                Ok(())
            }
            Some(Work::ClusterRestore(spec)) => self.cluster(spec, step.bytes).await,
            Some(Work::SourceRestore(spec)) => self.source(spec, step.bytes).await,
            None => Err(unsupported()),
        }
    }

    async fn action(&mut self, work: &ActionWork, bytes: u64) -> Result<()> {
        let (context, drill) = (self.context, work.drill.as_deref());
        match &work.action {
            Some(Action::Command(name)) => {
                self.follows_command = true;
                let section = config::action(&context.config, name, drill)?;
                drill
                    .map(|plan| config::drill_place(&context.config, plan))
                    .transpose()?;
                Ok(command::invocation(context, name, section, None).check()?)
            }
            Some(Action::Check(name)) => check::preflight(context, name, drill),
            Some(Action::BuildStandby(build)) => {
                self.built.insert(build.name.clone());
                let section = config::standby(&context.config, &build.name, drill)?;
                let (opened, backup) = standby::open(context, section, &build.snapshot).await?;
                standby::check_way(context, section, build.timeline, &opened, &backup).await?;
                server_programs(&backup).await?;
                match standby::exists_already(section).await {
                    Ok(false) => {
                        let in_place = standby::is_unfinished(section);
                        self.target(&section.data_dir, in_place, bytes)?;
                        self.tablespaces(&backup, &[], in_place)?;
                        let options = section.options.as_deref().unwrap_or_default();
                        if OVERRIDING_OPTIONS.iter().any(|name| options.contains(name)) {
                            return Ok(());
                        }
                        self.server_files(&opened.snapshot, &backup).await
                    }
                    Err(error) if !self.follows_command => Err(error),
                    _ => Ok(()),
                }
            }
            Some(Action::Promote(promote)) => {
                let section = config::standby(&context.config, &promote.name, drill)?;
                if self.built.contains(&promote.name) {
                    return Ok(());
                }
                self.warnings = promote::preflight(context, section, promote.force).await?;
                Ok(())
            }
            Some(Action::Preflight(_)) => Ok(()),
            None => Err(unsupported()),
        }
    }

    async fn cluster(&mut self, spec: &ClusterRestoreSpec, bytes: u64) -> Result<()> {
        let bytes = if spec.no_space_check { 0 } else { bytes };
        self.target(Path::new(&spec.target), spec.in_place, bytes)?;
        let opened = self.open(&spec.snapshot).await?;
        restore_job::cluster::check_way(self.context, spec, &opened).await?;
        let backup = Backup::find(&opened.snapshot).await.map_err(explained)?;
        let backup =
            backup.ok_or_else(|| AgentError::Invalid("the snapshot is not a PostgreSQL backup".into()))?;
        self.tablespaces(&backup, &spec.tablespaces, spec.in_place)?;
        if spec.start {
            server_programs(&backup).await?;
            self.server_files(&opened.snapshot, &backup).await?;
        }
        Ok(())
    }

    fn tablespaces(&mut self, backup: &Backup, moved: &[String], in_place: bool) -> Result<()> {
        for tablespace in postgres::tablespace_targets(backup, moved).map_err(explained)? {
            self.target(&tablespace.dir, in_place, 0)
                .map_err(|error| AgentError::Invalid(format!("tablespace {}: {error}", tablespace.name)))?;
        }
        Ok(())
    }

    /// Fails if the server's settings name a file that is missing and that no earlier restore provides. After a command,
    /// which may install it, this is a warning.
    async fn server_files(&mut self, snapshot: &Snapshot, backup: &Backup) -> Result<()> {
        let mut missing = postgres::missing_files(snapshot, backup)
            .await
            .map_err(explained)?;
        missing.retain(|file| !self.targets.iter().any(|dir| file.path.starts_with(dir)));
        match describe_missing(&missing) {
            Some(text) if !self.follows_command => return Err(AgentError::Invalid(text)),
            text => self.warnings.extend(text),
        }
        Ok(())
    }

    async fn source(&mut self, spec: &SourceRestoreSpec, bytes: u64) -> Result<()> {
        let (context, bytes) = (self.context, if spec.no_space_check { 0 } else { bytes });
        let server = Some(spec.target.as_str()).filter(|target| !target.starts_with('/'));
        if server.is_none() {
            self.target(Path::new(&spec.target), spec.in_place, bytes)?;
        }
        let snapshot = self.open(&spec.snapshot).await?.snapshot;
        let restorer = sources::restorer(context, &snapshot, server, &spec.options)?;
        if server.is_some() {
            let scratch = context.config.scratch.as_deref().ok_or_else(|| {
                AgentError::NotAllowed(
                    "a restore into a running server needs temporary space; set `scratch` in agent.toml"
                        .into(),
                )
            })?;
            self.reserve(scratch, bytes)?;
        }
        let kind = snapshot.root().sealed.source_kind().map_or("", Name::as_str);
        if let Some(restorer) = restorer.filter(|_| kind == holdfast_dump::KIND && server.is_some()) {
            self.warnings = contents::dump(context, &snapshot, restorer).await;
        }
        if kind == holdfast_redis::KIND {
            let options: serde_json::Value = serde_json::from_str(&spec.options).unwrap_or_default();
            let loads = server.is_some() || options["start"] == true || options["replay"].is_object();
            sources::check_redis_programs(context, &snapshot, loads).await?;
        }
        source_programs(context, kind, server)
    }

    /// Fails if the agent cannot read the snapshot or lacks its keys.
    async fn open(&self, snapshot: &[u8]) -> Result<Opened> {
        let id = SnapshotId::try_from(snapshot).map_err(|error| AgentError::Invalid(error.to_string()))?;
        restore_job::open(self.context, id).await
    }

    fn target(&mut self, dir: &Path, in_place: bool, bytes: u64) -> Result<()> {
        check_target(dir, &allowed(self.context))?;
        self.targets.push(dir.to_owned());
        let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let is_occupied = entries.any(|entry| entry.file_name() != "lost+found");
        if is_occupied && !in_place && !self.follows_command {
            return Err(AgentError::Invalid(format!(
                "{} is not empty; empty it, or restore in place",
                dir.display()
            )));
        }
        // How much of an occupied directory is replaced is unknown.
        self.reserve(dir, if is_occupied { 0 } else { bytes })
    }

    fn reserve(&mut self, dir: &Path, bytes: u64) -> Result<()> {
        let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(dir);
        let metadata = existing.metadata().map_err(AgentError::io("inspect", existing))?;
        if !metadata.is_dir() {
            return Err(AgentError::Invalid(format!(
                "{} is not a directory",
                existing.display()
            )));
        }
        rustix::fs::access(existing, Access::WRITE_OK).map_err(AgentError::io("write to", existing))?;
        let space = rustix::fs::statvfs(existing).map_err(AgentError::io("inspect", existing))?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        let needed = self.reserved.entry(metadata.dev()).or_default();
        *needed = needed.saturating_add(bytes);
        // Some network file systems report no size.
        if bytes > 0 && space.f_blocks > 0 && *needed > free {
            return Err(AgentError::Invalid(format!(
                "the plan needs {} on the file system of {}, but only {} is free; free some space",
                format_size(*needed),
                dir.display(),
                format_size(free)
            )));
        }
        Ok(())
    }
}

async fn server_programs(backup: &Backup) -> Result<()> {
    let major = backup.manifest.version;
    let own = RunAs {
        uid: rustix::process::geteuid().as_raw(),
        gid: rustix::process::getegid().as_raw(),
    };
    blocking(move || promote::installed(major, own).map(drop)).await
}

/// Fails if a program is missing that the restore of this kind of source runs.
fn source_programs(context: &JobContext, kind: &str, server: Option<&str>) -> Result<()> {
    let config = &context.config;
    let is_installed = |name: &str| bin_dirs().iter().any(|dir| dir.join(name).is_file());
    let missing = match kind {
        holdfast_restore::git::KIND if !is_installed("git") => "git",
        holdfast_dump::KIND => {
            let mut configured = config
                .postgres_dump
                .values()
                .filter_map(|section| section.bin_dir.as_ref());
            if is_installed("pg_restore") || configured.any(|dir| dir.join("pg_restore").is_file()) {
                return Ok(());
            }
            "pg_restore"
        }
        holdfast_restore::command::KIND => {
            for (name, section) in &config.command {
                if let Some(line) = section.restore.as_ref().filter(|_| Some(name.as_str()) == server) {
                    section
                        .invocation(context.state.dir(), name, "restore", line)
                        .check()?;
                }
            }
            return Ok(());
        }
        _ => return Ok(()),
    };
    Err(AgentError::Invalid(format!(
        "{missing} was not found; install it"
    )))
}

fn unsupported() -> AgentError {
    AgentError::Invalid("this agent does not support that kind of step; upgrade it".into())
}
