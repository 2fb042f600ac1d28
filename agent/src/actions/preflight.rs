//! Checks whether the steps of a recovery plan could succeed on this host. It changes nothing and runs no command from
//! `agent.toml`.
//!
//! A restore is checked by a dry run of the job that the step would start, so the rules of restores are not repeated
//! here. If the step starts a server, that program is also started without data, in a temporary directory.
//!
//! A check has three kinds of result. An *error* means that the step cannot succeed. An *obstacle* makes it fail now,
//! but an earlier step may remove it. A *warning* does not block the plan. Each is reported as a *finding* of the job.

mod host;

use super::{
    check, command,
    projection::{Overlap, Projection},
};
use crate::{
    restore::{by_kind, consent::Consent, job},
    step_advice::for_step,
};
use holdfast_core::{Code, ErrorKind, Fault, Result, SnapshotId, fault};
use holdfast_driver_postgres::{
    config::standby,
    jobs::{
        cluster,
        standby::{self, promote},
    },
    restore::{self as postgres, Backup, Request, StartTrial, TrialReport},
};
use holdfast_engine::{
    blocking::blocking,
    config::actions,
    job_context::{JobContext, or_interruption, succeeded},
    restore_job::{self, OpenSnapshot, allowed_targets, check_target},
    sources::finding,
};
use holdfast_job::stored::{self, STEP_OBSTACLE, STEP_WARNING};
use holdfast_policy::host_recovery::{COMMANDS, STOP};
use holdfast_process::RunAs;
use holdfast_proto::v1::{
    ActionWork, BuildStandbyAction, CheckFinding, ClusterRestoreSpec, JobResult, RestoreSpec,
    SourceRestoreSpec, StepRequirement, action_work::Action, step_requirement::Work,
};
use holdfast_restore::{Owners, RestoreError, Snapshot, endpoint::Endpoint, restorer::ABSENT_DIR};
use std::{collections::BTreeSet, path::Path};

/// Maximum number of findings that the catalog keeps for a job.
const FINDINGS_MAX: usize = 16;

/// Returns one finding for each step that could not run. `steps` are in the plan's order.
pub(super) async fn run(context: &JobContext, steps: &[StepRequirement]) -> Result<JobResult> {
    let mut preflight = Preflight {
        context,
        recovery: None,
        built_standbys: BTreeSet::new(),
        projection: Projection::default(),
        endpoints: Vec::new(),
        obstacles: Vec::new(),
        warnings: Vec::new(),
    };
    let (mut findings, mut warnings) = (Vec::new(), Vec::new());
    for step in steps {
        if context.is_cancelled() {
            return Err(fault::interrupted("the job was cancelled"));
        }
        let outcome = match preflight.recovery.clone() {
            Some(consent) => Box::pin(preflight.check_recovery_step(step, consent)).await,
            None => preflight.check_step(step).await,
        };
        match outcome.map_err(or_interruption) {
            Ok(()) => {}
            // An unreachable controller is not a problem of the step.
            Err(error) if error.kind == ErrorKind::Interrupted => return Err(error),
            Err(error) => {
                // Hide the placeholder directory that `absent_target` adds to paths.
                let text = for_step(error)
                    .message_with_hint()
                    .replace(&format!("/{ABSENT_DIR}"), "");
                // If the dry run with an empty target failed with the same error, the target's content is not the
                // cause. Report the error once, as a failure rather than an obstacle.
                preflight.obstacles.retain(|obstacle| *obstacle != text);
                let (why, fix) = stored::split_remedy(&text);
                findings.push(finding(step.step.clone(), why, fix));
                // Without the consent to a recovery, every restore would only report a forbidden target.
                if step.step == STOP && preflight.recovery.is_none() {
                    break;
                }
            }
        }
        // Only the controller knows whether an earlier step may remove an obstacle.
        let subject = format!("{STEP_WARNING}{}", step.step);
        let obstacles = preflight
            .obstacles
            .drain(..)
            .map(|why| format!("{STEP_OBSTACLE}{why}"));
        findings.extend(obstacles.map(|why| CheckFinding::about(Code::StepObstacle, &subject, why)));
        warnings.extend(
            (preflight.warnings.drain(..)).map(|why| CheckFinding::about(Code::StepWarning, &subject, why)),
        );
    }
    Ok(succeeded(limit_findings(findings, warnings)))
}

