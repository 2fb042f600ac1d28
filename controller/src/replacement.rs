//! The state of a controller that replaces a lost one, while `holdfastctl replace-controller` merges the stores.
//!
//! The command keeps its plan in the identity directory, and removes it when it has finished.
//!
//! **Architecture invariant.** While the plan exists, the catalog may lack a revocation or a hold that another store
//! knows. The controller therefore serves only the administrator who runs the command, and runs no duty.

use crate::{
    catalog::{durable, model::ReplicaRecord},
    error::{Error, Result},
};
use holdfast_core::{ErrorKind, Fault, Name};
use holdfast_net::{
    Identity, Role,
    replacement::{PLAN_FILE, Plan, SecondaryStore},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// How often the controller checks whether the command has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns `None` unless a replacement is unfinished.
pub(crate) fn load_plan(identity_dir: &Path) -> Result<Option<Plan>> {
    let path = identity_dir.join(PLAN_FILE);
    let plan = durable::read(&path)?.map(|bytes| serde_json::from_slice(&bytes));
    plan.transpose()
        .map_err(|error| Error::corrupt(path.display().to_string(), error.to_string()))
}

/// The record of a secondary store that this controller has not used yet.
pub(crate) fn store_record(store: &SecondaryStore) -> ReplicaRecord {
    ReplicaRecord {
        name: store.name.clone(),
        id: store.id,
        document: store.document.clone(),
        marks: BTreeMap::new(),
        scrubbed_day: 0,
        locked_until: 0,
        stamp: None,
        contested_at: 0,
    }
}

/// Holds back clients and duties until the replacement has finished.
pub(crate) struct Gate {
    plan_file: PathBuf,
    /// The name and incarnation of the administrator who runs the command.
    admin: Option<(Name, u32)>,
    is_open: AtomicBool,
}

impl Gate {
    pub fn load(identity_dir: &Path) -> Result<Self> {
        let admin = load_plan(identity_dir)?.map(|plan| (plan.admin, plan.admin_incarnation));
        Ok(Self {
            plan_file: identity_dir.join(PLAN_FILE),
            is_open: admin.is_none().into(),
            admin,
        })
    }

    fn is_open(&self) -> bool {
        if !self.is_open.load(Ordering::Relaxed) && matches!(self.plan_file.try_exists(), Ok(false)) {
            self.is_open.store(true, Ordering::Relaxed);
        }
        self.is_open.load(Ordering::Relaxed)
    }

    /// Whether this process started during a replacement.
    pub fn was_closed(&self) -> bool {
        self.admin.is_some()
    }

    /// Refuses a client that must wait. Agents retry after this error.
    pub fn admit(&self, identity: &Identity) -> std::result::Result<(), Fault> {
        let is_replacing_admin = self.admin.as_ref().is_some_and(|(name, incarnation)| {
            identity.role == Role::Admin && identity.name == *name && identity.incarnation >= *incarnation
        });
        if is_replacing_admin || self.is_open() {
            return Ok(());
        }
        let text = "this controller replaces a lost one, and has not merged all stores yet";
        Err(Fault::new(ErrorKind::Unavailable, text)
            .with_hint("wait for `holdfastctl replace-controller`, or repeat it if it was interrupted"))
    }

    /// Runs `task` once the replacement has finished.
    pub async fn then<T>(self: Arc<Self>, task: impl Future<Output = T>) -> T {
        while !self.is_open() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        task.await
    }
}
