//! A store in memory that counts requests, records when each object was read, and fails on demand.

use async_trait::async_trait;
use bytes::Bytes;
use holdfast_core::{Clock as _, ClusterId, ManualClock, StoreId, UnixMillis};
use holdfast_store::{
    Area, Finished, Listed, ObjectName, Owner, OwnerStamp, Space, Store, StoreError, Upload,
};
use parking_lot::{Mutex, MutexGuard};
use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

type Result<T> = std::result::Result<T, StoreError>;

#[derive(Clone)]
pub struct Stored {
    pub bytes: Bytes,
    /// When it was last written, or read in full.
    pub verified_at: UnixMillis,
}

#[derive(Default)]
pub struct State {
    /// By the directory of their area.
    areas: BTreeMap<&'static str, BTreeMap<ObjectName, Stored>>,
    owner: Option<Owner>,
    pub is_offline: bool,
    /// Whether deletions are refused, as they are for locked objects.
    pub is_locked: bool,
    pub latency: Duration,
    pub requests: u64,
    /// The length of the longest chain of replacing writes in which each started after the previous one had finished.
    pub serial_writes: u64,
}

impl State {
    pub fn area(&mut self, area: Area) -> &mut BTreeMap<ObjectName, Stored> {
        self.areas.entry(area.dir()).or_default()
    }

    pub fn object(&mut self, name: &ObjectName) -> Result<&mut Stored> {
        self.area(name.area())
            .get_mut(name)
            .ok_or_else(|| StoreError::NotFound(name.clone()))
    }
}

#[derive(Clone)]
pub struct SimulatedStore {
    pub name: &'static str,
    clock: Arc<ManualClock>,
    state: Arc<Mutex<State>>,
}

impl SimulatedStore {
    pub fn new(name: &'static str, clock: &Arc<ManualClock>) -> Self {
        Self {
            name,
            clock: Arc::clone(clock),
            state: Arc::default(),
        }
    }

    /// Direct access, which is not counted and never fails.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn insert(&self, name: ObjectName, bytes: Vec<u8>) {
        let stored = Stored {
            bytes: bytes.into_boxed_slice().into(),
            verified_at: self.clock.wall(),
        };
        self.state().area(name.area()).insert(name, stored);
    }

    /// Adds the packs and roots of another store. Their bytes are shared.
    pub fn copy_from(&self, other: &Self) {
        for area in [Area::Packs, Area::Roots] {
            *self.state().area(area) = other.state().area(area).clone();
        }
    }

    /// Returns the result of `work`, and the number of requests that it made.
    pub async fn count<T>(&self, work: impl Future<Output = T>) -> (T, u64) {
        let before = self.state().requests;
        let result = work.await;
        (result, self.state().requests - before)
    }

    async fn request<T>(&self, answer: impl FnOnce(&mut State) -> Result<T>) -> Result<T> {
        let latency = self.state().latency;
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        let mut state = self.state();
        state.requests += 1;
        if state.is_offline {
            return Err(StoreError::Remote {
                location: self.name.into(),
                reason: "simulated outage".into(),
            });
        }
        answer(&mut state)
    }
}

#[async_trait]
impl Store for SimulatedStore {
    fn id(&self) -> StoreId {
        StoreId(
            *blake3::hash(self.name.as_bytes())
                .as_bytes()
                .first_chunk()
                .unwrap(),
        )
    }

    async fn owner(&self) -> Result<Owner> {
        self.request(|state| Ok(state.owner.unwrap_or(Owner::Nobody)))
            .await
    }

    async fn stamp_owner(&self, cluster: ClusterId, stamp: OwnerStamp) -> Result<()> {
        self.request(|state| Ok(state.owner.replace(Owner::Stamped(cluster, stamp))))
            .await
            .map(drop)
    }

    async fn begin_upload(&self) -> Result<Box<dyn Upload>> {
        Ok(Box::new(SimulatedUpload {
            store: self.clone(),
            bytes: Vec::new(),
        }))
    }

    async fn get_range(&self, name: &ObjectName, offset: u64, len: usize) -> Result<Bytes> {
        self.request(|state| {
            Ok(state
                .object(name)?
                .bytes
                .slice(offset as usize..offset as usize + len))
        })
        .await
    }

    async fn get(&self, name: &ObjectName, _max: usize) -> Result<Bytes> {
        self.request(|state| {
            let stored = state.object(name)?;
            stored.verified_at = self.clock.wall();
            Ok(stored.bytes.clone())
        })
        .await
    }

    async fn head(&self, name: &ObjectName) -> Result<Option<u64>> {
        self.request(|state| Ok(state.object(name).ok().map(|stored| stored.bytes.len() as u64)))
            .await
    }

    async fn list(&self, area: Area, after: Option<&ObjectName>, limit: usize) -> Result<Vec<Listed>> {
        self.request(|state| {
            let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let objects = state.area(area).range::<ObjectName, _>(range).take(limit);
            Ok(objects
                .map(|(name, stored)| Listed {
                    name: name.clone(),
                    len: stored.bytes.len() as u64,
                    is_archived: false,
                })
                .collect())
        })
        .await
    }

    async fn strays(&self, _limit: usize) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    async fn delete(&self, name: &ObjectName) -> Result<()> {
        self.request(|state| {
            if state.is_locked {
                return Err(StoreError::NotWritable {
                    path: self.name.into(),
                    reason: "the object is locked".into(),
                });
            }
            state.area(name.area()).remove(name);
            Ok(())
        })
        .await
    }

    /// Like a bucket's, this needs no request.
    async fn space(&self) -> Result<Space> {
        if self.state().is_offline {
            self.request(|_| Ok(())).await?;
        }
        Ok(Space {
            total: u64::MAX,
            free: u64::MAX,
        })
    }
}

struct SimulatedUpload {
    store: SimulatedStore,
    bytes: Vec<u8>,
}

#[async_trait]
impl Upload for SimulatedUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<()> {
        self.bytes.extend_from_slice(&bytes);
        Ok(())
    }

    async fn finish(self: Box<Self>, name: &ObjectName) -> Result<Finished> {
        if self.store.request(|state| Ok(state.object(name).is_ok())).await? {
            return Ok(Finished::AlreadyThere);
        }
        self.store.insert(name.clone(), self.bytes);
        Ok(Finished::Created)
    }

    async fn replace(self: Box<Self>, name: &ObjectName) -> Result<()> {
        let chain = self.store.state().serial_writes + 1;
        let write = |state: &mut State| {
            state.serial_writes = state.serial_writes.max(chain);
            Ok(())
        };
        self.store.request(write).await?;
        self.store.insert(name.clone(), self.bytes);
        Ok(())
    }

    async fn abort(self: Box<Self>) {}
}
