//! The listener for what `--delete` removes.

use std::{fmt, os::unix::ffi::OsStrExt as _, path::Path, sync::Arc};

type Tell = dyn Fn(&[u8], bool) + Send + Sync;

/// Who is told of removals.
#[derive(Clone, Default)]
pub struct OnRemoval(Option<Arc<Tell>>);

impl OnRemoval {
    /// Calls `tell` with each path below the target, which begins with a slash, and whether it is a directory;
    /// what is in a directory comes before it.
    #[must_use]
    pub fn new(tell: impl Fn(&[u8], bool) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(tell)))
    }

    pub(super) fn call(&self, path: &[u8], is_dir: bool) {
        if let Some(tell) = &self.0 {
            tell(path, is_dir);
        }
    }

    /// The same for one of several targets: paths begin with its own.
    pub(crate) fn below(&self, target: &Path) -> Self {
        let Some(tell) = self.0.clone() else {
            return Self(None);
        };
        let target = target.as_os_str().as_bytes().to_vec();
        Self::new(move |path, is_dir| tell(&[&target[..], path].concat(), is_dir))
    }
}

impl fmt::Debug for OnRemoval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OnRemoval").field(&self.0.is_some()).finish()
    }
}
