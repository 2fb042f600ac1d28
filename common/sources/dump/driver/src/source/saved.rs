//! Saves the schema and the backlog of a stream, which are too large for its cursor.
//!
//! Each version has a *generation*. It is saved before the record whose cursor names it, and is removed when a later
//! one is durable in the journal.

use holdfast_core::{Result, UnixMillis, fault};
use holdfast_dump::changes::{backlog::Backlog, resume::Position, schema::Schema};
use holdfast_engine::blocking::blocking;
use holdfast_net::durable;
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

const PREFIX: &str = "schema-";
/// Maximum size of a file that is read.
const LEN_MAX: usize = 64 << 20;

fn path(dir: &Path, began_at: UnixMillis, generation: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{began_at:020}-{generation:020}.json"))
}

/// Returns `None` if the file is missing or damaged.
pub(super) async fn load(dir: &Path, position: &Position) -> Option<(Schema, Backlog)> {
    let path = path(dir, position.range.began_at, position.generation);
    let load = move || {
        Ok(durable::read(&path, LEN_MAX)
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok()))
    };
    blocking(load).await.ok()?
}

/// Whether any version is saved, which shows that this agent has followed the source before.
pub(super) async fn exists(dir: &Path) -> Result<bool> {
    let dir = dir.to_owned();
    blocking(move || Ok(versions(&dir).next().is_some())).await
}

fn versions(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| {
            entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(PREFIX.as_bytes())
        })
        .map(|entry| entry.path())
}

pub(super) async fn save(
    dir: &Path,
    position: &Position,
    schema: &Arc<Schema>,
    backlog: &Backlog,
) -> Result<()> {
    let path = path(dir, position.range.began_at, position.generation);
    let (schema, backlog) = (Arc::clone(schema), backlog.clone());
    blocking(move || {
        let json = serde_json::to_vec(&(&*schema, backlog)).map_err(fault::internal)?;
        Ok(durable::write(&path, &json, durable::PRIVATE_FILE)?)
    })
    .await
}

/// Removes the versions before that of a durable position. One that remains is removed the next time.
pub(super) async fn remove_earlier(dir: &Path, position: &Position) {
    let (dir, kept) = (
        dir.to_owned(),
        path(dir, position.range.began_at, position.generation),
    );
    let remove = move || {
        for path in versions(&dir).filter(|path| *path < kept) {
            let _ = fs::remove_file(path);
        }
        Ok(())
    };
    let _ = blocking(remove).await;
}
