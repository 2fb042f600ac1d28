//! A line between an agent or an admin and the controller: slow, and it breaks when it is told to.

use super::free_port;
use crate::wait;
use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// Bytes that are taken from one side before they go to the other.
const PIECE: usize = 16 * 1024;

/// What both directions of all connections share.
#[derive(Debug, Default)]
struct Shared {
    target: Mutex<String>,
    open: Mutex<Vec<Connection>>,
    is_stalled: AtomicBool,
    /// Bytes a second of each direction.
    rate: AtomicU64,
    sent_up: AtomicU64,
}

#[derive(Debug)]
struct Connection {
    ends: [TcpStream; 2],
    /// It stays open and carries nothing any more, as behind a firewall that lost its table.
    is_forgotten: Arc<AtomicBool>,
}

/// A line; its threads end with the test's process.
#[derive(Debug)]
pub struct Line {
    address: String,
    shared: Arc<Shared>,
}

impl Line {
    /// A line to that address.
    #[must_use]
    pub fn to(target: &str, rate: u64) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let listener = TcpListener::bind(&address).expect("a port for the line");
        let shared = Arc::new(Shared::default());
        target.clone_into(&mut shared.target.lock().expect("no panic"));
        shared.rate.store(rate, Ordering::Relaxed);
        let all = Arc::clone(&shared);
        thread::spawn(move || {
            for near in listener.incoming().flatten() {
                let target = all.target.lock().expect("no panic").clone();
                if let Ok(far) = TcpStream::connect(target) {
                    carry(&all, near, far);
                }
            }
        });
        Self { address, shared }
    }

    /// Where it begins.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Bytes that went towards the controller.
    #[must_use]
    pub fn sent_up(&self) -> u64 {
        self.shared.sent_up.load(Ordering::Relaxed)
    }

    /// Closes all connections.
    pub fn cut(&self) {
        for connection in self.shared.open.lock().expect("no panic").drain(..) {
            for end in &connection.ends {
                let _ = end.shutdown(Shutdown::Both);
            }
        }
    }

    /// All connections of this moment carry nothing any more, and nobody is told.
    pub fn forget(&self) {
        for connection in &*self.shared.open.lock().expect("no panic") {
            connection.is_forgotten.store(true, Ordering::Relaxed);
        }
    }

    /// Nothing goes through for that long.
    pub fn stall(&self, time: Duration) {
        self.shared.is_stalled.store(true, Ordering::Relaxed);
        wait::pause_for(time);
        self.shared.is_stalled.store(false, Ordering::Relaxed);
    }

    /// A tenth of the speed for that long.
    pub fn slow(&self, time: Duration) {
        let rate = self.shared.rate.load(Ordering::Relaxed);
        self.shared.rate.store(rate / 10, Ordering::Relaxed);
        wait::pause_for(time);
        self.shared.rate.store(rate, Ordering::Relaxed);
    }
}

fn carry(shared: &Arc<Shared>, near: TcpStream, far: TcpStream) {
    let is_forgotten = Arc::new(AtomicBool::new(false));
    for end in [&near, &far] {
        let _ = end.set_nodelay(true);
    }
    let clone = |end: &TcpStream| end.try_clone().expect("a handle");
    for (from, to, is_up) in [
        (clone(&near), clone(&far), true),
        (clone(&far), clone(&near), false),
    ] {
        let (shared, is_forgotten) = (Arc::clone(shared), Arc::clone(&is_forgotten));
        thread::spawn(move || pump(&shared, &is_forgotten, from, to, is_up));
    }
    shared.open.lock().expect("no panic").push(Connection {
        ends: [near, far],
        is_forgotten,
    });
}

fn pump(shared: &Shared, is_forgotten: &AtomicBool, mut from: TcpStream, mut to: TcpStream, is_up: bool) {
    let mut piece = vec![0; PIECE];
    while let Ok(len @ 1..) = from.read(&mut piece) {
        let began = Instant::now();
        while is_forgotten.load(Ordering::Relaxed) || shared.is_stalled.load(Ordering::Relaxed) {
            wait::pause();
        }
        let rate = shared.rate.load(Ordering::Relaxed).max(1);
        let due = Duration::from_secs_f64(len as f64 / rate as f64);
        wait::pause_for(due.saturating_sub(began.elapsed()));
        if to.write_all(&piece[..len]).is_err() {
            break;
        }
        if is_up {
            shared.sent_up.fetch_add(len as u64, Ordering::Relaxed);
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
