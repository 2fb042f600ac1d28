//! Opens a complete catalog backup together with the increments that follow it.

use super::download;
use crate::{RestoreError, Result};
use bytes::Bytes;
use futures::StreamExt as _;
use holdfast_net::{
    catalog_copy::{self, BackupNumber, COPY_MAX, Records},
    kit::RecoveryKit,
};
use holdfast_store::{Listed, ObjectKind, ObjectName, Store, StoreError};
use std::{collections::HashSet, sync::Arc};

/// Larger increments are read one at a time, which bounds the memory.
const SMALL_INCREMENT_MAX: u64 = 1 << 20;

/// The files in a store's `catalog/`, oldest first.
pub(super) struct CatalogFiles {
    pub complete: Vec<Listed>,
    increments: Vec<Listed>,
}

/// The records of a complete backup and its increments.
pub(super) struct OpenedCatalog {
    pub records: Vec<u8>,
    /// The increments after the last applied one that are damaged, or that follow a lost one.
    pub unusable: Vec<ObjectName>,
    /// Whether some of those are more than the second file of the last applied increment.
    pub lacks_changes: bool,
}

impl CatalogFiles {
    pub fn new(listed: Vec<Listed>) -> Self {
        let numbers = listed.iter().map(|listed| number_of(&listed.name));
        let tags: HashSet<u32> = numbers
            .filter(|number| !number.is_increment())
            .map(BackupNumber::tag)
            .collect();
        // A random name, such as that of an export's inventory, may have the flag, but not the tag of another backup.
        let (increments, complete) = listed.into_iter().partition(|listed| {
            let number = number_of(&listed.name);
            number.is_increment() && tags.contains(&number.tag())
        });
        Self { complete, increments }
    }

    /// Returns the records of the complete backup `name`, as of the last increment before the first that is lost.
    /// Returns `None` if the kit does not open `bytes`, which is the backup's content.
    pub async fn open(
        &self,
        store: &Arc<dyn Store>,
        name: &ObjectName,
        bytes: &[u8],
        kit: &RecoveryKit,
    ) -> Result<Option<OpenedCatalog>> {
        let Ok(complete) = catalog_copy::open(bytes, &kit.recovery_key) else {
            return Ok(None);
        };
        let mut records = Records::new(complete);
        let mut unusable = Vec::new();
        // The number of files of the last applied increment that have not been seen.
        let mut spare_files = 0;
        for names in self.batches_after(number_of(name)) {
            let mut reads = download(Arc::clone(store), names, COPY_MAX);
            while let Some((file, (), read)) = reads.next().await {
                let sealed = match read {
                    Ok(sealed) => sealed,
                    Err(error) if error.is_outage() => return Err(error),
                    // A running controller has replaced it with a complete backup.
                    Err(RestoreError::Store(StoreError::NotFound(_))) => continue,
                    Err(_) => Bytes::new(),
                };
                let Ok(increment) = catalog_copy::open(&sealed, &kit.recovery_key) else {
                    // An intact file is sealed to another kit.
                    if !catalog_copy::is_whole(&sealed) {
                        unusable.push(file);
                    }
                    continue;
                };
                // Each increment has two files. `apply` ignores the second if the first was intact.
                let is_second = records.ends_with(&increment) || unusable.len() > spare_files;
                records.apply(&increment);
                if records.ends_with(&increment) {
                    unusable.clear();
                    spare_files = usize::from(!is_second);
                } else {
                    unusable.push(file);
                }
            }
        }
        Ok(Some(OpenedCatalog {
            records: std::mem::take(&mut *records.bytes),
            lacks_changes: unusable.len() > spare_files,
            unusable,
        }))
    }

    /// The later increments of the same catalog, in batches that may be read concurrently.
    fn batches_after(&self, base: BackupNumber) -> Vec<Vec<(ObjectName, ())>> {
        let follows = |number: BackupNumber| number > base && number.tag() == base.tag();
        let later: Vec<&Listed> = self
            .increments
            .iter()
            .filter(|listed| follows(number_of(&listed.name)))
            .collect();
        let batches = later.chunk_by(|one, next| one.len.max(next.len) <= SMALL_INCREMENT_MAX);
        batches
            .map(|batch| batch.iter().map(|listed| (listed.name.clone(), ())).collect())
            .collect()
    }
}

/// Whether two names can be the two files of one complete backup.
pub(super) fn are_copies(one: &ObjectName, other: &ObjectName) -> bool {
    let (one, other) = (number_of(one), number_of(other));
    one.tag() == other.tag() && one.audit_sequence() == other.audit_sequence()
}

fn number_of(name: &ObjectName) -> BackupNumber {
    match name.kind() {
        Some(ObjectKind::Catalog(ulid)) => ulid.into(),
        _ => BackupNumber::default(),
    }
}
