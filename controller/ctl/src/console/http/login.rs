//! The console's connection to the cluster, and the rights of its credentials.
//!
//! A role belongs to a certificate. To change it, an administrator revokes the user and creates it again, so the personal
//! console follows the credentials in its configuration directory.

use super::access::Rights;
use crate::{
    cluster::{Cluster, Control},
    context::Context,
};
use holdfast_net::Identity;
use holdfast_proto::v1;
use std::{sync::OnceLock, time::Duration};

/// How long a page waits for the role.
const ROLE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Login {
    pub(super) cluster: Cluster,
    /// Empty until a controller has reported the role.
    rights: OnceLock<Rights>,
}

impl Login {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            rights: OnceLock::new(),
        }
    }

    /// Everything is offered while the role is unknown.
    pub(super) fn rights(&self) -> Rights {
        let known = self.rights.get().copied();
        known.unwrap_or_else(|| Rights::of_role("admin"))
    }

    /// Asks for the role of a user, unless it is known.
    pub(super) async fn learn_role(&self) {
        if self.rights.get().is_some() || !self.cluster.context.is_user() {
            return;
        }
        let request = v1::ListRequest::default();
        let call = self.cluster.call(Control::list_members, &request);
        if let Ok(Ok(answer)) = tokio::time::timeout(ROLE_TIMEOUT, call).await {
            self.rights.get_or_init(|| Rights::of_role(&answer.caller_role));
        }
    }

    /// Connects again if the directory has new credentials of the same user. After a failure, the next request tries
    /// again.
    pub(super) async fn renewed(&self) -> Option<Self> {
        let present = &self.cluster.context;
        if !present.is_user() {
            return None;
        }
        let stored = Context::load(present.dir.clone()).ok()?;
        if !is_reissued(present.tls.identity(), stored.tls.identity()) {
            return None;
        }
        let connected = Box::pin(Cluster::connect(stored, crate::report::notices())).await;
        connected.ok().map(Self::new)
    }
}

fn is_reissued(old: &Identity, new: &Identity) -> bool {
    old.cluster == new.cluster && old.actor() == new.actor() && old.incarnation != new.incarnation
}
