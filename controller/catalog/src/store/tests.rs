//! Tests of the catalog on disk.

use super::*;
use crate::kv::Txn;

fn put(store: &CatalogStore, rows: &[(u8, Option<Vec<u8>>)]) {
    let mut txn = Txn::new(store);
    for (n, value) in rows {
        match value {
            Some(value) => txn
                .put(vec![FIRST_RECORD, *n], &serde_bytes::Bytes::new(value))
                .unwrap(),
            None => txn.delete(vec![FIRST_RECORD, *n]),
        }
    }
    let (_, hash) = store.index_and_hash();
    let (changes, hash) = txn.finish(hash).unwrap();
    store
        .write(
            changes,
            Applied {
                hash: hash.to_bytes(),
                ..store.applied()
            },
        )
        .unwrap();
}

#[test]
fn a_failed_dump_stops_recording_before_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = CatalogStore::open(dir.path()).unwrap();
    assert!(store.dump(|_, _| Err(Error::Internal("test".into()))).is_err());
    assert!(store.inner.read().before_images.is_none());
}

#[test]
fn long_values_are_split_and_reassembled() {
    let dir = tempfile::tempdir().unwrap();
    let long = vec![7; 20_000];
    {
        let store = CatalogStore::open(dir.path()).unwrap();
        put(&store, &[(1, Some(long.clone())), (2, Some(vec![1]))]);
        put(&store, &[(1, Some(vec![9; 9_000]))]);
        put(&store, &[(1, Some(long.clone()))]);
        let longest = store
            .tree
            .iter()
            .values()
            .map(|v| v.unwrap().len())
            .max()
            .unwrap();
        assert!(longest <= limits::SLED_VALUE_MAX, "{longest}");
    }
    let store = CatalogStore::open(dir.path()).unwrap();
    let value: serde_bytes::ByteBuf = store.record(&[FIRST_RECORD, 1]).unwrap().unwrap();
    assert_eq!(value.into_vec(), long);
    put(&store, &[(1, None), (2, None)]);
    assert_eq!(store.tree.len(), 1, "only the applied state remains");
    assert_eq!(store.index_and_hash().1, CatalogHash::default());
}

#[test]
fn a_catalog_with_a_hash_mismatch_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("catalog");
    {
        let store = CatalogStore::open(&path).unwrap();
        put(&store, &[(1, Some(vec![1; 100]))]);
        store.tree.insert([FIRST_RECORD, 1], vec![INLINE, 1, 2]).unwrap();
    }
    assert!(matches!(CatalogStore::open(&path), Err(Error::Corrupt { .. })));
    let store = CatalogStore::open_or_set_aside(&path).unwrap();
    assert_eq!(store.applied(), Applied::default());
    assert!(dir.path().join("catalog.damaged").exists());
}

#[test]
fn a_dump_is_consistent_during_concurrent_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = CatalogStore::open(dir.path()).unwrap();
    // Write more than one page, so that later writes fall on both sides of the cursor.
    for n in 0..12_u8 {
        let mut txn = Txn::new(&store);
        for m in 0..250_u8 {
            txn.put(vec![FIRST_RECORD, n, m], &u32::from(n)).unwrap();
        }
        let (changes, hash) = txn.finish(store.index_and_hash().1).unwrap();
        store
            .write(
                changes,
                Applied {
                    hash: hash.to_bytes(),
                    ..store.applied()
                },
            )
            .unwrap();
    }
    let expected = store.index_and_hash().1;
    let mut hash = CatalogHash::default();
    let mut rows = 0;
    store
        .dump(|_, row| {
            if let Some((key, value)) = row {
                hash.add(key, value);
                rows += 1;
                // Now and then, insert, change and delete records on both sides of the cursor.
                if rows % 700 == 1 {
                    put(
                        &store,
                        &[(0, Some(vec![1])), (11, Some(vec![rows.try_into().unwrap_or(9)]))],
                    );
                    let mut txn = Txn::new(&store);
                    txn.delete(vec![FIRST_RECORD, 10, 3]);
                    txn.put(vec![FIRST_RECORD, 9, 9], &9_u8).unwrap();
                    txn.put(vec![FIRST_RECORD, 9, 9, 1], &9_u8).unwrap();
                    let (changes, hash) = txn.finish(store.index_and_hash().1).unwrap();
                    store
                        .write(
                            changes,
                            Applied {
                                hash: hash.to_bytes(),
                                ..store.applied()
                            },
                        )
                        .unwrap();
                }
            }
            Ok(())
        })
        .unwrap();
    assert_eq!(rows, 3000);
    assert_eq!(hash, expected);
    assert_ne!(store.index_and_hash().1, expected);
}
