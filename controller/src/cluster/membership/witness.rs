//! A witness votes and keeps the log and the catalog. It has no store and no issuing CA, and never becomes active.

use super::directory::MemberFile;
use crate::{
    catalog::model::CLUSTER_LEVEL,
    cluster::{
        leadership::supervisor::{check_not_retired, hand_over},
        member::LocalMember,
        watch::TICK,
    },
    config::Config,
    error::{Error, Result},
    raft::Node,
};
use holdfast_core::StoreId;
use holdfast_store::MemStore;
use tokio::time::sleep;

/// The placeholder store ID in the member file of a witness that has started before.
pub(crate) const NO_STORE: StoreId = StoreId([0; 16]);

/// Checks that this controller joined as a witness and still has its log. Returns a store that stays empty.
pub(crate) async fn open(config: &Config, node: &Node, file: &mut MemberFile) -> Result<MemStore> {
    let refuse = |text: String| Err(Error::conflict(text));
    let (name, data_dir) = (file.name.clone(), config.data_dir.display());
    match file.store {
        Some(id) if id != NO_STORE => {
            return refuse(format!(
                "controller {name} has a store and cannot become a witness; remove `node.witness` and restore its [[store]] section"
            ));
        }
        // The first start raises the log's level, so level 0 means that the log is gone.
        Some(_) if node.log().level() == 0 => {
            return refuse(format!(
                "the Raft log of witness {name} is not in {data_dir}; mount its disk. If it is lost, replace the member: run \
                 `holdfastctl cluster remove {name}`, move its identity and data directories away, and join again"
            ));
        }
        Some(_) => {}
        None => {
            let has_log = node.catalog().raft().is_initialized().await;
            if has_log.map_err(|error| Error::Internal(error.to_string()))? {
                return refuse(format!(
                    "{data_dir} holds another controller's data; a witness needs an empty directory and `holdfast-controller join --witness`"
                ));
            }
            node.log().raise_level(CLUSTER_LEVEL)?;
            file.store = Some(NO_STORE);
            file.save(&config.identity_dir)?;
        }
    }
    Ok(MemStore::new(NO_STORE, 0))
}

/// Hands leadership over whenever this witness has it. A witness wins an election when it has the longest surviving
/// log; it replicates that log and hands over as soon as another member can serve. Returns only when this member has
/// been removed.
pub(crate) async fn supervise(member: &LocalMember) -> Result<()> {
    loop {
        check_not_retired(member)?;
        if member.leads()
            && member.confirmed_index().is_some()
            && let Some(successor) = member.successors().first().copied()
        {
            hand_over(member, successor).await;
        }
        sleep(TICK).await;
    }
}
