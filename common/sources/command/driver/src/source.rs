//! The source kind `command`, which backs up the standard output of a command that is configured in `agent.toml`.
//!
//! A job supplies only the name of a `[command.NAME]` section. It cannot add arguments or variables.

mod output;

use crate::{Driver, restore::CommandRestorer};
use async_trait::async_trait;
use holdfast_command_spec::Settings;
use holdfast_core::{Code, ErrorKind, Fault, Name, Result, SourceRef, fault};
use holdfast_engine::{
    config::commands::CommandConfig,
    driver::{AgentDriver, RestoreRequest},
    engine::Outcome,
    job_context::JobContext,
    sources::{
        Work,
        hooks::finding,
        interface::{Capture, SourceKind},
        writer::SnapshotWriter,
    },
};
use holdfast_proto::v1::CheckFinding;
use holdfast_restore::{
    command::{Invocation, Process},
    restorer::Restorer,
};
use output::Output;
use std::{
    pin::pin,
    process::Stdio,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// Extra time after the timeout, in which a command that is still running is terminated and reports the timeout itself.
const UPLOAD_GRACE: Duration = Duration::from_secs(4);

impl AgentDriver for Driver {
    fn open(&self, work: Work) -> Result<Box<dyn SourceKind>> {
        let Settings {} = work.settings()?;
        Ok(Box::new(Command))
    }

    fn restorer(&self, request: RestoreRequest<'_>) -> Result<Option<Box<dyn Restorer>>> {
        let restorer = restorer(request.context, request.source(), request.server)?;
        Ok(Some(Box::new(restorer)))
    }
}

struct Command;

#[async_trait]
impl SourceKind for Command {
    async fn prepare(&self, context: &JobContext, source: &SourceRef) -> Result<Box<dyn Capture>> {
        let backup = Backup::new(context, source)?;
        backup.invocation.check()?;
        Ok(Box::new(backup))
    }

    /// Checks the configured commands without running them.
    async fn check(&self, context: &JobContext, source: &SourceRef) -> Result<Vec<CheckFinding>> {
        let Backup {
            config, invocation, ..
        } = Backup::new(context, source)?;
        let mut invocations = vec![invocation];
        let needs_scratch = config.restore.is_some() || config.test.is_some();
        let lacks_scratch = (needs_scratch && context.config.scratch.is_none()).then(|| {
            CheckFinding::about(
                Code::Problem,
                "scratch",
                "the restore and test commands need temporary space",
            )
            .with_fix("set scratch = \"/var/lib/holdfast-scratch\" before the first section of agent.toml")
        });
        for (step, command_line) in [("restore", &config.restore), ("test", &config.test)] {
            let Some(command_line) = command_line else {
                continue;
            };
            let mut invocation = config.invocation(context.state.dir(), &source.source, step, command_line);
            // The restore service runs these with other privileges, so only the program is checked.
            invocation.isolation = None;
            invocations.push(invocation);
        }
        Ok(invocations
            .iter()
            .filter_map(finding)
            .chain(lacks_scratch)
            .collect())
    }
}

/// One run of a source's backup command.
#[derive(Clone)]
struct Backup {
    config: CommandConfig,
    invocation: Invocation,
    /// The path in the snapshot at which the output is stored.
    path: String,
    /// A note on the messages that the command printed, which is set after it has run.
    note: Option<String>,
}

impl Backup {
    fn new(context: &JobContext, source: &SourceRef) -> Result<Self> {
        context.state.membership.check_owns(source)?;
        let name = &source.source;
        let config = context.config.command.get(name);
        let Some((config, command_line)) = config.and_then(|config| Some((config, config.backup.as_ref()?)))
        else {
            return Err(missing_command(name.as_str(), "backup"));
        };
        Ok(Self {
            invocation: config.invocation(context.state.dir(), name, "backup", command_line),
            path: format!("/{}", config.file.as_deref().unwrap_or(name.as_str())),
            config: config.clone(),
            note: None,
        })
    }
}

#[async_trait]
impl Capture for Backup {
    async fn read(&mut self, writer: &SnapshotWriter<'_>) -> Result<Outcome> {
        let (backup, cancel) = (self.clone(), Arc::clone(&writer.context.cancel));
        let upload = writer.streams(move |streams| {
            let process = Process::start(&backup.invocation, Stdio::null(), true, &cancel)?;
            let mut output = Output::new(process, &backup.config);
            let stored = streams.stream(&backup.path, &mut output);
            // If the command failed, report its error instead of the generic read error that it caused.
            if let Some(failure) = output.failure.take() {
                return Err(failure);
            }
            stored?;
            Ok(output.process.messages_note())
        });
        // `Process` enforces the timeout only while its output is being read. This outer timeout covers a blocked
        // upload, and the time after the output has ended.
        let (mut upload, limit) = (pin!(upload), self.config.timeout());
        let Ok(stored) = tokio::time::timeout(limit.saturating_add(UPLOAD_GRACE), &mut upload).await else {
            writer.context.cancel.store(true, Ordering::Relaxed);
            let _ = upload.await;
            let message = format!(
                "{} exceeded its timeout of {} s while its output was being uploaded; check the connection to the controllers, or raise `timeout`",
                self.invocation.label,
                limit.as_secs_f64()
            );
            return Err(fault::external(ErrorKind::Timeout, message));
        };
        let (outcome, note) = stored?;
        self.note = note;
        Ok(outcome)
    }

    fn notes(&self) -> Vec<String> {
        Vec::from_iter(self.note.clone())
    }
}

/// The restorer for a snapshot of `source`. It runs the `restore` command of the section `into`.
/// Without `into`, it can only test the snapshot.
fn restorer(context: &JobContext, source: &SourceRef, into: Option<&str>) -> Result<CommandRestorer> {
    let (sections, state_dir) = (&context.config.command, context.state.dir());
    // The command is usually a database client, which executes its input. A controller must therefore not be able to
    // feed it arbitrary snapshots.
    let accepts = |name: &Name, config: &CommandConfig| match &config.restore_from {
        Some(sources) => sources.contains(source),
        None => source.agent == context.state.membership.name && source.source == *name,
    };
    let Some(into) = into else {
        // Prefer the `test` command of the section that is named like the source.
        let own_section = sections.get_key_value(&source.source);
        let test_command = own_section
            .into_iter()
            .chain(sections)
            .find_map(|(name, config)| {
                let command_line = config.test.as_ref()?;
                accepts(name, config).then(|| config.invocation(state_dir, name, "test", command_line))
            });
        return Ok(CommandRestorer::testing(test_command));
    };
    let name: Name = into.parse().map_err(fault::invalid)?;
    let config = sections.get(&name);
    let Some((config, command_line)) = config.and_then(|config| Some((config, config.restore.as_ref()?)))
    else {
        return Err(missing_command(name.as_str(), "restore"));
    };
    if !accepts(&name, config) {
        return Err(fault::denied(format!(
            "[command.{name}] does not accept snapshots of {source}; add it to `restore_from` in agent.toml and reload the agent"
        )));
    }
    // Terminating a slow restore would leave its target half restored.
    Ok(CommandRestorer::restoring(Invocation {
        timeout: None,
        ..config.invocation(state_dir, &name, "restore", command_line)
    }))
}

fn missing_command(name: &str, step: &str) -> Fault {
    fault::denied(format!(
        "agent.toml has no `{step}` command in a section [command.{name}]; add it and reload the agent"
    ))
}
