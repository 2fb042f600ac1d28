//! Obtains the inventory of this host for a backup.

use crate::restore::{
    host::{inventory, tools::has_systemd},
    service::RestoreService,
};
use holdfast_core::{ErrorKind, Fault, Result, SourceRef, fault, unix_millis};
use holdfast_engine::{config::Config, job_context::JobContext, sources::hooks};
use holdfast_inventory::Inventory;
use std::{sync::Arc, time::Duration};

/// How long a backup waits for the inventory.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Lets backups that start together share one reading.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Returns `None` for the source of another host, without systemd, and after a failure, which never fails the backup.
pub(super) async fn for_backup(
    context: &JobContext,
    source: &SourceRef,
    service: Option<&RestoreService>,
) -> Option<Inventory> {
    if source.agent != context.state.membership.name || !has_systemd() {
        return None;
    }
    let now = || unix_millis(holdfast_core::now());
    let requested_at = now();
    let saved = || inventory::saved(&context.config.state_dir);
    let current = async {
        let _turn = TURN.lock().await;
        let is_recent = |saved: &Inventory| (requested_at..=now()).contains(&saved.taken_at);
        // While a hook has stopped an application, the earlier inventory is the true one.
        if let Some(saved) = saved().filter(|saved| is_recent(saved) || hooks::is_any_pending(&context.state))
        {
            return Ok(Some(saved));
        }
        match service {
            Some(service) => service.save_inventory(&context.state.membership).await?,
            None => save(Arc::clone(&context.config)).await?,
        }
        Ok(saved())
    };
    let outcome = tokio::time::timeout(TIMEOUT, current)
        .await
        .unwrap_or_else(|_| Err(timed_out()));
    let mut inventory = outcome
        .inspect_err(|error| tracing::warn!(%error, "the backup has no inventory of this host"))
        .ok()??;
    for (followed, standbys) in context.state.followers.standbys() {
        if followed.agent == source.agent {
            inventory.standbys.insert(followed.source.to_string(), standbys);
        }
    }
    Some(inventory)
}

/// Reads the inventory on a thread that does not delay the exit of this process if a file system hangs.
pub(super) async fn save(config: Arc<Config>) -> Result<()> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name("inventory".into());
    thread
        .spawn(move || sender.send(inventory::save(&config)))
        .map_err(fault::internal)?;
    let outcome = tokio::time::timeout(TIMEOUT, receiver)
        .await
        .map_err(|_| timed_out())?;
    outcome.map_err(fault::internal)?
}

fn timed_out() -> Fault {
    Fault::new(ErrorKind::Timeout, "reading it has timed out")
}