/// Joins both lists into at most [`FINDINGS_MAX`] findings. Warnings are dropped first.
fn limit_findings(mut findings: Vec<CheckFinding>, mut warnings: Vec<CheckFinding>) -> Vec<CheckFinding> {
    warnings.truncate(FINDINGS_MAX.saturating_sub(findings.len()));
    findings.extend(warnings);
    if findings.len() > FINDINGS_MAX {
        let omitted = findings.split_off(FINDINGS_MAX - 1).len();
        findings.push(
            CheckFinding::about(
                Code::Problem,
                "(others)",
                format!("{omitted} more steps have problems"),
            )
            .with_fix("correct the listed ones and check again"),
        );
    }
    findings
}

/// The state of a preflight check, carried from step to step.
struct Preflight<'c> {
    context: &'c JobContext,
    /// Set once a step has begun the recovery of a lost host. It has the progress that the earlier steps would make.
    recovery: Option<Consent>,
    /// The names of the standbys that earlier steps build.
    built_standbys: BTreeSet<String>,
    /// The directories and disk space that the earlier steps will occupy.
    projection: Projection,
    /// The addresses of the servers that the earlier steps start.
    endpoints: Vec<Endpoint>,
    /// Why the current step would fail now, although an earlier step could change that.
    obstacles: Vec<String>,
    /// Other conditions that may keep the current step from succeeding.
    warnings: Vec<String>,
}

