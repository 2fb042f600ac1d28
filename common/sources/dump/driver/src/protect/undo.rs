//! Plans `--undo` for a server that is reached through a URL. The slots are all that the set-up has created on it.

use super::{
    login::Login,
    saved::{Saved, Scope},
};
use crate::source::{self, DumpHost};
use holdfast_core::{ErrorKind, Result, SourceRef, fault};
use holdfast_driver_postgres::{
    source::hosts::{Hosts, Records},
    update_ignored_slots,
};
use holdfast_engine::setup::protect::{host::LocalHost, plan::Plan, record::Record, refusal, withdrawal};
use holdfast_net::retry::Backoff;
use std::{path::Path, time::Duration};

/// How long to wait for the agent to release a slot.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn plan<'a>(
    host: &'a LocalHost,
    record: &Record,
    saved: Saved,
    given_password: Option<&Path>,
) -> Result<Plan<'a>> {
    let agent = (record.agent.as_ref()).ok_or_else(|| fault::invalid("the record lacks the agent's name"))?;
    let names = saved.sources.iter().map(|source| source.name.clone());
    let others = Vec::from_iter(names.filter(|name| *name != record.name));
    let mut plan = withdrawal::plan_with(host, record, &others).await?;
    let password_file = host.file(&record.name, "password");
    let password = given_password.or(Some(password_file.as_path()).filter(|file| file.exists()));
    let login = Login::new(&saved.remote, password, false)?;
    let if_gone = format!(
        "; if the server no longer exists, remove {} and {}",
        password_file.display(),
        host.file(&record.name, "record").display()
    );
    let mut slots = Vec::new();
    for own in &saved.sources {
        let source = SourceRef {
            agent: agent.clone(),
            source: own.name.clone(),
        };
        slots.extend(slot_name(&own.scope, &source));
        if let Some(found) = Records::new(Some(&host.config.state_dir), &source).abandoned_slots() {
            plan.note(format!("The {}: {}; {}", found.what, found.why, found.fix));
        }
        // The password is saved before any slot is created, and removed after the last one is dropped.
        if password.is_some() || !saved.has_password {
            drop_slot(&mut plan, &login, &own.scope, source, &if_gone);
        } else if let Some(slot) = slot_name(&own.scope, &source) {
            plan.note(format!("No password is saved, so the server is not contacted. If you have deleted that file, add --password-file, or run: SELECT pg_drop_replication_slot('{slot}');"));
        }
    }
    update_ignored_slots(&mut plan, &saved.remote.addresses()?, Vec::new(), slots).await?;
    host.remove(&mut plan, &record.name, &["password", "record"]);
    Ok(plan)
}

/// The name of a source's slot, if it has one.
pub(super) fn slot_name(scope: &Scope, source: &SourceRef) -> Option<String> {
    (*scope != Scope::Dumps).then(|| source::slot_name(source))
}

/// Adds the step that drops a source's slot. The agent must have lost the source's section, so that it cannot create
/// the slot again. `advice` is appended to the hint of a failure.
pub(super) fn drop_slot(plan: &mut Plan<'_>, login: &Login, scope: &Scope, source: SourceRef, advice: &str) {
    let Some(slot) = slot_name(scope, &source) else {
        return;
    };
    let (login, is_physical) = (login.clone(), *scope == Scope::Cluster);
    let next = format!(
        "the slot {slot} may still retain WAL, so repeat the command, with --password-file if the password has changed{advice}"
    );
    plan.step(
        format!("Drop the replication slot {slot} if it exists"),
        async move {
            let mut backoff = Backoff::within(RELEASE_TIMEOUT);
            loop {
                let result = if is_physical {
                    Hosts::physical(&login.cluster(), "", &source, None)?
                        .drop_slots()
                        .await
                } else {
                    DumpHost::all(&login.server()?, None, &source, None)
                        .drop_slots()
                        .await
                };
                match result {
                    Err(error) if error.kind == ErrorKind::Conflict && backoff.pause().await => {}
                    result => return result.map_err(|error| refusal(error.kind, error.to_string(), next)),
                }
            }
        },
    );
}
