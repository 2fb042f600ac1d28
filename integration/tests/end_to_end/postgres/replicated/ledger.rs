//! An application that writes to a cluster throughout a test, and records what the database held at each time.

use super::patroni::psql;
use holdfast_integration::wait;
use jiff::Timestamp;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

pub(super) const DIGEST: &str = "SELECT count(*), md5(string_agg(id::text, ',' ORDER BY id)) FROM ledger";
const PAUSE: Duration = Duration::from_millis(200);

/// The table's state at a moment between two commits.
#[derive(Debug, Clone)]
pub(super) struct Mark {
    /// The row that was committed last.
    pub id: u64,
    pub at: Timestamp,
    pub digest: String,
}

/// The writer stops when this is dropped.
pub(super) struct Ledger(Arc<Mutex<Vec<Mark>>>);

impl Ledger {
    pub fn start(connection: String) -> Self {
        psql(
            &connection,
            &["CREATE TABLE ledger (id bigint PRIMARY KEY, filler text)"],
        )
        .unwrap();
        let marks = Arc::<Mutex<Vec<Mark>>>::default();
        let shared = Arc::downgrade(&marks);
        std::thread::spawn(move || {
            for id in 0_u64.. {
                let Some(marks) = shared.upgrade() else { return };
                let insert = format!("INSERT INTO ledger VALUES ({id}, repeat(md5('{id}'), 50))");
                if let Some(digest) = psql(&connection, &[&insert, DIGEST]) {
                    let at = Timestamp::from_millisecond(
                        Timestamp::try_from(holdfast_core::now())
                            .unwrap()
                            .as_millisecond()
                            + 1,
                    )
                    .unwrap();
                    marks.lock().unwrap().push(Mark { id, at, digest });
                }
                wait::pause_for(PAUSE);
            }
        });
        Self(marks)
    }

    pub fn marks(&self) -> Vec<Mark> {
        self.0.lock().unwrap().clone()
    }

    /// Waits for a commit that starts after this call.
    pub fn next(&self) -> Mark {
        let index = self.0.lock().unwrap().len() + 1;
        wait::until("a commit", || self.0.lock().unwrap().get(index).cloned())
    }
}
