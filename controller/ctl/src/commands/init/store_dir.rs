//! A store outside the controller's state directory, and the packaged service's access to it.

use super::{layout::Layout, service::is_visible};
use holdfast_core::{
    Result,
    fault::{conflict, invalid, io},
};
use holdfast_net::durable;
use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

const DROP_IN_DIR: &str = "/etc/systemd/system/holdfast-controller.service.d";

/// Creates `dir`, and makes it the primary store of a new configuration.
pub(super) fn prepare(layout: &mut Layout, dir: &Path) -> Result<()> {
    let dir = std::path::absolute(dir).map_err(io("find the store's directory"))?;
    let shown = dir.display();
    if layout.config().exists() && layout.store()? != dir {
        return Err(
            conflict(format!("{} specifies another store", layout.config().display()))
                .with_hint("omit --store-dir, or correct that file"),
        );
    }
    if layout.is_for_service() && !is_visible(&dir) {
        return Err(invalid(format!("the controller's service cannot see {shown}"))
            .with_hint("choose a directory outside /home, /root and the temporary directories"));
    }
    // A missing parent may be a disk that is not mounted.
    match fs::create_dir(&dir) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
        created => created.map_err(io(format!("create {shown}")))?,
    }
    let mut entries = fs::read_dir(&dir).map_err(io(format!("list {shown}")))?.flatten();
    if entries.any(|entry| !holdfast_store::is_foreign(&entry.file_name())) {
        return Err(conflict(format!("{shown} is not empty")).with_hint("choose a new directory below it"));
    }
    if layout.is_for_service() {
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))
            .map_err(io(format!("set the mode of {shown}")))?;
        layout.chown_store_to_service(&dir)?;
        allow_writes("store.conf", std::slice::from_ref(&dir))?;
    }
    layout.store_dir = dir;
    Ok(())
}

/// Lets the unit write to these directories, in the drop-in file `name`. Returns whether that changes its settings.
pub(crate) fn allow_writes(name: &str, directories: &[PathBuf]) -> Result<bool> {
    let mut text = String::from("# Written by holdfastctl.\n[Service]\n");
    for path in directories.iter().filter_map(|path| path.to_str()) {
        if !path.contains(char::is_control) {
            let escaped = path.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
            // With `-`, the controller also starts while the directory is missing.
            text += &format!("ReadWritePaths=\"-{escaped}\"\n");
        }
    }
    let file = Path::new(DROP_IN_DIR).join(name);
    if directories.is_empty() || fs::read_to_string(&file).is_ok_and(|written| written == text) {
        return Ok(false);
    }
    fs::create_dir_all(DROP_IN_DIR)
        .and_then(|()| fs::set_permissions(DROP_IN_DIR, fs::Permissions::from_mode(0o755)))
        .map_err(io(format!("create {DROP_IN_DIR}")))?;
    durable::write(&file, text.as_bytes(), 0o644)?;
    Ok(true)
}
