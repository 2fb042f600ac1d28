//! `recover --rebuild`: creates a controller whose primary store is filled from a surviving store.
//!
//! The surviving store is only read and keeps its own ID, so that it can become a secondary store of the new cluster.

use super::{
    findings,
    locked::{is_intact_pack, max_object_len},
    open_store,
};
use crate::{
    cli::{InitArgs, RecoverArgs},
    commands::init::{self, Layout},
    output::{bytes, count_of},
};
use holdfast_core::{
    ErrorKind, Fault, Result, StoreId,
    fault::{invalid, io, not_found},
    limits, message, shell,
};
use holdfast_net::{address::with_port, catalog_copy::BackupNumber, kit::RecoveryKit};
use holdfast_repo::tail::TAIL_DIR;
use holdfast_restore::OfflineRepository;
use holdfast_store::{Area, DirStore, Listed, ObjectKind, Store, record_suspect_pack};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::task::JoinSet;

/// Maximum number of objects that are copied concurrently.
const CONCURRENT_COPIES_MAX: usize = 64;
/// No new copy starts while this many bytes are in flight.
const BYTES_IN_FLIGHT: u64 = 128 << 20;
/// Number of complete catalog backups that are copied with their increments, starting with the newest. A locked bucket
/// may hold all those of recent weeks.
const CATALOG_BACKUPS_MAX: usize = 32;
/// Progress is printed each time this many bytes have been copied.
const PROGRESS_BYTES: u64 = 1 << 30;

pub(crate) async fn run(config_dir: PathBuf, args: &RecoverArgs) -> Result<()> {
    let rebuild_args = &args.rebuild;
    let (Some(address), Some(new_kit), Some(controller_dir)) = (
        &rebuild_args.address,
        &rebuild_args.new_kit,
        &rebuild_args.controller_dir,
    ) else {
        return Err(invalid(
            "--rebuild needs --address, --new-kit and --controller-dir",
        ));
    };
    let kit = RecoveryKit::load(&args.kit)?;
    let init_args = InitArgs {
        name: kit.cluster_name.clone(),
        address: with_port(address)?,
        recovery_kit: new_kit.clone(),
        controller_dir: controller_dir.clone(),
        admin: "admin".parse().map_err(invalid)?,
        controller: "ctl1".parse().map_err(invalid)?,
        primary: Default::default(),
    };
    let layout = Layout::of(controller_dir)?;
    init::refuse_existing_keys(&config_dir, &layout, new_kit)?;

    let surviving_store = open_store(args, &kit).await?;
    let repository = OfflineRepository::open_keys(Arc::clone(&surviving_store), &kit).await?;
    findings::warn_opened(&repository);
    if repository.vaults().next().is_none() {
        return Err(not_found("this kit opens none of the keys in the store"));
    }
    let store_path = layout.store()?;
    let damaged_count = fill_primary(&layout, &surviving_store, &repository).await?;
    let takeover_command = format!(
        "holdfastctl takeover --from {} --kit {}",
        shell::word(&store_path.to_string_lossy()),
        shell::word(&args.kit.to_string_lossy())
    );
    init::create_and_report(config_dir, &init_args, &takeover_command).await?;
    match damaged_count {
        0 => Ok(()),
        count => Err(Fault::new(
            ErrorKind::Findings,
            format!("{} could not be read completely", count_of(count, "object")),
        )
        .with_hint("follow the steps above; `holdfastctl verify --read-data` then lists the affected snapshots and repairs them from other stores")),
    }
}

/// Copies a surviving store, which `repository` has opened, to the layout's primary store. Returns the number of
/// damaged or unreadable objects.
pub(crate) async fn fill_primary(
    layout: &Layout,
    from: &Arc<dyn Store>,
    repository: &OfflineRepository,
) -> Result<u64> {
    let path = layout.store()?;
    let mut damaged_count = copy_store(from, &primary_store(&path, from.id())?).await?;
    damaged_count += repository.copy_exported_tails(&path).await?;
    if let Some(directory) = from.directory().filter(|_| !repository.is_export()) {
        copy_tails(directory, &path).map_err(io("copy the stream tails"))?;
    }
    layout.chown_store_to_service(&path)?;
    Ok(damaged_count)
}

/// Copies the newest streamed data, which only a primary store has.
fn copy_tails(from: &Path, to: &Path) -> std::io::Result<()> {
    let (from, to) = (from.join(TAIL_DIR), to.join(TAIL_DIR));
    if !from.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(&to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let mut copy = fs::File::create(to.join(entry.file_name()))?;
            std::io::copy(&mut fs::File::open(entry.path())?, &mut copy)?;
            copy.sync_all()?;
        }
    }
    fs::File::open(to)?.sync_all()
}

