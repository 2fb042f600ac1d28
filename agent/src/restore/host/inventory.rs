//! Reads the inventory of this host. All functions block.
//!
//! The agent's sandbox hides systemd and the firewall, so the restore service reads the inventory and saves it in the
//! state directory.

pub(super) mod accounts;
pub(super) mod agent;
pub(super) mod environment;
pub(super) mod files;
mod needs;
pub(super) mod network;
mod packages;
pub(super) mod units;

use super::{paths, tools};
use holdfast_core::Result;
use holdfast_engine::config::Config;
use holdfast_inventory::{ENCODED_MAX, Inventory, Server, roles::Role};
use holdfast_net::durable;
use holdfast_policy::host_recovery::Aspect;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

const FILE: &str = "inventory";
/// The file systems on local disks.
const DISK_TYPES: &str = "ext* xfs btrfs zfs f2fs";
/// The mount points below these directories belong to the operating system or to containers.
const SYSTEM_MOUNTS: &str = "/boot /dev /etc /proc /run /snap /sys /var/lib/containers /var/lib/docker /var/lib/kubelet \
    /var/lib/lxcfs";

/// The inventory that was last saved.
pub(crate) fn saved(state_dir: &Path) -> Option<Inventory> {
    Inventory::decode(&durable::read(&state_dir.join(FILE), ENCODED_MAX).ok()?).ok()
}

pub(crate) fn save(config: &Config) -> Result<()> {
    let encoded = read(config).encode()?;
    Ok(durable::write(
        &config.state_dir.join(FILE),
        &encoded,
        durable::PRIVATE_FILE,
    )?)
}

/// An aspect that cannot be read is marked as such, and the others are still returned.
pub(super) fn read(config: &Config) -> Inventory {
    let mut inventory = Inventory {
        taken_at: holdfast_core::unix_millis(holdfast_core::now()),
        kept_files: files::kept(),
        ..Inventory::default()
    };
    let mut packaged_files = BTreeSet::new();
    let sockets = network::listening_sockets();
    let outcomes = [
        (
            Aspect::Packages,
            packages::read(&mut inventory, &mut packaged_files),
        ),
        (Aspect::Mounts, read_mounts(&mut inventory)),
        (
            Aspect::Logins,
            accounts::read(&mut inventory, sockets.as_deref().unwrap_or_default()),
        ),
        (
            Aspect::Services,
            sockets.and_then(|sockets| read_services(&mut inventory, &sockets, &packaged_files)),
        ),
        (
            Aspect::Services,
            agent::read(config).map(|settings| inventory.agent = settings),
        ),
        (Aspect::Firewall, network::read_firewall(&mut inventory)),
    ];
    for (aspect, outcome) in outcomes {
        if let Err(error) = outcome {
            tracing::warn!(%error, "the inventory of this host lacks its {aspect}");
            inventory.unread.insert(aspect);
        }
    }
    inventory
}

fn read_mounts(inventory: &mut Inventory) -> Result<()> {
    for mount in paths::mounts()? {
        let is_system = SYSTEM_MOUNTS.split(' ').any(|dir| mount.point.starts_with(dir));
        let is_remote = paths::is_remote(&mount) || mount.fs_type == "autofs";
        let is_disk = holdfast_inventory::roles::is_listed(DISK_TYPES, &mount.fs_type);
        let is_own = mount.point.to_string_lossy().starts_with("/var/lib/holdfast");
        if (is_remote || is_disk)
            && !is_system
            && !is_own
            && mount.point.parent().is_some()
            && is_text(&mount.point)
        {
            inventory.mounts.insert(mount.point, is_remote);
        }
    }
    Ok(())
}

fn read_services(
    inventory: &mut Inventory,
    sockets: &[network::Socket],
    packaged_files: &BTreeSet<PathBuf>,
) -> Result<()> {
    let (units, properties) = units::read()?;
    inventory.units = units;
    inventory.listeners = network::listeners(sockets, &properties);
    inventory.servers = servers()?;
    inventory.environment = environment::read()?;
    inventory.files = files::units_and_crontabs(packaged_files)?;
    needs::add(inventory, &properties, packaged_files)
}

/// The database servers, which are recognised by their working directories.
fn servers() -> Result<Vec<Server>> {
    let mut units = BTreeMap::new();
    for pid in tools::processes()? {
        if let Ok(dir) = fs::read_link(format!("/proc/{pid}/cwd")) {
            units.entry(dir).or_insert(pid);
        }
    }
    let mut servers = Vec::new();
    for (_, driver) in holdfast_drivers::setups() {
        let Some(server) = driver.server() else { continue };
        for dir in driver.live_directories().into_iter().filter(|dir| is_text(dir)) {
            let unit = units.get(&dir).and_then(tools::unit_of);
            // A restored copy runs in the restore service.
            if unit.as_deref().is_some_and(|unit| Role::of(unit) == Role::Host) {
                continue;
            }
            let link = server.separate_dir().map(|name| dir.join(name));
            let target = link
                .filter(|link| link.is_symlink())
                .and_then(|link| link.canonicalize().ok());
            servers.push(Server {
                separate_dir: target.filter(|target| !target.starts_with(&dir) && is_text(target)),
                dir,
                unit,
            });
        }
    }
    Ok(servers)
}

/// JSON can store only such paths.
fn is_text(path: &Path) -> bool {
    path.to_str().is_some()
}