impl Preflight<'_> {
    async fn check_step(&mut self, step: &StepRequirement) -> Result<()> {
        match &step.work {
            Some(Work::Action(work)) => self.check_action(work, step.bytes).await,
            Some(Work::Restore(spec)) => self.check_file_restore(spec, step.bytes).await,
            Some(Work::ClusterRestore(spec)) => self.check_cluster_restore(spec, step.bytes).await,
            Some(Work::SourceRestore(spec)) if spec.target.starts_with('/') => {
                self.check_restore_to_directory(spec, step.bytes).await
            }
            Some(Work::SourceRestore(spec)) => self.check_restore_to_server(spec, step.bytes).await,
            None => Err(unsupported()),
        }
    }

    async fn check_action(&mut self, work: &ActionWork, bytes: u64) -> Result<()> {
        let (context, drill) = (self.context, work.drill.as_deref());
        match &work.action {
            Some(Action::Command(name)) if drill.is_none() && COMMANDS.contains(&name.as_str()) => {
                let mut consent = Consent::require(&context.config.state_dir)?;
                if name == STOP {
                    self.obstacles =
                        super::host::check(context, &mut consent, work.recovery.as_ref()).await?;
                    self.warnings = super::host::preview(self.recovery.insert(consent)).await?;
                }
                Ok(())
            }
            Some(Action::Command(name)) => {
                let section = actions::action(&context.config, name, drill)?;
                if let Some(plan) = drill {
                    actions::drill_location(&context.config, plan)?;
                }
                Ok(command::invocation(context, name, section, None).check()?)
            }
            Some(Action::Check(name)) => check::preflight(context, name, drill),
            Some(Action::BuildStandby(build)) => self.check_standby_build(build, drill, bytes).await,
            Some(Action::Promote(promote)) => {
                let section = standby(&context.config, &promote.name, drill)?;
                if self.built_standbys.contains(&promote.name) {
                    return Ok(());
                }
                self.warnings = promote::preflight(context, section, promote.force).await?;
                Ok(())
            }
            Some(Action::Preflight(_)) => Ok(()),
            None => Err(unsupported()),
        }
    }

    async fn check_file_restore(&mut self, spec: &RestoreSpec, bytes: u64) -> Result<()> {
        let (context, dir) = (self.context, Path::new(&spec.target));
        check_target(dir, &allowed_targets(context))?;
        let snapshot = self.open(&spec.snapshot).await?.snapshot;
        let source = &snapshot.root().clear.source;
        let mut dry_spec = spec.clone();
        let options = dry_spec.options.get_or_insert_default();
        options.dry_run = true;
        // A restore of selected paths has an unknown size, so no space is reserved for it.
        let bytes = if options.no_space_check || !spec.paths.is_empty() {
            0
        } else {
            bytes
        };
        // An in-place restore of files may write on top of the result of an earlier step.
        if !spec.in_place {
            self.check_overlap(dir).await?;
        }
        let mut outcome = require_complete(job::execute(context, source, &dry_spec).await);
        if self.record_if_obstacle(&outcome) {
            dry_spec.target = absent_target(dir);
            dry_spec.options.get_or_insert_default().no_space_check = true;
            outcome = require_complete(job::execute(context, source, &dry_spec).await);
        }
        let findings = outcome?.findings.into_iter();
        let extra = findings.filter(|finding| finding.code() == Code::ExtraPaths);
        self.warnings
            .extend(extra.map(|finding| format!("{}; {}", finding.why, finding.fix)));
        self.projection.add_files(&snapshot, spec);
        self.projection.reserve(dir, bytes)
    }

    async fn check_restore_to_directory(&mut self, spec: &SourceRestoreSpec, bytes: u64) -> Result<()> {
        let (context, dir) = (self.context, Path::new(&spec.target));
        check_target(dir, &allowed_targets(context))?;
        let snapshot = self.open(&spec.snapshot).await?.snapshot;
        let source = &snapshot.root().clear.source;
        let mut dry_spec = SourceRestoreSpec {
            dry_run: true,
            ..spec.clone()
        };
        self.check_overlap(dir).await?;
        let mut outcome = by_kind::execute(context, source, &dry_spec).await;
        if self.record_if_obstacle(&outcome) {
            dry_spec.target = absent_target(dir);
            dry_spec.no_space_check = true;
            outcome = by_kind::execute(context, source, &dry_spec).await;
        }
        let notes = outcome?
            .findings
            .into_iter()
            .filter(|note| note.code() == Code::TrialWarning);
        self.warnings.extend(notes.map(|note| note.why));
        self.projection.add(dir);
        self.projection
            .reserve(dir, if spec.no_space_check { 0 } else { bytes })
    }

    async fn check_restore_to_server(&mut self, spec: &SourceRestoreSpec, bytes: u64) -> Result<()> {
        let context = self.context;
        let snapshot = self.open(&spec.snapshot).await?.snapshot;
        let dry_spec = SourceRestoreSpec {
            dry_run: true,
            ..spec.clone()
        };
        match by_kind::execute(context, &snapshot.root().clear.source, &dry_spec).await {
            Ok(result) => {
                let notes = result.findings.into_iter();
                let notes = notes.filter(|note| note.code() == Code::Note);
                self.warnings.extend(notes.map(|note| note.why));
            }
            // An earlier step may start or prepare the server, but it repairs neither `agent.toml` nor the snapshot.
            Err(fault) if is_about_target(&fault) => {
                if fault.kind.is_transient() {
                    // Open the snapshot again to tell the causes apart: this fails if the controllers are unreachable,
                    // and succeeds if only the target server is.
                    self.open(&spec.snapshot).await?;
                }
                self.obstacles.push(for_step(fault).message_with_hint());
            }
            Err(error) => return Err(error),
        }
        match &context.config.scratch {
            Some(scratch) if !spec.no_space_check => self.projection.check_temporary_space(scratch, bytes),
            _ => Ok(()),
        }
    }

    async fn check_cluster_restore(&mut self, spec: &ClusterRestoreSpec, bytes: u64) -> Result<()> {
        check_target(Path::new(&spec.target), &allowed_targets(self.context))?;
        let opened = self.open(&spec.snapshot).await?;
        let backup = Backup::find(&opened.snapshot).await?;
        let backup = backup.ok_or_else(|| fault::invalid("the snapshot is not a PostgreSQL backup"))?;
        let source = &opened.snapshot.root().clear.source;
        let request = cluster::build_request(
            self.context,
            source,
            spec,
            spec.target.clone().into(),
            &opened,
            self.recovery.is_none(),
        )
        .await?;
        self.check_data_directory(&opened, &backup, request.clone(), &spec.tablespaces, bytes)
            .await?;
        if self.recovery.is_none() {
            holdfast_driver_postgres::jobs::configuration::needed(self.context, &opened.snapshot, spec)
                .await?;
        }
        if spec.instant {
            blocking(|| postgres::instant::check_mount().map_err(Fault::from)).await?;
        }
        if spec.start {
            check_server_programs(&backup).await?;
            let report = self.try_start(&opened.snapshot, &backup, request, None).await?;
            // The original server would be down in a disaster, unlike any other that uses the address.
            if report.is_original_running {
                self.warnings.extend(report.conflict());
            } else if !self.stops_postgres() {
                self.obstacles.extend(report.conflict());
            }
        }
        Ok(())
    }

    async fn check_standby_build(
        &mut self,
        build: &BuildStandbyAction,
        drill: Option<&str>,
        bytes: u64,
    ) -> Result<()> {
        self.built_standbys.insert(build.name.clone());
        let section = standby(&self.context.config, &build.name, drill)?;
        let (opened, backup) = standby::open(self.context, section, &build.snapshot).await?;
        check_server_programs(&backup).await?;
        let is_running = standby::is_already_running(section).await;
        if matches!(is_running, Ok(true)) {
            return Ok(());
        }
        let mut request = standby::request(self.context, section, build.timeline, &opened).await?;
        if self.record_if_obstacle(&is_running) {
            request.dir = absent_target(&section.data_dir).into();
        }
        self.check_data_directory(&opened, &backup, request.clone(), &[], bytes)
            .await?;
        let report = self
            .try_start(&opened.snapshot, &backup, request, section.options.clone())
            .await?;
        self.obstacles.extend(report.conflict());
        Ok(())
    }

    /// Checks the restore of a PostgreSQL data directory and its tablespaces by a dry run, and reserves `bytes` for it.
    async fn check_data_directory(
        &mut self,
        opened: &OpenSnapshot,
        backup: &Backup,
        request: Request,
        tablespace_mappings: &[String],
        bytes: u64,
    ) -> Result<()> {
        let tablespaces = postgres::tablespace_targets(backup, tablespace_mappings)?;
        let dirs: Vec<&Path> = (tablespaces.iter().map(|tablespace| tablespace.dir.as_path()))
            .chain([request.dir.as_path()])
            .collect();
        for tablespace in &tablespaces {
            check_target(&tablespace.dir, &allowed_targets(self.context))
                .map_err(|error| fault::invalid(format!("tablespace {}: {error}", tablespace.name)))?;
        }
        for dir in &dirs {
            self.check_overlap(dir).await?;
        }
        let mut outcome = cluster::dry_run(self.context, opened, backup, request.clone()).await;
        if self.record_if_obstacle(&outcome) {
            let with_empty_targets = Request {
                dir: absent_target(&request.dir).into(),
                tablespaces: (tablespaces.iter())
                    .map(|tablespace| format!("{}={}", tablespace.oid, absent_target(&tablespace.dir)).into())
                    .collect(),
                checks_space: false,
                ..request.clone()
            };
            outcome = cluster::dry_run(self.context, opened, backup, with_empty_targets).await;
        }
        outcome?;
        for dir in dirs {
            self.projection.add(dir);
        }
        self.projection
            .reserve(&request.dir, if request.checks_space { bytes } else { 0 })
    }

    /// Tries the start of a restored server. Its problems are obstacles, because an earlier step may provide a file or
    /// an address. The caller judges an address that is in use now.
    async fn try_start(
        &mut self,
        snapshot: &Snapshot,
        backup: &Backup,
        request: Request,
        options: Option<String>,
    ) -> Result<TrialReport> {
        let trial = StartTrial {
            request,
            options,
            owners: Owners::ByName,
            is_provided: Box::new(self.projection.coverage()),
        };
        let mut report = (postgres::try_start(snapshot, backup, trial).await)?;
        if !report.log.is_empty() {
            tracing::warn!(server_log = report.log, "the trial start of PostgreSQL failed");
        }
        self.obstacles.append(&mut report.problems);
        self.warnings.append(&mut report.warnings);
        let is_claimed = |own: &&Endpoint| self.endpoints.iter().any(|earlier| earlier.conflicts_with(own));
        let claimed = report.endpoints.iter().find(is_claimed).map(|address| {
            format!("the server of an earlier step also uses {address}; restore one of them on another host")
        });
        self.obstacles.extend(claimed);
        self.endpoints.append(&mut report.endpoints);
        Ok(report)
    }

    /// If `outcome` failed because of the present content of the target, records an obstacle and returns `true`. The
    /// caller then repeats the dry run with an empty target, to find the problems that remain if an earlier step clears
    /// the target.
    fn record_if_obstacle<T>(&mut self, outcome: &Result<T>) -> bool {
        let kinds = [ErrorKind::Conflict, ErrorKind::NoSpace];
        let obstacle = outcome.as_ref().err().filter(|error| kinds.contains(&error.kind));
        self.obstacles
            .extend(obstacle.map(|fault| for_step(fault.clone()).message));
        obstacle.is_some()
    }

    /// Checks whether a target overlaps those of the earlier steps, which a dry run cannot see.
    async fn check_overlap(&mut self, dir: &Path) -> Result<()> {
        match self.projection.overlap(dir).await? {
            Some(Overlap::Occupied(text)) => self.obstacles.push(text),
            Some(Overlap::Unknown(text)) => self.warnings.push(text),
            None => {}
        }
        Ok(())
    }

    /// Opens a snapshot. Fails if the agent cannot read it or lacks its keys.
    async fn open(&self, snapshot: &[u8]) -> Result<OpenSnapshot> {
        let id = SnapshotId::try_from(snapshot).map_err(fault::invalid)?;
        restore_job::open(self.context, id).await
    }
}

/// Turns an incomplete restore into an error, because a step fails if its restore omits paths.
fn require_complete(outcome: Result<JobResult>) -> Result<JobResult> {
    let result = outcome?;
    if result.error.is_empty() {
        return Ok(result);
    }
    Err(fault::conflict(result.error))
}

/// Returns a nonexistent path below `dir`, which a dry run treats like `dir` after it has been emptied.
fn absent_target(dir: &Path) -> String {
    dir.join(ABSENT_DIR).display().to_string()
}

async fn check_server_programs(backup: &Backup) -> Result<()> {
    let major = backup.manifest.version;
    let current_user = RunAs::current();
    blocking(move || promote::installed_programs_dir(major, current_user).map(drop)).await
}

fn unsupported() -> Fault {
    fault::invalid("this agent does not support that kind of step; upgrade it")
}

/// Whether the dry run of a restore into a server failed because of that server.
fn is_about_target(fault: &Fault) -> bool {
    match fault.kind {
        ErrorKind::Corrupt | ErrorKind::Interrupted => false,
        ErrorKind::Invalid | ErrorKind::Denied => fault.downcast::<RestoreError>().is_some(),
        _ => true,
    }
}
