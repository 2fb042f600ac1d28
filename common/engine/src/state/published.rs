//! Values that running followers offer to the backup jobs of their sources.

use holdfast_core::SourceRef;
use parking_lot::Mutex;
use std::{any::Any, collections::BTreeMap, sync::Arc};

/// At most one value per source. Its type is defined by the source kind.
#[derive(Default)]
pub struct Published {
    values: Mutex<BTreeMap<SourceRef, Arc<dyn Any + Send + Sync>>>,
    /// The standbys that were last connected to each source's server.
    standbys: Mutex<BTreeMap<SourceRef, Vec<String>>>,
}

impl Published {
    /// The value of the source's follower, if that is running in this agent and has published one of this type.
    pub fn get<T: Any + Send + Sync>(&self, source: &SourceRef) -> Option<Arc<T>> {
        let value = self.values.lock().get(source).cloned()?;
        value.downcast().ok()
    }

    pub fn insert(&self, source: SourceRef, value: Arc<dyn Any + Send + Sync>) {
        self.values.lock().insert(source, value);
    }

    pub fn remove(&self, source: &SourceRef) {
        self.values.lock().remove(source);
    }

    pub fn standbys(&self) -> BTreeMap<SourceRef, Vec<String>> {
        self.standbys.lock().clone()
    }

    pub fn set_standbys(&self, source: SourceRef, standbys: Vec<String>) {
        self.standbys.lock().insert(source, standbys);
    }
}
