//! Selects the snapshot and the recovery target of `recover`.

use super::{has_wal, is_cluster};
use crate::{
    address::{Address, At, parse_at},
    cli::RecoverArgs,
};
use holdfast_client::{latest::rollback_refusal, restore::OlderVersion};
use holdfast_core::{
    ErrorKind, Fault, Result, SnapshotId, SourceRef, UnixMillis,
    fault::{conflict, invalid, not_found},
    message,
};
use holdfast_drivers::position_of;
use holdfast_net::kit::RecoveryKit;
use holdfast_repo::Root;
use holdfast_restore::{
    LostSnapshot, OfflineRepository, RecordsDefect, Snapshot,
    latest::{
        End, Loss, Scope,
        selection::{Flaw, Measure, Rule},
    },
};
use holdfast_store::Store;
use std::sync::Arc;

const LIST: &str = "holdfastctl recover --from STORE --kit FILE --list";

pub(super) enum Choice {
    Snapshot(Box<OfflineRepository>, Chosen),
    /// The source has no snapshots, so it may be a log source.
    Logs(Box<OfflineRepository>, SourceRef),
}

pub(super) struct Chosen {
    pub id: SnapshotId,
    /// Whether the user specified its ID.
    pub is_named: bool,
    /// A newer snapshot that was skipped because it is partial.
    partial: Option<SnapshotId>,
    /// A newer snapshot that could not be considered.
    lost: Option<LostSnapshot>,
    /// A newer snapshot that was skipped, but may have good data.
    suspect: Option<(SnapshotId, Flaw)>,
    /// Why the selection may have missed a finding.
    records_defect: Option<RecordsDefect>,
}

impl Chosen {
    /// A snapshot that the user has not named.
    pub fn selected(id: SnapshotId) -> Self {
        Self {
            id,
            is_named: false,
            partial: None,
            lost: None,
            suspect: None,
            records_defect: None,
        }
    }

    /// Fails if a restore that overwrites data would replace that of a newer snapshot.
    pub fn refuse_rollback(&self, is_replay: bool) -> Result<()> {
        if let Some(lost) = self.lost_data(is_replay) {
            return Err(rollback_refusal(&lost.describe()).with_hint(self.lost_hint()));
        }
        let Some((newer, flaw)) = self.suspect.filter(|_| !is_replay) else {
            return Ok(());
        };
        let reason = format!("snapshot {newer} {}", flaw.describe());
        Err(rollback_refusal(&reason).with_hint(format!(
            "name the snapshot: {} for the older one, or {newer} for the newer one",
            self.id
        )))
    }

    /// Fails if the snapshot lacks items, unless the user has named it.
    pub fn check_losses(&self, losses: &[&Loss]) -> Result<()> {
        let describe = |loss: &&Loss| match loss.last_copy {
            Some(id) => format!("{} (last copy: snapshot {id})", loss.describe()),
            None => loss.describe(),
        };
        if let Some(items) = Loss::list(losses.iter().map(describe)).filter(|_| !self.is_named) {
            let text = format!("snapshot {} lacks {}", self.id, holdfast_core::escape(&items));
            return Err(Fault::new(ErrorKind::Partial, text)
                .with_hint("recover that data from its last copy, with --path"));
        }
        Ok(())
    }

    /// The result of a restore that has otherwise succeeded. `is_replay` means that a journal has supplied the later
    /// changes.
    pub fn verdict(&self, is_replay: bool) -> Result<()> {
        if let Some(lost) = self.lost_data(is_replay) {
            let text = format!(
                "the data is from snapshot {}, because {}",
                self.id,
                lost.describe()
            );
            return Err(Fault::new(ErrorKind::Partial, text).with_hint(self.lost_hint()));
        }
        if let Some(defect) = self.records_defect {
            let text = format!(
                "snapshot {} may be outdated, damaged or encrypted by ransomware, because the findings about it are \
                 unknown: {}",
                self.id,
                defect.describe()
            );
            return Err(Fault::new(ErrorKind::Partial, text).with_hint(
                "check the restored data, use another store, or name a snapshot that --list shows",
            ));
        }
        self.partial.filter(|_| !is_replay).map_or(Ok(()), |newer| {
            let text = format!("the partial snapshot {newer} has newer versions of some data");
            Err(Fault::new(ErrorKind::Partial, text).with_hint("name that snapshot to restore them"))
        })
    }

    /// The lost snapshot, unless the replay supplies its data.
    fn lost_data(&self, is_replay: bool) -> Option<LostSnapshot> {
        self.lost.filter(|lost| !is_replay || lost.follows_reset)
    }

    fn lost_hint(&self) -> String {
        format!(
            "copy the store again in full, use another store, or name the snapshot {} to accept its older data",
            self.id
        )
    }
}

