//! Collects the results of a tree walk that runs on another thread, up to a fixed limit.

use holdfast_core::{ErrorKind, Fault, Result};
use parking_lot::Mutex;
use std::{ops::ControlFlow, sync::Arc};

/// Maximum number of items in one listing.
const LISTED_MAX: usize = 2_000_000;

/// The items collected so far.
pub(super) struct Collector<T>(Arc<Mutex<Vec<T>>>);

impl<T: Send + 'static> Collector<T> {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    /// Returns a visitor that collects items and stops the walk once the limit is exceeded.
    pub(super) fn sink(&self) -> impl FnMut(T) -> ControlFlow<()> + Send + use<T> {
        let items = Arc::clone(&self.0);
        move |item| {
            let mut items = items.lock();
            items.push(item);
            if items.len() > LISTED_MAX {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        }
    }

    /// Returns the collected items after the walk has finished.
    pub(super) fn take(&self) -> Vec<T> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Fails if `list` exceeds the limit. `noun` names its items in the error message.
pub(super) fn bounded<T>(list: Vec<T>, noun: &str) -> Result<Vec<T>> {
    if list.len() > LISTED_MAX {
        return Err(Fault::new(
            ErrorKind::TooLarge,
            format!("more than {LISTED_MAX} {noun}"),
        ));
    }
    Ok(list)
}
