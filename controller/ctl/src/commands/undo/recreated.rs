//! The conflicts file for recreated files. It has only names, because the old values remain in the backups.

use holdfast_core::{Result, fault::io};
use serde_json::Value;
use std::{
    fs::OpenOptions,
    io::{BufWriter, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// Writes one JSON value per line to a new private file. Does nothing without a path or without lines.
pub(super) fn write(path: Option<&Path>, lines: impl Iterator<Item = Value>) -> Result<()> {
    let mut lines = lines.peekable();
    let Some(path) = path.filter(|_| lines.peek().is_some()) else {
        return Ok(());
    };
    let write = || {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        let mut output = BufWriter::new(&file);
        for line in lines {
            writeln!(output, "{line}")?;
        }
        output.flush()?;
        file.sync_all()
    };
    write().map_err(io(format!("write {}", path.display())))
}
