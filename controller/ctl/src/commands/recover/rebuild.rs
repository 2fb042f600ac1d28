//! `recover --rebuild`: founds a controller whose primary store is filled from a store that survived. That one is only read, and keeps
//! an id of its own, so that it can hold the new cluster's copies.

use super::{
    findings,
    locked::{is_whole_pack, longest},
    open_store,
};
use crate::{
    cli::{InitArgs, RecoverArgs},
    commands::init::{self, Layout},
    error::{Result, fault, invalid, lift, lift_display},
    output::{bytes, count_of},
};
use holdfast_core::{ErrorKind, StoreId, limits, message};
use holdfast_net::{address::with_port, kit::RecoveryKit};
use holdfast_restore::Recovery;
use holdfast_store::{Area, DirStore, Listed, ObjectKind, Store, record_suspect_pack};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::task::JoinSet;

/// Most objects that are copied at a time.
const TRANSFERS: usize = 64;
/// No further object is started while this many bytes are being copied.
const BYTES_IN_FLIGHT: u64 = 128 << 20;
/// Newest copies of the catalog that are taken along; a locked bucket keeps all of the last weeks.
const CATALOG_COPIES: usize = 32;
/// Progress is told after so many bytes.
const PROGRESS_BYTES: u64 = 1 << 30;

pub(crate) async fn run(config_dir: PathBuf, args: &RecoverArgs) -> Result<()> {
    let new = &args.rebuild;
    let (Some(address), Some(new_kit), Some(controller_dir)) =
        (&new.address, &new.new_kit, &new.controller_dir)
    else {
        return Err(invalid(
            "--rebuild needs --address, --new-kit and --controller-dir",
        ));
    };
    let kit = RecoveryKit::load(&args.kit).map_err(lift)?;
    let founding = InitArgs {
        name: kit.cluster_name.clone(),
        address: with_port(address).map_err(lift)?,
        recovery_kit: new_kit.clone(),
        controller_dir: controller_dir.clone(),
        admin: "admin".parse().map_err(lift_display)?,
        controller: "ctl1".parse().map_err(lift_display)?,
    };
    let layout = Layout::of(controller_dir)?;
    init::refuse_leftovers(&config_dir, &layout, new_kit)?;

    let from = open_store(args, &kit).await?;
    let recovery = Recovery::open_keys(Arc::clone(&from), &kit).await.map_err(lift)?;
    findings::warn_refused(recovery.refused());
    if recovery.vaults().next().is_none() {
        return Err(fault(
            ErrorKind::NotFound,
            "this kit opens none of the keys in the store",
        ));
    }
    let path = layout.store()?;
    let unreadable = copy(&from, &primary_store(&path, from.id())?).await?;
    layout.give_store_to_service(&path)?;
    let takeover = format!(
        "holdfastctl takeover --from {} --kit {}",
        quoted(&path),
        quoted(&args.kit)
    );
    init::found(config_dir, &founding, &takeover)?;
    match unreadable {
        0 => Ok(()),
        count => Err(fault(
            ErrorKind::Findings,
            format!("{} could not be read completely", count_of(count, "object")),
        )
        .with_hint("follow the steps above; `holdfastctl verify --read-data` then lists the affected snapshots and repairs them from other stores")),
    }
}

/// A new store, or the one of an earlier attempt: its id follows from that of its origin.
fn primary_store(path: &Path, origin: StoreId) -> Result<DirStore> {
    let id = StoreId(u128::from_be_bytes(origin.0).wrapping_add(1).to_be_bytes());
    match DirStore::open_read_only(path) {
        Ok(there) if there.id() == id => DirStore::open(path),
        _ => DirStore::create(path, id),
    }
    .map_err(lift)
}

/// Copies what is not there yet, damaged objects too: most of such a pack is good. Returns how many could not be read whole.
async fn copy(from: &Arc<dyn Store>, to: &DirStore) -> Result<u64> {
    let mut missing = Vec::new();
    // Roots are listed before their packs, and copied after them.
    for area in [Area::Catalog, Area::Roots, Area::Packs, Area::Keys] {
        let (mut after, mut objects) = (None, Vec::new());
        loop {
            let page = from
                .list(area, after.as_ref(), limits::LIST_PAGE)
                .await
                .map_err(lift)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            objects.extend(page);
        }
        if area == Area::Catalog {
            objects.drain(..objects.len().saturating_sub(CATALOG_COPIES));
        }
        for listed in objects {
            if to.head(&listed.name).await.map_err(lift)? != Some(listed.len) {
                missing.push(listed);
            }
        }
    }
    let total = missing
        .iter()
        .fold(0_u64, |sum, listed| sum.saturating_add(listed.len));
    let (free, place) = (to.space().await.map_err(lift)?.free, to.path().display());
    if total > free {
        return Err(fault(
            ErrorKind::NoSpace,
            format!(
                "{} must be copied, but {place} has only {} free",
                bytes(total),
                bytes(free)
            ),
        )
        .with_hint("mount a larger disk there"));
    }
    message!(
        "Copying {} to {place}. If interrupted, run the same command to resume.",
        bytes(total)
    );
    let (mut tasks, mut in_flight, mut done, mut unreadable) = (JoinSet::new(), 0, 0, 0);
    loop {
        while tasks.len() < TRANSFERS
            && in_flight < BYTES_IN_FLIGHT
            && let Some(listed) = missing.pop()
        {
            let len = listed.len.min(longest(&listed.name) as u64);
            in_flight += len;
            let copy = copy_object(Arc::clone(from), to.clone(), listed);
            tasks.spawn(async move { (len, copy.await) });
        }
        let Some(joined) = tasks.join_next().await else {
            return Ok(unreadable);
        };
        let (len, is_intact) = joined.map_err(lift_display)?;
        in_flight -= len;
        unreadable += u64::from(!is_intact?);
        done += len;
        if done % PROGRESS_BYTES < len {
            message!("{} of {}", bytes(done), bytes(total));
        }
    }
}

/// Returns false if this object is damaged or unreadable.
async fn copy_object(from: Arc<dyn Store>, to: DirStore, listed: Listed) -> Result<bool> {
    let body = match from.get(&listed.name, longest(&listed.name)).await {
        Ok(body) => body,
        Err(error) if error.is_outage() || error.is_denied() => return Err(lift(error)),
        Err(error) => {
            message!("warning: {error}");
            return Ok(false);
        }
    };
    let damaged = match listed.name.kind() {
        Some(ObjectKind::Pack(id)) if !is_whole_pack(id, &body) => Some(id),
        _ => None,
    };
    if let Some(id) = damaged {
        message!("warning: {} is damaged", listed.name);
        // Recorded first, because a resumed rebuild skips the packs that are already stored.
        record_suspect_pack(to.path(), id).map_err(lift)?;
    }
    let mut upload = to.begin_upload().await.map_err(lift)?;
    upload.write(body).await.map_err(lift)?;
    upload.replace(&listed.name).await.map_err(lift)?;
    Ok(damaged.is_none())
}

/// As one word of a shell.
pub(in crate::commands) fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    if text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte))
    {
        return text;
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}
