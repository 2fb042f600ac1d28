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

    /// If they are unknown, the earlier ones still count: a standby is most likely to be promoted while its primary is
    /// down.
    pub fn set_standbys(&self, source: &SourceRef, standbys: Option<Vec<String>>) {
        if let Some(standbys) = standbys {
            self.standbys.lock().insert(source.clone(), standbys);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standbys_count_until_the_server_reports_others() {
        let published = Published::default();
        let source: SourceRef = "app1/redis".parse().unwrap();
        published.set_standbys(&source, None);
        assert!(published.standbys().is_empty());

        published.set_standbys(&source, Some(vec!["10.0.0.2:6379".into()]));
        published.set_standbys(&source, None);
        published.remove(&source);
        assert_eq!(published.standbys()[&source], ["10.0.0.2:6379"]);

        published.set_standbys(&source, Some(Vec::new()));
        assert!(published.standbys()[&source].is_empty());
    }
}
