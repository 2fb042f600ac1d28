//! Limits the files that a session keeps open to the number that its server allows.
//!
//! SFTP has only a general status for too many open files. The limit is therefore lowered after each such refusal, and
//! the request is repeated. A refusal of the only open file has another cause.
//!
//! A task must never wait for a permit while it keeps a file open, because the limit can be 1.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of open files and directories in one session.
pub(super) const HANDLES_MAX: usize = 256;
/// A lowered limit is raised by one after this many files were opened, because the refusal may have been transient.
const OPENS_PER_RAISE: usize = 16;

pub(super) struct Handles {
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

struct State {
    /// The number of permits, free or not.
    limit: usize,
    opens: usize,
}

/// The permission to keep one file open.
pub(super) struct Permit {
    /// Always present, because the semaphore is never closed.
    inner: Option<OwnedSemaphorePermit>,
    is_only: bool,
}

impl Handles {
    pub fn new() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(HANDLES_MAX)),
            state: Mutex::new(State {
                limit: HANDLES_MAX,
                opens: 0,
            }),
        }
    }

    pub async fn acquire(&self) -> Permit {
        let inner = Arc::clone(&self.permits).acquire_owned().await.ok();
        let is_only = self.state.lock().limit == 1;
        Permit { inner, is_only }
    }

    pub fn note_success(&self) {
        let mut state = self.state.lock();
        state.opens += 1;
        if state.limit < HANDLES_MAX && state.opens.is_multiple_of(OPENS_PER_RAISE) {
            state.limit += 1;
            self.permits.add_permits(1);
        }
    }

    /// Records a refusal with the general status, and returns whether other open files may have caused it.
    pub fn note_refusal(&self, permit: Permit) -> bool {
        let mut state = self.state.lock();
        if permit.is_only {
            self.permits.add_permits(HANDLES_MAX - state.limit);
            state.limit = HANDLES_MAX;
            return false;
        }
        state.limit -= self.permits.forget_permits(HANDLES_MAX);
        if state.limit > 1
            && let Some(inner) = permit.inner
        {
            state.limit -= 1;
            inner.forget();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_lowers_the_limit_to_the_open_files() {
        let handles = Handles::new();
        let open = [handles.acquire().await, handles.acquire().await];
        assert!(handles.note_refusal(handles.acquire().await));
        assert_eq!(handles.permits.available_permits(), 0);
        drop(open);
        assert_eq!(handles.permits.available_permits(), 2);
        for _ in 0..OPENS_PER_RAISE {
            handles.note_success();
        }
        assert_eq!(handles.permits.available_permits(), 3);
    }

    #[tokio::test]
    async fn a_refusal_of_the_only_file_is_final_and_restores_the_limit() {
        let handles = Handles::new();
        assert!(handles.note_refusal(handles.acquire().await));
        assert!(!handles.note_refusal(handles.acquire().await));
        assert_eq!(handles.permits.available_permits(), HANDLES_MAX);
    }
}