/// `text` is the ID of a snapshot, a source, or `SOURCE@SNAPSHOT`.
pub(super) async fn choose(
    store: Arc<dyn Store>,
    kit: &RecoveryKit,
    text: &str,
    args: &RecoverArgs,
) -> Result<Choice> {
    let source = match (text.parse(), text.parse::<Address>()) {
        (Ok(id), _)
        | (
            _,
            Ok(Address {
                at: At::Snapshot(id), ..
            }),
        ) => {
            let repository = OfflineRepository::open_one(store, kit, id).await?;
            let chosen = Chosen {
                is_named: true,
                ..Chosen::selected(id)
            };
            return Ok(Choice::Snapshot(Box::new(repository), chosen));
        }
        (
            _,
            Ok(Address {
                source,
                at: At::Latest,
            }),
        ) => source,
        _ => {
            let problem = format!("{text:?} is not a snapshot ID or a source; give a time with --at");
            return Err(invalid(problem).with_hint(LIST));
        }
    };
    let mut repository = OfflineRepository::open(store, kit).await?;
    let (all, _) = repository.select(&source, UnixMillis::MAX, Rule::complete(Measure::None));
    let Some(newest) = all.first() else {
        return Ok(Choice::Logs(Box::new(repository), source));
    };
    if let Some(end) = repository.end_of(&source).filter(|_| !args.target.names_point()) {
        let hint = match &end {
            End::ReplacedBy(successor) => {
                format!("recover {successor} instead, or name a time such as --at now")
            }
            End::Withdrawn => {
                "recover the source that has the current data, or name a time such as --at now".into()
            }
        };
        return Err(
            conflict(format!("{source} has ended, because {end}; nothing was restored")).with_hint(hint),
        );
    }
    let time = match args.target.at.as_deref().map(parse_at).transpose()? {
        Some(At::Time(time)) => time,
        _ => UnixMillis::MAX,
    };
    let measure = measure_of(repository.snapshot_root(*newest)?);
    let (ids, selection) = repository.select(&source, time, Rule::interactive(measure));
    let Some(id) = selection.chosen.map(|index| ids[index]) else {
        return Err(not_found(format!(
            "this store has no complete snapshot of {source} for that time"
        ))
        .with_hint(LIST));
    };
    for (index, flaw) in selection.reasons() {
        message!(
            "note: skipping the newer snapshot {}, which {}",
            ids[index],
            flaw.describe()
        );
    }
    let partial = selection.reasons().find(|(_, flaw)| *flaw == Flaw::Partial);
    let chosen = Chosen {
        partial: partial.map(|(index, _)| ids[index]),
        lost: repository.lost_snapshot_after(id, time),
        records_defect: repository.records_defect(id),
        suspect: (selection.skipped.iter())
            .find_map(|(index, _)| Some((ids[*index], repository.avoided_flaw(ids[*index])?))),
        ..Chosen::selected(id)
    };
    repository.read_tail_of(id).await?;
    Ok(Choice::Snapshot(Box::new(repository), chosen))
}

/// Refuses to overwrite the files that remain of a lost item with its last copy, as `restore` does.
pub(super) fn refuse_overwriting_remains(
    repository: &OfflineRepository,
    snapshot: &Snapshot,
    scope: &Scope,
    versions: &[OlderVersion],
) -> Result<()> {
    let clear = &snapshot.root().clear;
    let [version] = versions else {
        return Ok(());
    };
    if clear.partial || !scope.is_within(&[version.item.as_str()]) {
        return Ok(());
    }
    let mut losses = repository.losses_within(snapshot, scope).into_iter();
    let Some(loss) = losses.find(|loss| loss.damage.is_some_and(|damage| damage.now.size().count > 0)) else {
        return Ok(());
    };
    let reason = format!(
        "snapshot {} lacks {}",
        clear.snapshot,
        holdfast_core::escape(&loss.describe())
    );
    Err(rollback_refusal(&reason).with_hint(format!(
        "add --only-missing, or name the snapshot {}",
        version.snapshot
    )))
}

fn measure_of(root: &Root) -> Measure {
    match root.sealed.source_kind() {
        Some(kind) => holdfast_specs::snapshots(kind.as_str()).measure,
        None if is_cluster(root) => Measure::None,
        None => Measure::Files,
    }
}

/// Reads the journal if it is needed, and makes its end the target unless the options specify one.
pub(super) async fn set_target(
    args: &mut RecoverArgs,
    repository: &mut OfflineRepository,
    snapshot: &Snapshot,
    chosen: &Chosen,
) -> Result<()> {
    let is_whole = args.files.is_whole();
    let is_cluster = is_whole && is_cluster(snapshot.root());
    let has_stream = is_whole && !is_cluster && position_of(snapshot).await?.is_some();
    let target = &mut args.target;
    // Without a controller, the original is presumably lost, and the administrator starts its replacement.
    target.keeps_address = !target.start;
    if !is_cluster && !has_stream && !chosen.is_named {
        // The time has only selected the snapshot.
        target.at = None;
    }
    if has_stream && target.immediate {
        target.immediate = false;
        return Ok(());
    }
    let has_target = target.has_target()?;
    if has_target || is_cluster || has_stream {
        repository.read_journal(snapshot).await?;
    }
    if !has_target && (is_cluster || has_stream) {
        // The store may have lost all WAL of a source that archives it.
        target.latest = has_stream
            || has_wal(repository, snapshot)
            || !super::findings::lost_pages(repository, snapshot).is_empty();
    }
    Ok(())
}
