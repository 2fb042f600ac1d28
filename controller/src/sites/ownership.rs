//! One cluster at a time writes to a further store. A rebuilt cluster shares its vaults with the old one, which may still run: each
//! would delete packs that the other counts on. So a store changes hands only when an operator claims it.

use super::{Sites, location, placement::primary_sites, replica::Replica};
use crate::{
    catalog::{
        Actor, Command, Queries as _,
        model::{ReplicaChange, ReplicaRecord},
    },
    error::{Error, Result},
};
use holdfast_core::{ErrorKind, Name};
use holdfast_policy::StoreDocument;
use holdfast_store::{Owner, Store};

impl Replica {
    /// An error unless this cluster may write and delete there now.
    pub(super) async fn check_owner(&self, store: &dyn Store) -> Result<()> {
        let owner = store.owner().await?;
        self.state.lock().is_foreign = !owner.admits(self.cluster);
        let why = match owner {
            _ if owner.admits(self.cluster) => return Ok(()),
            Owner::Cluster(other) => format!("it belongs to cluster {other}"),
            Owner::Nobody | Owner::Damaged => "its owner file is damaged".into(),
        };
        let text = format!(
            "{why}, so nothing is copied or deleted there; if no other cluster should use it: holdfastctl store claim {}",
            self.document.name
        );
        Err(Error::refused(ErrorKind::Conflict, text))
    }
}

impl Sites {
    /// Makes this cluster the owner of a store.
    pub(crate) async fn claim(&self, actor: Actor, name: &Name) -> Result<()> {
        let replica = self.replica(name)?;
        if !replica.open().await?.owner().await?.admits(replica.cluster) {
            location::claim(&replica.document, replica.id, replica.cluster).await?;
        }
        let command = Command::Replica(ReplicaChange::Claim { name: name.clone() });
        self.catalog.propose(actor, None, command).await?;
        replica.close().await;
        self.attach(&replica).await?;
        self.reloaded.notify_one();
        Ok(())
    }

    /// Adds the stores of an earlier catalog without claiming them, and returns their names.
    pub(crate) async fn take_over(&self, actor: &Actor, old: Vec<ReplicaRecord>) -> Result<Vec<String>> {
        let (view, mut added) = (self.catalog.view(), Vec::new());
        let primary = primary_sites(&view)?;
        for ReplicaRecord {
            name, id, document, ..
        } in old
        {
            // Nobody signed the catalog's copy.
            let is_valid = serde_json::from_str::<StoreDocument>(&document).is_ok_and(|store| {
                store.check().is_ok() && store.name == name && !primary.contains(&store.site)
            });
            let is_known = view
                .replicas()?
                .iter()
                .any(|known| known.id == id || known.name == name);
            if is_valid && !is_known && id != self.primary.id() {
                added.push(name.to_string());
                let command = Command::Replica(ReplicaChange::Put { name, id, document });
                self.catalog.propose(actor.clone(), None, command).await?;
                self.reload()?;
            }
        }
        Ok(added)
    }
}
