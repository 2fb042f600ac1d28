//! Reads keys one at a time with `SCAN` and `DUMP`.

use crate::{Connection, Result, rdb};
use redis::cmd;
use std::io::{self, Cursor, Read};

/// Keys requested per round trip. The server buffers their values; the client holds one at a time.
const BATCH_LEN: usize = 128;
/// The reply of `PEXPIRETIME` for a key that does not exist.
const NO_SUCH_KEY: i64 = -2;

/// A key and its serialised value.
pub struct DumpedKey {
    /// The key's name.
    pub name: Vec<u8>,
    payload: Vec<u8>,
    /// Unix time in milliseconds, or 0 if the key does not expire.
    expires_at: i64,
}

impl DumpedKey {
    /// The combined size of the key's name and serialised value. A server needs more memory than that.
    pub fn serialised_len(&self) -> usize {
        self.name.len() + self.payload.len()
    }

    /// The reply of `DUMP`.
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// The encoded `RESTORE` command that recreates the key.
    pub fn restore_command(&self, replace: bool) -> Vec<u8> {
        cmd("RESTORE")
            .arg(&self.name)
            .arg(self.expires_at)
            .arg(&self.payload)
            .arg("ABSTTL")
            .arg(replace.then_some("REPLACE"))
            .get_packed_command()
    }
}

/// An iteration over the selected database. A key may be returned more than once.
pub struct KeyScan {
    pattern: String,
    /// `None` after the last batch was requested.
    cursor: Option<String>,
    /// Keys whose replies have not been read yet.
    requested: std::vec::IntoIter<Vec<u8>>,
}

impl KeyScan {
    /// Starts an iteration over the keys that match a `SCAN` pattern.
    pub fn new(pattern: &str) -> Self {
        Self {
            pattern: pattern.into(),
            cursor: Some("0".into()),
            requested: Vec::new().into_iter(),
        }
    }

    /// The names of the next keys, without their values. The list can be empty before the end.
    pub fn next_names(&mut self, connection: &mut Connection) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(cursor) = self.cursor.take() else {
            return Ok(None);
        };
        let mut scan = cmd("SCAN");
        scan.arg(cursor).arg("MATCH").arg(&self.pattern);
        let (next, names): (String, _) = connection.query(scan.arg("COUNT").arg(BATCH_LEN))?;
        self.cursor = (next != "0").then_some(next);
        Ok(Some(names))
    }

    /// The next key. The connection must not be used otherwise until this returns `None`.
    pub fn next_key(&mut self, connection: &mut Connection) -> Result<Option<DumpedKey>> {
        loop {
            for name in &mut self.requested {
                let payload: Option<Vec<u8>> = connection.receive("DUMP")?;
                let expires_at: i64 = connection.receive("PEXPIRETIME")?;
                if let Some(payload) = payload.filter(|_| expires_at != NO_SUCH_KEY) {
                    rdb::verify_payload(&payload)?;
                    let expires_at = expires_at.max(0);
                    return Ok(Some(DumpedKey {
                        name,
                        payload,
                        expires_at,
                    }));
                }
            }
            let Some(names) = self.next_names(connection)? else {
                return Ok(None);
            };
            let mut pipeline = redis::pipe();
            for name in &names {
                pipeline.cmd("DUMP").arg(name).cmd("PEXPIRETIME").arg(name);
            }
            connection.send(&pipeline.get_packed_pipeline())?;
            self.requested = names.into_iter();
        }
    }
}

/// All data of a server as an AOF of `RESTORE … REPLACE` commands.
///
/// Unlike an RDB, an AOF tolerates the duplicates that `SCAN` returns, so no list of keys is kept.
pub struct ScanReader {
    connection: Connection,
    scan: KeyScan,
    /// The databases after the current one.
    databases: std::collections::btree_map::IntoKeys<u32, u64>,
    command: Cursor<Vec<u8>>,
    /// False if the server rejected `FUNCTION DUMP`.
    pub has_functions: bool,
}

impl ScanReader {
    /// Starts reading from a connection that has database 0 selected.
    pub fn new(mut connection: Connection) -> Result<Self> {
        let info = connection.info()?;
        if info.is_replica() && info.number("cluster_enabled") == 1 {
            connection.query::<()>(&cmd("READONLY"))?;
        }
        let functions: Option<Vec<u8>> = connection.query_optional(cmd("FUNCTION").arg("DUMP"))?;
        let mut preamble = cmd("SELECT").arg(0).get_packed_command();
        if let Some(payload) = &functions {
            rdb::verify_payload(payload)?;
            preamble.extend(cmd("FUNCTION").arg("RESTORE").arg(payload).get_packed_command());
        }
        Ok(Self {
            connection,
            scan: KeyScan::new("*"),
            // Database 0 is already selected.
            databases: info.keyspace().split_off(&1).into_keys(),
            command: Cursor::new(preamble),
            has_functions: functions.is_some(),
        })
    }

    /// Returns the next encoded command of the AOF, or nothing at its end.
    fn next_command(&mut self) -> Result<Vec<u8>> {
        if let Some(key) = self.scan.next_key(&mut self.connection)? {
            return Ok(key.restore_command(true));
        }
        let Some(database) = self.databases.next() else {
            return Ok(Vec::new());
        };
        let mut select = cmd("SELECT");
        self.connection.query::<()>(select.arg(database))?;
        self.scan = KeyScan::new("*");
        Ok(select.get_packed_command())
    }
}

impl Read for ScanReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.command.position() == self.command.get_ref().len() as u64 {
            self.command = Cursor::new(self.next_command()?);
        }
        self.command.read(buffer)
    }
}
