//! Reads many blobs with few requests, by sorting them by location and merging adjacent ranges.

use crate::{ObjectName, Store, StoreError};
use bytes::Bytes;
use futures::{StreamExt, stream};
use holdfast_core::{HasKind, PackId};

/// Maximum gap between merged ranges. Reading this many unneeded bytes costs less than another request.
const GAP_MAX: u64 = 64 * 1024;
/// Maximum length of a single read.
const MERGED_READ_MAX: u64 = 4 * 1024 * 1024;
/// Maximum number of concurrent reads per caller, from a directory.
const LOCAL_READS: usize = 4;
/// The same for other stores, where each read waits for a round trip. A batch of small files needs about 20 reads.
pub(crate) const REMOTE_READS: usize = 32;

/// The location of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location {
    pub pack: PackId,
    /// The blob's offset in the pack.
    pub offset: u32,
    /// Its length in bytes.
    pub len: u32,
}

/// Neighbouring blobs that are read in one request.
struct MergedRead {
    pack: PackId,
    offset: u64,
    len: u64,
    blobs: Vec<BlobRange>,
}

/// One blob within a [`MergedRead`].
struct BlobRange {
    /// The blob's index in the caller's list of locations, and in the result.
    index: usize,
    /// The blob's offset from the start of the merged read.
    offset: usize,
    len: usize,
}

/// Returns the bytes at each location, in the order requested. A blob that cannot be read is logged and returned as
/// `None`.
///
/// # Errors
/// If the store is unavailable.
pub async fn read_places(
    store: &dyn Store,
    locations: &[Location],
) -> Result<Vec<Option<Bytes>>, StoreError> {
    let read_range = |pack: PackId, offset, len| async move {
        store.get_range(&ObjectName::pack(&pack), offset, len).await
    };
    let concurrency = if store.directory().is_some() {
        LOCAL_READS
    } else {
        REMOTE_READS
    };
    read_ranges(read_range, locations, concurrency).await
}

/// Like [`read_places`], with a function that reads one range of a pack.
pub(crate) async fn read_ranges<F: Future<Output = Result<Bytes, StoreError>>>(
    read_range: impl Fn(PackId, u64, usize) -> F,
    locations: &[Location],
    concurrency: usize,
) -> Result<Vec<Option<Bytes>>, StoreError> {
    let mut blobs: Vec<Option<Bytes>> = vec![None; locations.len()];
    let mut reads = stream::iter(merge_reads(locations))
        .map(|merged| {
            let len = usize::try_from(merged.len).unwrap_or(usize::MAX);
            let read = read_range(merged.pack, merged.offset, len);
            async move { (read.await, merged) }
        })
        .buffer_unordered(concurrency);
    while let Some((bytes, merged)) = reads.next().await {
        match bytes {
            Ok(bytes) => {
                for BlobRange { index, offset, len } in merged.blobs {
                    blobs[index] = Some(bytes.slice(offset..offset + len));
                }
            }
            Err(error) if error.kind() == holdfast_core::ErrorKind::Unavailable => return Err(error),
            Err(error) if merged.blobs.len() == 1 => {
                tracing::error!(pack = %merged.pack, %error, "a blob cannot be read");
            }
            // One bad sector or a truncated pack must not make the neighbouring blobs unreadable.
            Err(error) => {
                tracing::error!(pack = %merged.pack, %error, "blobs cannot be read together; reading them one by one");
                for BlobRange { index, offset, len } in merged.blobs {
                    let read = read_range(merged.pack, merged.offset + offset as u64, len).await;
                    blobs[index] = read.ok();
                }
            }
        }
    }
    Ok(blobs)
}

/// Groups the locations into as few reads as `GAP_MAX` and `MERGED_READ_MAX` allow.
fn merge_reads(locations: &[Location]) -> Vec<MergedRead> {
    let mut order: Vec<usize> = (0..locations.len()).collect();
    order.sort_unstable_by_key(|index| locations[*index]);
    let mut reads: Vec<MergedRead> = Vec::new();
    for index in order {
        let location = locations[index];
        let (offset, len) = (u64::from(location.offset), u64::from(location.len));
        let end = offset + len;
        match reads.last_mut() {
            Some(merged)
                if merged.pack == location.pack
                    && offset <= merged.offset + merged.len + GAP_MAX
                    && end - merged.offset <= MERGED_READ_MAX =>
            {
                merged.len = merged.len.max(end - merged.offset);
                merged.blobs.push(BlobRange {
                    index,
                    offset: (offset - merged.offset) as usize,
                    len: len as usize,
                });
            }
            _ => reads.push(MergedRead {
                pack: location.pack,
                offset,
                len,
                blobs: vec![BlobRange {
                    index,
                    offset: 0,
                    len: len as usize,
                }],
            }),
        }
    }
    reads
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemStore;
    use holdfast_core::StoreId;
    use proptest::prelude::*;

    fn location(pack: u8, offset: u32, len: u32) -> Location {
        Location {
            pack: PackId([pack; 32]),
            offset,
            len,
        }
    }

    #[test]
    fn neighbours_are_read_together() {
        // Returns each read as (pack number, offset, length).
        let merged_ranges = |locations: &[Location]| {
            merge_reads(locations)
                .iter()
                .map(|read| (read.pack.0[0], read.offset, read.len))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            merged_ranges(&[location(1, 500, 10), location(1, 0, 100), location(2, 0, 1)]),
            [(1, 0, 510), (2, 0, 1)]
        );
        let far = 100 + GAP_MAX as u32;
        assert_eq!(
            merged_ranges(&[location(1, 0, 100), location(1, far, 1)]),
            [(1, 0, u64::from(far) + 1)]
        );
        assert_eq!(
            merged_ranges(&[location(1, 0, 100), location(1, far + 1, 1)]).len(),
            2
        );
        assert_eq!(
            merged_ranges(&[location(1, 0, 4 << 20), location(1, 4 << 20, 1)]).len(),
            2,
            "the length of a merged read is limited"
        );
    }

    proptest! {
        #[test]
        fn any_places_are_answered_in_order(places in proptest::collection::vec((0_u8..3, 0_u32..300_000, 0_u32..50_000), 0..40)) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                let store = MemStore::new(StoreId([1; 16]), 64 << 20);
                let bodies = [0, 1].map(|pack| (0..250_000_u32).map(|i| (i / 7) as u8 ^ pack).collect::<Bytes>());
                for (pack, body) in (0..).zip(&bodies) {
                    store.put(&ObjectName::pack(&PackId([pack; 32])), body.clone()).await.unwrap();
                }
                let places: Vec<_> = places.into_iter().map(|(p, o, l)| location(p, o, l)).collect();
                let read = read_places(&store, &places).await.unwrap();
                for (place, read) in places.iter().zip(read) {
                    let range = place.offset as usize..(place.offset + place.len) as usize;
                    let whole = bodies.get(usize::from(place.pack.0[0]));
                    let wanted = whole.and_then(|whole| whole.get(range));
                    assert_eq!(read.as_deref(), wanted, "{place:?}");
                }
            });
        }
    }
}
