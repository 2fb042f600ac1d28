//! Runs the command of an `[action.NAME]` section.

use crate::restore::test_restore::drill::{access, directory};
use holdfast_core::{Result, fault};
use holdfast_engine::{
    blocking::blocking,
    config::{
        actions::{self, ActionConfig},
        commands::Interval,
    },
    job_context::JobContext,
};
use holdfast_net::durable;
use holdfast_restore::{
    command::{Invocation, Isolation, Process},
    scratch_processes::Mark,
};
use std::{
    fs::{File, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The directory below `state_dir` for the output of commands.
const LOG_SUBDIR: &str = "actions";
const NO_ACCESS_HINT: &str =
    "; its user cannot reach the restored files and servers unless the section has `drill_access = true`";

/// Runs the command and waits for it to exit. If it succeeds, the processes that it started keep running. `drill` is
/// the name of the plan if the command runs in a drill.
pub(super) async fn run(
    context: &JobContext,
    name: &str,
    drill: Option<&str>,
    timeout: Option<Duration>,
) -> Result<String> {
    let section = actions::action(&context.config, name, drill)?;
    let mut invocation = invocation(context, name, section, timeout);
    let summary = format!("{} succeeded", invocation.label);
    let drill = drill
        .map(|plan| actions::drill_location(&context.config, plan))
        .transpose()?;
    let (log, cancel) = (log_path(context, name), Arc::clone(&context.cancel));
    let has_access = section.drill_access;
    blocking(move || {
        invocation.check()?;
        let mut hint = "";
        if let Some((scratch, plan)) = drill {
            let dir = directory::create(&scratch, &plan)?;
            match invocation.user()? {
                Some(user) if has_access => access::grant(&scratch, &plan, user.uid)?,
                Some(_) => hint = NO_ACCESS_HINT,
                None => {}
            }
            // The cleanup after a drill stops every process that has this mark.
            invocation.mark(Mark::of(&dir).map_err(fault::io_at("inspect", &dir))?);
            if let Some(isolation) = &mut invocation.isolation {
                let variables = &mut isolation.env.0;
                variables.insert("HOLDFAST_DRILL_DIR".into(), dir.display().to_string());
            }
            invocation.working_dir = Some(dir);
        }
        tracing::info!("running {}", invocation.label);
        let process = Process::start_logged(&invocation, open_log(&log)?, &cancel)?;
        process.wait().map_err(|error| {
            let message = format!("{error}; its output is in {} on that host{hint}", log.display());
            fault::external(error.kind, message)
        })
    })
    .await?;
    Ok(summary)
}

/// Builds the invocation of a section's command. The shorter of the step's and the section's timeout applies.
pub(super) fn invocation(
    context: &JobContext,
    name: &str,
    section: &ActionConfig,
    timeout: Option<Duration>,
) -> Invocation {
    let section_timeout = section.timeout.map(|Interval(timeout)| timeout);
    Invocation {
        label: format!("the command of [action.{name}]"),
        line: section.run.clone(),
        working_dir: Some("/".into()),
        timeout: Some(
            section_timeout
                .into_iter()
                .chain(timeout)
                .min()
                .unwrap_or(DEFAULT_TIMEOUT),
        ),
        isolation: Some(Isolation {
            user: section.user.clone(),
            env: section.env.clone(),
            env_files: section.env_files.clone(),
            messages_file: log_path(context, name),
        }),
    }
}

pub(super) fn log_path(context: &JobContext, name: &str) -> PathBuf {
    context.state.dir().join(LOG_SUBDIR).join(format!("{name}.log"))
}

/// Opens and truncates the log. It is opened for appending, because a daemon from an earlier run may still write to it.
pub(super) fn open_log(path: &Path) -> Result<File> {
    path.parent().map_or(Ok(()), durable::create_private_dir)?;
    let opened = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(durable::PRIVATE_FILE)
        .open(path);
    let emptied = opened.and_then(|file| file.set_len(0).map(|()| file));
    emptied.map_err(fault::io_at("open", path))
}
