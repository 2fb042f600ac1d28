//! The built-in commands of the recovery of a lost host. Each can be repeated.

use super::command;
use crate::restore::{
    consent::{Consent, Stage},
    host::{
        agent_settings,
        data::server_of,
        services::{self, list},
        start, surroundings,
    },
};
use holdfast_core::{Fault, Result, fault, shell};
use holdfast_engine::{blocking::blocking, job_context::JobContext, running::RunningAgent};
use holdfast_net::durable;
use holdfast_policy::host_recovery::{START_DATABASES, START_SERVICES, STOP};
use holdfast_proto::v1::HostRecovery;
use holdfast_restore::command::{CommandLine, Invocation, Process};
use std::{path::Path, sync::Arc, time::Duration};

/// Maximum size of the output of `protect` that is searched for its problems.
const LOG_MAX: usize = 4 << 20;

pub(super) async fn run(
    context: &JobContext,
    name: &str,
    recovery: Option<&HostRecovery>,
    timeout: Option<Duration>,
) -> Result<String> {
    let mut consent = Consent::require(&context.config.state_dir)?;
    match (name, consent.progress.stage) {
        (STOP, _) => {
            let obstacles = check(context, &mut consent, recovery).await?;
            if !obstacles.is_empty() {
                return Err(fault::conflict(obstacles.join(". ")));
            }
            consent.progress.aside = consent.aside_root().join(context.job.to_string());
            blocking(move || stop(consent)).await
        }
        (START_DATABASES, Stage::Restoring | Stage::Started) => {
            blocking(move || start::databases(consent)).await
        }
        (START_SERVICES, Stage::Started) => blocking(move || start::services(&consent)).await,
        (_, Stage::Started) => protect(context, consent, name, timeout).await,
        _ => Err(fault::conflict(
            "the earlier steps of the recovery have not run on this host",
        )),
    }
}

/// Compares this host with the lost one, and returns the differences that need a decision.
pub(super) async fn check(
    context: &JobContext,
    consent: &mut Consent,
    recovery: Option<&HostRecovery>,
) -> Result<Vec<String>> {
    consent.require_unused()?;
    let recovery = recovery.ok_or_else(|| fault::unsupported("upgrade the controllers to recover a host"))?;
    surroundings::load(context, consent, recovery).await?;
    let config = Arc::clone(&context.config);
    let consent = consent.clone();
    blocking(move || Ok(surroundings::obstacles(&config, &consent))).await
}

/// Returns warnings about the services that the recovery would stop, or would not start.
pub(super) async fn preview(consent: &mut Consent) -> Result<Vec<String>> {
    let owned = consent.clone();
    consent.progress.cleared.clear();
    let (found, held) = blocking(move || {
        let held = start::held(&owned)
            .into_iter()
            .filter(|(_, lacks)| !lacks.is_empty());
        let held = Vec::from_iter(held.map(|(unit, lacks)| {
            let lacks = Vec::from_iter(lacks.iter().map(|path| path.to_string_lossy()));
            format!(
                "{unit} will not be started, because no restored source has {}",
                lacks.join(", ")
            )
        }));
        Ok((services::find(&owned)?, held))
    })
    .await?;
    consent.progress.stopped.extend(found);
    let stopped = &consent.progress.stopped;
    let is_known = |unit: &String| {
        stopped.contains_key(unit)
            || consent
                .lost_services()
                .is_some_and(|lost| lost.units.installed.contains(unit))
    };
    let unknown = (consent.scope.services.iter()).filter(|name| !is_known(&services::full_name(name)));
    let mut warnings = vec![format!("the recovery stops {}", list(stopped.keys()))];
    warnings.extend(held);
    warnings.extend(
        unknown.map(|name| format!("there is no service {name}, unless the recovery restores its unit")),
    );
    Ok(warnings)
}

fn stop(mut consent: Consent) -> Result<String> {
    consent.progress.stage = Stage::Restoring;
    consent.progress.cleared.clear();
    consent.progress.begun.clear();
    consent.progress.has_surroundings = false;
    services::stop(&mut consent, &[])?;
    // An abandoned run may have started servers.
    for (dir, kind) in std::mem::take(&mut consent.progress.servers) {
        server_of(&kind).map_or(Ok(()), |server| server.stop(&dir))?;
    }
    consent.save_progress()?;
    services::block(&consent)?;
    surroundings::prepare(&consent)?;
    Ok(format!(
        "stopped {}; replaced files go to {}",
        list(consent.progress.stopped.keys()),
        consent.progress.aside.display()
    ))
}

/// Runs `protect recovered`, which allows only the data that this host has restored.
async fn protect(
    context: &JobContext,
    mut consent: Consent,
    name: &str,
    timeout: Option<Duration>,
) -> Result<String> {
    let state_dir = context.config.state_dir.clone();
    let agent = RunningAgent::find(&state_dir)
        .ok_or_else(|| fault::conflict("the agent was not found; restart it"))?;
    let program = std::env::current_exe().map_err(fault::io_at("find", Path::new("holdfast-agent")))?;
    let [program, config] = [&program, &agent.config].map(|path| shell::quoted(&path.to_string_lossy()));
    let settings = consent.lost_services().map(|lost| lost.agent.clone());
    let declines_restores = settings
        .iter()
        .any(|settings| settings.restore_targets.is_empty());
    let option = if declines_restores { " --no-restore" } else { "" };
    let invocation = Invocation {
        label: "`holdfast-agent protect recovered`".into(),
        line: CommandLine::script(&format!(
            "exec {program} protect recovered --yes --config {config}{option}"
        ))
        .map_err(fault::internal)?,
        working_dir: Some("/".into()),
        timeout,
        isolation: None,
    };
    let (log, cancel) = (command::log_path(context, name), Arc::clone(&context.cancel));
    blocking(move || {
        if let Some(settings) = &settings {
            agent_settings::restore(&consent, settings, &agent.config)?;
        }
        consent.progress.allows_backups = true;
        consent.save_progress()?;
        if let Err(error) = Process::start_logged(&invocation, command::open_log(&log)?, &cancel)?.wait() {
            let output = durable::read_text(&log, LOG_MAX).unwrap_or_default();
            let start = output
                .find("NOT PROTECTED: ")
                .or_else(|| output.rfind("holdfast-agent: "));
            let problems = start.map_or_else(
                || error.to_string(),
                |start| Vec::from_iter(output[start..].split_whitespace()).join(" "),
            );
            return Err(Fault::new(
                error.kind,
                format!("the data is restored, but see {}: {problems}", log.display()),
            ));
        }
        if let Some(settings) = &settings {
            agent_settings::allow_undos(settings, &agent.config)?;
        }
        Consent::revoke(&state_dir)?;
        Ok("the restored data is protected".into())
    })
    .await
}
