//! A TCP proxy on loopback that counts serial round trips, for any protocol and any number of connections.
//!
//! It holds the clients' data until all connections are quiet, and then forwards it as one round. The count therefore
//! does not depend on the machine's speed, except that a long pause of a client or the server can split a round.

use crate::wait;
use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

/// A round starts when no data has arrived for this long.
const QUIET: Duration = Duration::from_millis(200);
/// Maximum number of bytes read at a time.
const BUFFER_LEN: usize = 64 * 1024;
/// Maximum number of buffers held in one direction of a connection.
const BUFFERS_MAX: usize = 4096;

/// A running proxy. Its threads run until the process exits.
#[derive(Debug)]
pub struct LockstepProxy {
    /// Its port on loopback.
    pub port: u16,
    gate: Arc<Mutex<Gate>>,
}

#[derive(Debug)]
struct Gate {
    rounds: u64,
    active_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToServer,
    ToClient,
}

impl LockstepProxy {
    /// Starts a proxy to a loopback port.
    pub fn to(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port for the proxy");
        let port = listener.local_addr().expect("an address").port();
        let gate = Arc::new(Mutex::new(Gate {
            rounds: 0,
            active_at: Instant::now(),
        }));
        let shared = Arc::clone(&gate);
        thread::spawn(move || -> io::Result<()> {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(("127.0.0.1", target))?;
                forward(
                    server.try_clone()?,
                    client.try_clone()?,
                    Direction::ToClient,
                    &shared,
                );
                forward(client, server, Direction::ToServer, &shared);
            }
            Ok(())
        });
        Self { port, gate }
    }

    /// The number of serial round trips so far.
    pub fn round_trips(&self) -> u64 {
        self.gate.lock().expect("no panic").rounds
    }
}

impl Gate {
    /// Records that data has arrived, and returns the round in which it is due at the server.
    fn note_data(&mut self) -> u64 {
        self.active_at = Instant::now();
        self.rounds + 1
    }

    /// Starts `round` if all connections are quiet, and returns whether it has started.
    fn try_start(&mut self, round: u64) -> bool {
        if self.rounds < round && self.active_at.elapsed() >= QUIET {
            self.rounds = round;
            self.active_at = Instant::now();
        }
        self.rounds >= round
    }
}

/// Starts the threads that copy one direction of a connection.
fn forward(mut from: TcpStream, mut to: TcpStream, direction: Direction, gate: &Arc<Mutex<Gate>>) {
    let _ = to.set_nodelay(true);
    let (sender, held) = mpsc::sync_channel::<(u64, Vec<u8>)>(BUFFERS_MAX);
    let reader_gate = Arc::clone(gate);
    thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_LEN];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            let round = reader_gate.lock().expect("no panic").note_data();
            if sender.send((round, buffer[..len].to_vec())).is_err() {
                break;
            }
        }
    });
    let writer_gate = Arc::clone(gate);
    thread::spawn(move || {
        for (round, bytes) in held {
            while direction == Direction::ToServer && !writer_gate.lock().expect("no panic").try_start(round)
            {
                wait::pause();
            }
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
