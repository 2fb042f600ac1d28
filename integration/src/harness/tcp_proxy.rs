//! A rate-limited TCP proxy between a client (an agent or `holdfastctl`) and the controller, with injectable network
//! faults.

use super::free_port;
use crate::wait;
use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// Maximum number of bytes forwarded at a time.
const BUFFER_LEN: usize = 16 * 1024;

/// State shared by both directions of all connections.
#[derive(Debug, Default)]
struct Shared {
    target: Mutex<String>,
    open: Mutex<Vec<Connection>>,
    is_stalled: AtomicBool,
    refuses_all: AtomicBool,
    fails_requests: AtomicBool,
    /// Counts down to the connection to close before its handshake; 0 means none.
    until_refusal: AtomicU64,
    /// Bytes per second in each direction.
    rate: AtomicU64,
    upstream_bytes: AtomicU64,
}

#[derive(Debug)]
struct Connection {
    ends: [TcpStream; 2],
    /// The connection stays open but forwards nothing, as if a firewall had lost its state table.
    is_blackholed: Arc<AtomicBool>,
}

/// A running proxy. Its threads run until the test process exits.
#[derive(Debug)]
pub struct TcpProxy {
    address: String,
    shared: Arc<Shared>,
}

impl TcpProxy {
    /// Starts a proxy to `target` that forwards `rate` bytes per second in each direction.
    pub fn to(target: &str, rate: u64) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let listener = TcpListener::bind(&address).expect("a port for the proxy");
        let shared = Arc::new(Shared::default());
        target.clone_into(&mut shared.target.lock().expect("no panic"));
        shared.rate.store(rate, Ordering::Relaxed);
        let state = Arc::clone(&shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (countdown, order) = (&state.until_refusal, Ordering::Relaxed);
                if countdown.try_update(order, order, |left| left.checked_sub(1)) == Ok(1)
                    || state.refuses_all.load(order)
                {
                    continue;
                }
                let target = state.target.lock().expect("no panic").clone();
                let Ok(server) = TcpStream::connect(target) else {
                    continue;
                };
                if state.fails_requests.load(order) {
                    thread::spawn(move || forward_handshake(client, server));
                } else {
                    forward_connection(&state, client, server);
                }
            }
        });
        Self { address, shared }
    }

    /// The address on which the proxy listens.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Number of bytes forwarded to the controller.
    pub fn upstream_bytes(&self) -> u64 {
        self.shared.upstream_bytes.load(Ordering::Relaxed)
    }

    /// Closes the connection with this number as soon as it arrives. The next connection is number 1.
    pub fn refuse(&self, number: u64) {
        self.shared.until_refusal.store(number, Ordering::Relaxed);
    }

    /// Whether the connection that [`Self::refuse`] chose has yet to arrive.
    pub fn is_refusal_pending(&self) -> bool {
        self.shared.until_refusal.load(Ordering::Relaxed) > 0
    }

    /// Refuses new connections until [`Self::accept_again`]. Calls `start`, and returns its result once the client has
    /// tried to connect twice. Open connections keep working.
    pub fn refuse_and_await_retry<T>(&self, start: impl FnOnce() -> T) -> T {
        self.shared.refuses_all.store(true, Ordering::Relaxed);
        self.refuse(2);
        let started = start();
        wait::until("the client to retry its connection", || {
            (!self.is_refusal_pending()).then_some(())
        });
        started
    }

    /// Lets the client connect, but fails its requests, until [`Self::accept_again`]. Open connections keep working.
    pub fn fail_requests(&self) {
        self.shared.fails_requests.store(true, Ordering::Relaxed);
        self.shared.refuses_all.store(false, Ordering::Relaxed);
    }

    /// Forwards new connections again.
    pub fn accept_again(&self) {
        self.shared.fails_requests.store(false, Ordering::Relaxed);
        self.shared.refuses_all.store(false, Ordering::Relaxed);
    }

    /// Closes all connections.
    pub fn cut(&self) {
        for connection in self.shared.open.lock().expect("no panic").drain(..) {
            for end in &connection.ends {
                let _ = end.shutdown(Shutdown::Both);
            }
        }
    }

    /// Stops forwarding on all current connections without closing them.
    pub fn blackhole(&self) {
        for connection in &*self.shared.open.lock().expect("no panic") {
            connection.is_blackholed.store(true, Ordering::Relaxed);
        }
    }

    /// Suspends all forwarding for `time`, and blocks meanwhile.
    pub fn stall(&self, time: Duration) {
        self.shared.is_stalled.store(true, Ordering::Relaxed);
        wait::pause_for(time);
        self.shared.is_stalled.store(false, Ordering::Relaxed);
    }

    /// Forwards at a tenth of the rate for `time`, and blocks meanwhile.
    pub fn slow(&self, time: Duration) {
        let rate = self.shared.rate.load(Ordering::Relaxed);
        self.shared.rate.store(rate / 10, Ordering::Relaxed);
        wait::pause_for(time);
        self.shared.rate.store(rate, Ordering::Relaxed);
    }
}

/// Forwards the client's first TLS record and the reply, after which a TLS 1.3 client considers itself connected.
/// Closes the connection shortly afterwards.
fn forward_handshake(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    const LIFETIME: Duration = Duration::from_secs(1);
    let mut header = [0; 5];
    client.read_exact(&mut header)?;
    server.write_all(&header)?;
    let len = u16::from_be_bytes([header[3], header[4]]);
    io::copy(&mut (&client).take(len.into()), &mut server)?;
    server.set_read_timeout(Some(LIFETIME))?;
    io::copy(&mut server, &mut client).map(drop)
}

/// Starts one forwarding thread for each direction of a connection.
fn forward_connection(shared: &Arc<Shared>, client: TcpStream, server: TcpStream) {
    let is_blackholed = Arc::new(AtomicBool::new(false));
    for end in [&client, &server] {
        let _ = end.set_nodelay(true);
    }
    let clone = |end: &TcpStream| end.try_clone().expect("a handle");
    for (from, to, is_upstream) in [
        (clone(&client), clone(&server), true),
        (clone(&server), clone(&client), false),
    ] {
        let (shared, is_blackholed) = (Arc::clone(shared), Arc::clone(&is_blackholed));
        thread::spawn(move || pump(&shared, &is_blackholed, from, to, is_upstream));
    }
    shared.open.lock().expect("no panic").push(Connection {
        ends: [client, server],
        is_blackholed,
    });
}

/// Copies from `from` to `to` at the configured rate until either side closes.
fn pump(
    shared: &Shared,
    is_blackholed: &AtomicBool,
    mut from: TcpStream,
    mut to: TcpStream,
    is_upstream: bool,
) {
    let mut buffer = vec![0; BUFFER_LEN];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        let started = Instant::now();
        while is_blackholed.load(Ordering::Relaxed) || shared.is_stalled.load(Ordering::Relaxed) {
            wait::pause();
        }
        let rate = shared.rate.load(Ordering::Relaxed).max(1);
        let transfer_time = Duration::from_secs_f64(len as f64 / rate as f64);
        wait::pause_for(transfer_time.saturating_sub(started.elapsed()));
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
        if is_upstream {
            shared.upstream_bytes.fetch_add(len as u64, Ordering::Relaxed);
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
