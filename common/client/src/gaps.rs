//! What a restore cannot deliver, according to the controller's rows.

use crate::{
    address::{Address, At},
    cluster::Cluster,
    latest::{self, Purpose},
    losses,
    rows::SnapshotRow,
};
use holdfast_core::{ErrorKind, Fault, Result, SnapshotId};
use holdfast_job::gap::Gap;
use holdfast_restore::latest::{
    Scope,
    selection::gaps::{self, Evidence, Gaps},
};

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
        let is_wanted = |gap: &Gap| gaps::is_within(gap, scope);
        let mut newer = all.iter().take_while(|row| row.id != snapshot);
        let skipped = newer.find(|row| {
            let is_eligible = row.is_visible() && latest::matches_address(row, address.at);
            is_eligible && !row.findings.damaged_root && losses::has_other_items(row, scope)
        });
        let is_selected = !is_replay && !matches!(address.at, At::Snapshot(_));
        Ok(Self {
            gaps: Gaps::of(&address.source, snapshot, &evidence(&all), is_wanted),
            skipped: skipped.filter(|_| is_selected).map(|row| row.id),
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

/// The gaps that affect a restore of `scope` from `row`. `all` has the source's snapshots, newest first.
pub(crate) fn within(row: &SnapshotRow, all: &[SnapshotRow], scope: &Scope) -> Gaps {
    Gaps::of(&row.source, row.id, &evidence(all), |gap| {
        gaps::is_within(gap, scope)
    })
}

/// Describes the damage in `row` as the predicate of a sentence.
pub(crate) fn describe_damage(row: &SnapshotRow, all: &[SnapshotRow]) -> Option<String> {
    Gaps::damage(&row.source, row.id, &evidence(all)).predicate()
}

/// Names the last snapshot before `row` against which nothing is known.
pub(crate) fn describe_last_intact(row: &SnapshotRow, all: &[SnapshotRow]) -> String {
    gaps::describe_copy(&row.source, gaps::last_intact_before(&evidence(all), row.id))
}

fn evidence(all: &[SnapshotRow]) -> Vec<Evidence> {
    let convert = |row: &SnapshotRow| {
        let candidate = latest::candidate(row, Purpose::Restore);
        let is_examined = (row.last_test.as_ref()).is_some_and(|test| test.verdict != "failed");
        Evidence::new(row.id, &candidate, row.gaps.clone(), is_examined)
    };
    all.iter().filter(|row| row.is_visible()).map(convert).collect()
}
