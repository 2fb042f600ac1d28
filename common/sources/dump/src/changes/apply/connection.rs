//! A pipelined connection to a scratch server, which trusts the clients of its socket.
//!
//! Names and values are bytes in the database's encoding. `psql` would wait for each result, and cannot send values
//! separately from their statement.

use crate::{Client, DumpError, Result};
use holdfast_core::ErrorKind;
use std::{
    collections::VecDeque,
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

const PROTOCOL_VERSION: u32 = 3 << 16;
/// The number of statements in one transaction. Row versions cannot be pruned before their transaction ends, so a
/// longer one slows down repeated updates of a row.
const BATCH_STATEMENTS: usize = 64;
/// A batch also ends at this size.
const BATCH_LEN: usize = 256 << 10;
/// Maximum number of batches that have been sent and not answered.
const PENDING_MAX: usize = 8;
/// Maximum size of a message from the server. An error can quote a whole value.
const MESSAGE_LEN_MAX: usize = 4 * crate::changes::CHANGE_LEN_MAX;
const READ_LEN: usize = 16 << 10;
/// The longest interval between two checks for a cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A prepared statement.
pub(super) struct Statement {
    name: String,
    /// Describes it in errors.
    label: String,
    /// Whether it may affect another number of rows than one.
    is_lenient: bool,
}

pub(super) struct Connection {
    socket: UnixStream,
    cancel: Arc<AtomicBool>,
    output: Vec<u8>,
    input: Vec<u8>,
    /// The number of statements in `output`.
    batched: usize,
    /// The number of `ReadyForQuery` messages that the server has yet to send.
    pending: usize,
    /// The executed statements whose results have not arrived.
    executing: VecDeque<Rc<Statement>>,
    rows: Vec<Vec<Vec<u8>>>,
    prepared: u64,
}

impl Connection {
    pub fn open(client: &Client) -> Result<Self> {
        let server = &client.server;
        if !server.is_scratch {
            return Err(DumpError::invalid("changes are applied only to a scratch server"));
        }
        let (dir, port) = server.host_and_port();
        let socket = UnixStream::connect(format!("{dir}/.s.PGSQL.{port}"))?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        socket.set_write_timeout(Some(POLL_INTERVAL))?;
        let parameters = format!(
            "user\0{}\0database\0{}\0options\0{}\0\0",
            server.user, client.database, server.options
        );
        let len = 8 + parameters.len() as u32;
        let startup = [
            &len.to_be_bytes(),
            &PROTOCOL_VERSION.to_be_bytes(),
            parameters.as_bytes(),
        ];
        let mut connection = Self {
            socket,
            cancel: Arc::clone(&client.cancel),
            output: startup.concat(),
            input: Vec::new(),
            batched: 0,
            pending: 0,
            executing: VecDeque::new(),
            rows: Vec::new(),
            prepared: 0,
        };
        connection.send(0)?;
        Ok(connection)
    }

    /// Finishes the earlier statements, runs `sql`, and returns its rows. `NULL` is returned as an empty value.
    pub fn query(&mut self, sql: &[u8]) -> Result<Vec<Vec<Vec<u8>>>> {
        self.commit(0)?;
        self.message(b'Q', |body| body.extend([sql, b"\0"].concat()));
        self.send(0)?;
        Ok(std::mem::take(&mut self.rows))
    }

    /// Prepares a statement whose parameters have the types with these OIDs.
    pub fn prepare(&mut self, sql: &[u8], types: &[u32], label: String, is_lenient: bool) -> Rc<Statement> {
        self.prepared += 1;
        let name = format!("s{}\0", self.prepared);
        self.message(b'P', |body| {
            body.extend([name.as_bytes(), sql, b"\0"].concat());
            body.extend((types.len() as u16).to_be_bytes());
            body.extend(types.iter().flat_map(|oid| oid.to_be_bytes()));
        });
        Rc::new(Statement {
            name,
            label,
            is_lenient,
        })
    }

    /// Queues a statement with values in text format. Its failure may be returned by a later call.
    pub fn execute(&mut self, statement: &Rc<Statement>, values: &[Option<&[u8]>]) -> Result<()> {
        self.message(b'B', |body| {
            body.push(0);
            body.extend_from_slice(statement.name.as_bytes());
            body.extend_from_slice(&[0, 0]);
            body.extend_from_slice(&(values.len() as u16).to_be_bytes());
            for value in values {
                body.extend_from_slice(&value.map_or(-1, |value| value.len() as i32).to_be_bytes());
                body.extend_from_slice(value.unwrap_or_default());
            }
            body.extend_from_slice(&[0, 0]);
        });
        // The unnamed portal, without a limit on the rows.
        self.message(b'E', |body| body.extend_from_slice(&[0; 5]));
        self.executing.push_back(Rc::clone(statement));
        self.batched += 1;
        if self.batched < BATCH_STATEMENTS && self.output.len() < BATCH_LEN {
            return Ok(());
        }
        self.commit(PENDING_MAX)
    }

    /// Queues a statement that has no parameters and returns no rows.
    pub fn queue(&mut self, sql: &[u8]) -> Result<()> {
        // The unnamed statement, without parameter types.
        self.message(b'P', |body| {
            body.push(0);
            body.extend_from_slice(sql);
            body.extend_from_slice(&[0; 3]);
        });
        let unnamed = Rc::new(Statement {
            name: "\0".into(),
            label: "the replay".into(),
            is_lenient: true,
        });
        self.execute(&unnamed, &[])
    }

    /// Sends the queued statements as one transaction, and waits until at most `pending_max` are unanswered.
    pub fn commit(&mut self, pending_max: usize) -> Result<()> {
        self.message(b'S', |_| ());
        self.batched = 0;
        self.send(pending_max)
    }

    fn message(&mut self, tag: u8, write_body: impl FnOnce(&mut Vec<u8>)) {
        let start = self.output.len() + 1;
        self.output.extend_from_slice(&[tag, 0, 0, 0, 0]);
        write_body(&mut self.output);
        let len = (self.output.len() - start) as u32;
        self.output[start..start + 4].copy_from_slice(&len.to_be_bytes());
    }

    /// Sends the output, which must end with a message that the server answers with `ReadyForQuery`.
    fn send(&mut self, pending_max: usize) -> Result<()> {
        self.pending += 1;
        let mut sent = 0;
        while sent < self.output.len() {
            match self.socket.write(&self.output[sent..]) {
                Ok(len) => sent += len,
                // The server may itself be waiting to write.
                Err(error) if is_timeout(&error) => self.receive()?,
                Err(_) => return self.receive().and(Err(closed())),
            }
        }
        self.output.clear();
        while self.pending > pending_max {
            self.receive()?;
        }
        Ok(())
    }

    /// Reads once, and handles the messages that are complete.
    fn receive(&mut self) -> Result<()> {
        if self.cancel.load(Relaxed) {
            return Err(DumpError::cancelled());
        }
        let mut buffer = [0; READ_LEN];
        let mut input = match self.socket.read(&mut buffer) {
            Err(error) if is_timeout(&error) => return Ok(()),
            Ok(0) | Err(_) => return Err(closed()),
            Ok(len) => {
                self.input.extend_from_slice(&buffer[..len]);
                std::mem::take(&mut self.input)
            }
        };
        let mut rest = &input[..];
        while let Some(([tag, len @ ..], after)) = rest.split_first_chunk::<5>() {
            let len = (u32::from_be_bytes(*len) as usize).checked_sub(4);
            let len = len.filter(|len| *len <= MESSAGE_LEN_MAX).ok_or_else(unexpected)?;
            let Some((body, after)) = after.split_at_checked(len) else {
                break;
            };
            self.handle(*tag, body)?;
            rest = after;
        }
        input.drain(..input.len() - rest.len());
        self.input = input;
        Ok(())
    }

    fn handle(&mut self, tag: u8, body: &[u8]) -> Result<()> {
        match tag {
            b'Z' => self.pending = self.pending.saturating_sub(1),
            b'D' if self.executing.is_empty() => self.rows.push(parse_row(body).ok_or_else(unexpected)?),
            b'R' if body != [0; 4] => return Err(unexpected()),
            b'C' => {
                if let Some(statement) = self.executing.pop_front()
                    && !(statement.is_lenient || body.ends_with(b" 1\0"))
                {
                    let message = format!(
                        "{} does not match exactly one row, so the stream does not continue the dump",
                        statement.label
                    );
                    return Err(DumpError::new(ErrorKind::Corrupt, message));
                }
            }
            b'E' => {
                let mut fields = body.split(|byte| *byte == 0);
                let text = fields.find_map(|field| field.strip_prefix(b"M"));
                let line = format!(
                    "psql: ERROR:  {}",
                    String::from_utf8_lossy(text.unwrap_or_default())
                );
                let statement = self.executing.front();
                let label = statement.map_or("the replay", |statement| &statement.label);
                return Err(DumpError::from_stderr(label, &line, &[]).unwrap_or_else(unexpected));
            }
            _ => {}
        }
        Ok(())
    }
}

fn parse_row(body: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut rest, mut row) = (body.get(2..)?, Vec::new());
    while let Some((len, after)) = rest.split_first_chunk() {
        let (value, after) = after.split_at_checked(i32::from_be_bytes(*len).max(0) as usize)?;
        row.push(value.to_vec());
        rest = after;
    }
    Some(row)
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}

fn closed() -> DumpError {
    DumpError::unavailable(
        "the scratch server closed the connection; check this host's memory and free space",
    )
}

pub(super) fn unexpected() -> DumpError {
    DumpError::unsupported("the scratch server's answer is not understood")
}