/// Creates the primary store, or reopens the one from an earlier attempt. Its ID is the surviving store's ID plus one,
/// so that a repeated run recognises it.
fn primary_store(path: &Path, origin: StoreId) -> Result<DirStore> {
    let id = StoreId(u128::from_be_bytes(origin.0).wrapping_add(1).to_be_bytes());
    match DirStore::open_read_only(path) {
        Ok(existing) if existing.id() == id => DirStore::open(path),
        Ok(_) => {
            let text = format!(
                "{} holds another store, which may have the newest backups",
                path.display()
            );
            return Err(Fault::new(ErrorKind::Conflict, text).with_hint(
                "do not empty it; specify it as --from, or move it elsewhere and import it later",
            ));
        }
        Err(_) => DirStore::create(path, id),
    }
    .map_err(Fault::from)
}

/// Copies the objects that `to` lacks, including damaged ones, because most of a damaged pack is still usable. Returns
/// the number of damaged or unreadable objects.
async fn copy_store(from: &Arc<dyn Store>, to: &DirStore) -> Result<u64> {
    let mut missing = list_missing_objects(from, to).await?;
    let total = missing
        .iter()
        .fold(0_u64, |sum, listed| sum.saturating_add(listed.len));
    let (free, destination) = (to.space().await?.free, to.path().display());
    if total > free {
        return Err(Fault::new(
            ErrorKind::NoSpace,
            format!(
                "{} must be copied, but {destination} has only {} free",
                bytes(total),
                bytes(free)
            ),
        )
        .with_hint("mount a larger disk there"));
    }
    message!(
        "Copying {} to {destination}. If interrupted, run the same command to resume.",
        bytes(total)
    );

    let mut tasks = JoinSet::new();
    let (mut bytes_in_flight, mut bytes_done, mut damaged_count) = (0, 0, 0);
    loop {
        while tasks.len() < CONCURRENT_COPIES_MAX
            && bytes_in_flight < BYTES_IN_FLIGHT
            && let Some(listed) = missing.pop()
        {
            let len = listed.len.min(max_object_len(&listed.name) as u64);
            bytes_in_flight += len;
            let copy = copy_object(Arc::clone(from), to.clone(), listed);
            tasks.spawn(async move { (len, copy.await) });
        }
        let Some(joined) = tasks.join_next().await else {
            return Ok(damaged_count);
        };
        let (len, is_intact) = joined.map_err(invalid)?;
        bytes_in_flight -= len;
        if !is_intact? {
            damaged_count += 1;
        }
        bytes_done += len;
        // True if this object took `bytes_done` past a multiple of `PROGRESS_BYTES`.
        if bytes_done % PROGRESS_BYTES < len {
            message!("{} of {}", bytes(bytes_done), bytes(total));
        }
    }
}

/// Lists the objects of `from` that `to` lacks or has with another size. Old catalog backups are omitted.
async fn list_missing_objects(from: &Arc<dyn Store>, to: &DirStore) -> Result<Vec<Listed>> {
    let mut missing = Vec::new();
    // Root objects are listed before packs, so that the packs of every listed root are listed too. The result is
    // consumed from its end, so the copies start in the reverse order.
    for area in [Area::Audit, Area::Catalog, Area::Roots, Area::Packs, Area::Keys] {
        let (mut after, mut objects) = (None, Vec::new());
        loop {
            let page = from.list(area, after.as_ref(), limits::LIST_PAGE).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            objects.extend(page);
        }
        if area == Area::Catalog {
            let is_complete = |listed: &Listed| matches!(listed.name.kind(), Some(ObjectKind::Catalog(ulid)) if !BackupNumber::from(ulid).is_increment());
            let mut complete = (0..objects.len()).filter(|at| is_complete(&objects[*at]));
            let first_copied = complete.nth_back(CATALOG_BACKUPS_MAX - 1).unwrap_or(0);
            objects.drain(..first_copied);
        }
        for listed in objects {
            if to.head(&listed.name).await? != Some(listed.len) {
                missing.push(listed);
            }
        }
    }
    Ok(missing)
}

/// Copies one object. Returns `false` if it is damaged or unreadable.
async fn copy_object(from: Arc<dyn Store>, to: DirStore, listed: Listed) -> Result<bool> {
    let body = match from.get(&listed.name, max_object_len(&listed.name)).await {
        Ok(body) => body,
        Err(error) if error.is_outage() || error.is_denied() => return Err(Fault::from(error)),
        Err(error) => {
            message!("warning: {error}");
            return Ok(false);
        }
    };
    let damaged = match listed.name.kind() {
        Some(ObjectKind::Pack(id)) if !is_intact_pack(id, &body) => Some(id),
        _ => None,
    };
    if let Some(id) = damaged {
        message!("warning: {} is damaged", listed.name);
        // Record the pack before storing it, because a resumed rebuild skips the packs that are already stored.
        record_suspect_pack(to.path(), id)?;
    }
    let mut upload = to.begin_upload().await?;
    upload.write(body).await?;
    upload.replace(&listed.name).await?;
    Ok(damaged.is_none())
}
