//! `mount`: shows snapshots as a read-only file system, through the controllers or from a store.

use super::{connect, recover};
use crate::{
    address::{Address, At},
    cli::{MountArgs, StoreAccessArgs},
    cluster::Cluster,
    selector::Selector,
};
use holdfast_client::{data::Opener, latest::Completeness};
use holdfast_core::{
    Fault, Result, SnapshotId, SourceRef, UnixMillis,
    fault::{invalid, not_found},
    message,
};
use holdfast_net::kit::RecoveryKit;
use holdfast_restore::{
    OfflineRepository, RestoreError, Snapshot,
    latest::LatestRule,
    mount::{ListedSnapshot, SnapshotList, SnapshotMount},
};
use std::{path::PathBuf, time::Duration};
use tokio::runtime::Handle;

/// Interval between checks whether the directory was unmounted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn run(config_dir: Option<PathBuf>, args: MountArgs) -> Result<()> {
    let selector: Selector = args.source.parse()?;
    let shows_all = args.source.parse::<SourceRef>().is_ok();
    if args.store.from.is_some() {
        let Selector::Address(address) = selector else {
            return Err(
                invalid("with --from, specify SOURCE, or SOURCE@SNAPSHOT with the full ID")
                    .with_hint("holdfastctl recover --from STORE --kit FILE --list"),
            );
        };
        let (store, kit) = open_store(&args.store).await?;
        let list = StoreSnapshots {
            repository: recover::open_repository(store, &kit).await?,
            source: address.source.clone(),
        };
        let chosen = list.choose(&address)?;
        list.warn_of_selection(address.at, chosen);
        // A single snapshot is opened at once, which prints this warning.
        if shows_all && let Some(warning) = list.repository.damage_warning(chosen) {
            message!("warning: {warning}");
        }
        serve(list, (!shows_all).then_some(chosen), args).await
    } else {
        let cluster = connect(config_dir).await?;
        let address = selector.resolve(&cluster).await?;
        // Opening one snapshot reports missing keys or permissions now, and not as an I/O error later.
        let chosen = cluster.resolve(&address).await?;
        Opener::shared(&cluster).open(&chosen).await?;
        let list = ClusterSnapshots {
            cluster,
            source: address.source,
        };
        serve(list, (!shows_all).then_some(chosen.id), args).await
    }
}

/// Opens the store of `--from`, and loads the kit.
pub(super) async fn open_store(
    args: &StoreAccessArgs,
) -> Result<(std::sync::Arc<dyn holdfast_store::Store>, RecoveryKit)> {
    let (Some(from), Some(kit)) = (&args.from, &args.kit) else {
        return Err(invalid("--from and --kit are required"));
    };
    let kit = RecoveryKit::load(kit)?;
    let store = recover::open_location(from, args.credentials.as_deref(), args.locked, &kit).await?;
    Ok((store, kit))
}

async fn serve(list: impl SnapshotList, only: Option<SnapshotId>, args: MountArgs) -> Result<()> {
    let mut stop = std::pin::pin!(crate::signals::stop_requested()?);
    let dir = args.dir.clone();
    let mount = blocking(move || SnapshotMount::new(list, only, &dir, args.allow_other)).await?;
    message!(
        "mounted {} on {}; press Ctrl-C to unmount",
        args.source,
        args.dir.display()
    );
    while !mount.has_ended() {
        tokio::select! {
            () = &mut stop => break,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
    Ok(())
}

/// Runs `work` on a thread that may block.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T> {
    let outcome = tokio::task::spawn_blocking(work).await;
    outcome.unwrap_or(Err(RestoreError::Worker)).map_err(Fault::from)
}

fn wait<T>(work: impl Future<Output = Result<T>>) -> Result<T, RestoreError> {
    Handle::current().block_on(work).map_err(RestoreError::Fetch)
}

struct ClusterSnapshots {
    cluster: Cluster,
    source: SourceRef,
}

impl SnapshotList for ClusterSnapshots {
    fn list(&self) -> Result<Vec<ListedSnapshot>, RestoreError> {
        let rows = wait(self.cluster.snapshots(Some(&self.source), false))?;
        let address = Address::new(self.source.clone(), At::Latest);
        let latest = match rows[..] {
            [] => None,
            _ => Some(
                wait(
                    self.cluster
                        .choose_latest(&address, Completeness::Optional, &rows),
                )?
                .snapshot
                .id,
            ),
        };
        let listed = rows.iter().map(|row| ListedSnapshot {
            id: row.id,
            finished_at: row.finished_millis,
            is_partial: row.partial,
            is_latest: Some(row.id) == latest,
        });
        Ok(listed.collect())
    }

    fn open(&self, id: SnapshotId) -> Result<Snapshot, RestoreError> {
        wait(async {
            let address = Address::new(self.source.clone(), At::Snapshot(id));
            Opener::shared(&self.cluster)
                .open(&self.cluster.resolve(&address).await?)
                .await
        })
    }
}

struct StoreSnapshots {
    repository: OfflineRepository,
    source: SourceRef,
}

impl StoreSnapshots {
    /// Prints the reasons for which `recover` would exit with 3 after selecting `chosen`.
    fn warn_of_selection(&self, at: At, chosen: SnapshotId) {
        let time = match at {
            At::Snapshot(_) => return,
            At::Time(time) => time,
            At::Latest => UnixMillis::MAX,
        };
        if let Some(lost) = self.repository.lost_snapshot_after(chosen, time) {
            message!("warning: using snapshot {chosen}, because {}", lost.describe());
        }
        if let Some(defect) = self.repository.records_defect(chosen) {
            message!(
                "warning: the findings about snapshot {chosen} are unknown: {}",
                defect.describe()
            );
        }
    }

    fn choose(&self, address: &Address) -> Result<SnapshotId> {
        let time = match address.at {
            At::Time(time) => time,
            At::Latest | At::Snapshot(_) => UnixMillis::MAX,
        };
        let (ids, selection) = self
            .repository
            .select(&self.source, time, LatestRule::Files.rule());
        let chosen = match address.at {
            At::Snapshot(id) => {
                let mut all = self.repository.snapshots().into_iter();
                all.any(|found| found.id == id && found.source == self.source)
                    .then_some(id)
            }
            At::Latest | At::Time(_) => ids.get(selection.chosen.unwrap_or(0)).copied(),
        };
        chosen.ok_or_else(|| {
            not_found(format!("this store has no such snapshot of {}", self.source))
                .with_hint("holdfastctl recover --from STORE --kit FILE --list")
        })
    }
}

impl SnapshotList for StoreSnapshots {
    fn list(&self) -> Result<Vec<ListedSnapshot>, RestoreError> {
        let address = Address::new(self.source.clone(), At::Latest);
        let (latest, all) = (self.choose(&address).ok(), self.repository.snapshots());
        let own = all.into_iter().filter(|snapshot| snapshot.source == self.source);
        let listed = own.map(|snapshot| ListedSnapshot {
            id: snapshot.id,
            finished_at: snapshot.finished_at,
            is_partial: snapshot.partial,
            is_latest: Some(snapshot.id) == latest,
        });
        Ok(listed.collect())
    }

    fn open(&self, id: SnapshotId) -> Result<Snapshot, RestoreError> {
        if let Some(warning) = self.repository.damage_warning(id) {
            message!("warning: {warning}");
        }
        Handle::current().block_on(self.repository.snapshot(id))
    }
}
