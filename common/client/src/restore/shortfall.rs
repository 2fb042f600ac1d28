//! What a restore cannot deliver, according to the controller's rows.

use crate::{
    address::{Address, At},
    cluster::Cluster,
    latest::{self, gaps},
    losses,
};
use holdfast_core::{ErrorKind, Fault, Result, SnapshotId};
use holdfast_restore::latest::{Scope, selection::gaps::Gaps};

/// How the data of a restore falls short of the source's.
#[derive(Debug, Clone)]
pub struct Shortfall {
    pub gaps: Gaps,
    /// A newer snapshot that was skipped because of one item, and that has newer data of others.
    skipped: Option<SnapshotId>,
}

impl Shortfall {
    /// For a restore of `scope` from `snapshot`, which was selected for `address`. `is_replay` means that a journal
    /// supplies the later changes.
    pub async fn of(
        cluster: &Cluster,
        address: &Address,
        snapshot: SnapshotId,
        scope: &Scope,
        is_replay: bool,
    ) -> Result<Self> {
        let mut all = cluster.snapshots(Some(&address.source), false).await?;
        all.iter_mut().for_each(|row| losses::narrow(row, scope));
        let mut newer = all.iter().take_while(|row| row.id != snapshot);
        let skipped = newer.find(|row| {
            let is_eligible = row.is_visible() && latest::matches_address(row, address.at);
            is_eligible && !row.findings.damaged_root && losses::has_other_items(row, scope)
        });
        let is_selected = !is_replay && !matches!(address.at, At::Snapshot(_));
        // A single repository has no other items that could be newer.
        let has_several_items = !matches!(scope, Scope::Repository(_));
        Ok(Self {
            gaps: gaps::within(&address.source, snapshot, &all, scope),
            skipped: skipped
                .filter(|_| is_selected && has_several_items)
                .map(|row| row.id),
        })
    }

    /// The result of a restore that has otherwise succeeded.
    pub fn verdict(&self) -> Result<()> {
        self.gaps.verdict()?;
        let Some(newer) = self.skipped else {
            return Ok(());
        };
        let Gaps { source, snapshot, .. } = &self.gaps;
        let text = format!(
            "all data is from snapshot {snapshot}, although the incomplete snapshot {newer} has newer versions of some"
        );
        Err(Fault::new(ErrorKind::Partial, text).with_hint(format!(
            "restore each item with --path, --volume, --namespace, --database or --repository, or name {source}@{newer}"
        )))
    }
}
