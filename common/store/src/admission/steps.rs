//! The steps of the admission test that all kinds of store share.

use super::{Finding, Report, TEST_PACK_LEN};
use crate::{
    ObjectName, Store, StoreError,
    layout::{TMP, UPLOAD_PREFIX},
};
use bytes::Bytes;
use holdfast_core::StoreId;

/// Length of the test object where a full-size one would prove nothing more, or could not be deleted.
pub(crate) const SMALL_LEN: usize = 16 * 1024;
/// The offset and length of the range that is read back. It does not start at 0, because a service that ignores ranges
/// could satisfy such a request.
const RANGE: (usize, usize) = (7, 4099);

/// Describes an error, if possible without the store's location.
pub(crate) fn reason(error: &StoreError) -> String {
    match error {
        StoreError::Remote { reason, .. }
        | StoreError::Conflict { reason, .. }
        | StoreError::NotWritable { reason, .. }
        | StoreError::Unreadable { reason, .. } => reason.clone(),
        StoreError::NoSpace { .. } => "no space is left".into(),
        error => error.to_string(),
    }
}

/// The error for a step of the test that failed.
pub(crate) fn failed(location: &str, step: &str, error: &StoreError) -> StoreError {
    StoreError::conflict(location, format!("the test {step} failed: {}", reason(error)))
}

/// Uploads `len` incompressible bytes like a pack, and reads them back by range and completely. The caller deletes the
/// object, also after an error.
pub(crate) async fn write_and_read(
    store: &dyn Store,
    location: &str,
    name: &ObjectName,
    len: usize,
) -> Result<(), StoreError> {
    let generate = move || {
        let mut bytes = vec![0; len];
        getrandom::fill(&mut bytes).ok().map(|()| Bytes::from(bytes))
    };
    let body = tokio::task::spawn_blocking(generate).await.ok().flatten();
    let body = body.ok_or(StoreError::Worker("generating a test object"))?;
    if let Err(error) = store.put(name, body.clone()).await {
        // A service may close the connection instead of answering a large request. A small one shows the cause.
        return Err(match store.put(name, body.slice(..SMALL_LEN.min(len))).await {
            Err(error) => failed(location, "upload", &error),
            Ok(_) => StoreError::LargeUploadRefused {
                path: location.into(),
                reason: format!(
                    "the test upload failed: {} (for {len} bytes); a small object was accepted, so check quotas and the \
                     request size limit of any proxy",
                    reason(&error)
                ),
            },
        });
    }
    let (offset, range_len) = RANGE;
    let read = async {
        let range = store.get_range(name, offset as u64, range_len).await?;
        if body.get(offset..offset + range_len) == Some(&range[..]) && store.get(name, len).await? == body {
            return Ok(());
        }
        Err(StoreError::conflict(
            location,
            "the content differs from the upload",
        ))
    };
    read.await.map_err(|error| failed(location, "download", &error))
}

/// Tests a store in a file system. The test object is named like an unfinished upload, so the store itself removes it
/// after an interruption.
pub(crate) async fn admit_files(store: &dyn Store, location: &str, len: usize) -> Result<Report, StoreError> {
    let name = ObjectName::for_test(
        &format!("{TMP}/{UPLOAD_PREFIX}"),
        &StoreId::generate().to_string(),
    );
    let outcome = write_and_read(store, location, &name, len).await;
    let mut report = Report::default();
    if let Err(error) = store.delete(&name).await {
        add_undeletable(&mut report, name.as_str(), &error);
    }
    outcome?;
    if store.space().await?.free < TEST_PACK_LEN as u64 {
        report.add_finding(Finding::FULL, "it has too little free space for a full pack");
    }
    Ok(report)
}

pub(crate) fn add_undeletable(report: &mut Report, name: &str, error: &StoreError) {
    let text = format!("it refuses deletions, so it will only grow: {}", reason(error));
    report.add_finding(Finding::UNDELETABLE, &text);
    report.add_leftover(name);
}

/// Records the marker of another store, which was found in the directory or prefix `other`.
#[cfg(feature = "sftp")]
pub(crate) fn add_nested(report: &mut Report, relation: &str, other: &str) {
    let text = format!(
        "it {relation} the store at {other:?}, and deleting the outer store would delete both; choose a separate location"
    );
    report.add_finding(Finding::NESTED, &text);
}

/// Searches the directories below a location for a marker. `entries` lists a relative directory, and returns each
/// entry's name and whether it is a directory.
#[cfg(feature = "sftp")]
pub(crate) async fn search_below<F>(report: &mut Report, entries: impl Fn(String) -> F)
where
    F: Future<Output = Result<Vec<(String, bool)>, StoreError>>,
{
    use crate::layout::{is_foreign, is_layout_dir};
    /// Maximum number of directories that are read.
    const DIRS_MAX: usize = 200;
    let mut dirs = std::collections::VecDeque::from([String::new()]);
    for _ in 0..DIRS_MAX {
        let Some(dir) = dirs.pop_front() else { return };
        let found = entries(dir.clone()).await.unwrap_or_else(|error| {
            report.add_untested(&format!("other stores below it: {}", reason(&error)));
            Vec::new()
        });
        for (name, is_dir) in found {
            if name == crate::MARKER && !dir.is_empty() {
                return add_nested(report, "contains", &dir);
            }
            let path = format!("{dir}{name}");
            let holds_objects = !dir.is_empty() && is_layout_dir(&path);
            if is_dir && !holds_objects && !is_foreign(name.as_ref()) && dirs.len() < DIRS_MAX {
                dirs.push_back(path + "/");
            }
        }
    }
    report.add_untested(&format!("other stores below its first {DIRS_MAX} directories"));
}
