//! Reads the files of a Redis server on this host: the RDB snapshot for the backup method `bgsave`, and the append-only
//! file (AOF) for the method `aof`. An AOF consists of several files, its *parts*, which a manifest lists.

use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_engine::selection::check_allowed;
use holdfast_fs::{open_file, place_of};
use holdfast_redis::{Connection, Info, RedisError, aof, rdb};
use rustix::fs::{Mode, OFlags};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufReader, Read, Seek as _, Take},
    os::{
        fd::OwnedFd,
        unix::fs::{FileExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

/// Attempts to open all parts of an AOF between two rewrites.
const AOF_ATTEMPTS: usize = 5;
/// Maximum size of an AOF manifest.
const MANIFEST_MAX: u64 = 1 << 20;
/// Bytes by which the AOF may exceed `aof_current_size`, which omits the empty base file that a new server creates.
const AOF_SIZE_TOLERANCE: u64 = 256;
/// Seconds by which the RDB file's modification time may differ from the time of the server's last save.
const SAVE_TIME_TOLERANCE: u64 = 60;
const CONTAINER_ADVICE: &str = "if the server runs in a container, use `method: replication`, or set `data_directory` in agent.toml to its volume on this host";

/// The open parts of an AOF, each limited to its length at one point in time.
type Parts = Vec<Take<File>>;

/// A server's `dir`. Files in it are opened without following symbolic links.
pub(super) struct DataDir {
    connection: Connection,
    config: BTreeMap<String, String>,
    path: PathBuf,
    dir: OwnedFd,
    /// The server's process was found on this host. A container with its own process IDs hides it.
    is_process_visible: bool,
}

impl DataDir {
    /// Opens the directory that the server reports, or `mapped` in its place.
    pub fn open(mut connection: Connection, mapped: Option<&Path>, allow: &[PathBuf]) -> Result<Self> {
        let config = connection.config()?.unwrap_or_default();
        let path = match (config.get("dir"), mapped) {
            (Some(_), Some(mapped)) => mapped.to_owned(),
            (Some(dir), None) if connection.address().is_local() => PathBuf::from(dir),
            _ => {
                return Err(fault::invalid(
                    "the methods bgsave and aof require a Unix socket, a loopback address or `data_directory` in \
                     agent.toml, and permission for CONFIG GET",
                ));
            }
        };
        if mapped.is_some() && connection.info()?.number("cluster_enabled") == 1 {
            return Err(fault::invalid(
                "`data_directory` names one server's directory, so a Redis Cluster needs `method: replication`",
            ));
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir =
            rustix::fs::open(&path, flags, Mode::empty()).map_err(|error| open_error(&path, error.into()))?;
        let process = PathBuf::from(format!("/proc/{}", connection.info()?.number("process_id")));
        let is_process_visible = std::fs::read_to_string(process.join("comm"))
            .is_ok_and(|name| matches!(name.trim_end(), "redis-server" | "valkey-server"));
        let this = Self {
            connection,
            config,
            path,
            dir,
            is_process_visible,
        };
        // The server's working directory is its data directory. The agent's sandbox may deny this comparison.
        if is_process_visible
            && let (Ok(server_dir), Ok(agent_dir)) = (
                rustix::fs::stat(process.join("cwd")),
                rustix::fs::fstat(&this.dir),
            )
            && (server_dir.st_dev, server_dir.st_ino) != (agent_dir.st_dev, agent_dir.st_ino)
        {
            return Err(this.wrong_directory("the server sees another directory at this path"));
        }
        check_allowed(
            &place_of(&this.dir).map_err(fault::io_at("resolve", &this.path))?,
            allow,
        )?;
        Ok(this)
    }

    /// Checks, without a fork, that the directory has the RDB file that the server last wrote.
    pub fn probe_rdb(mut self) -> Result<()> {
        let info = self.connection.info()?;
        let has_saved = info.number("rdb_saves") > 0
            && info.number("rdb_bgsave_in_progress") == 0
            && info.text("rdb_last_bgsave_status") == "ok";
        // There is no RDB file to compare, and `open` has checked the directory against the server's process where it
        // could.
        if self.is_process_visible && !has_saved {
            return Ok(());
        }
        let file = open_file(&self.dir, self.setting("dbfilename").as_bytes());
        let modified_at = file
            .and_then(|file| file.metadata())
            .map(|metadata| metadata.mtime().unsigned_abs());
        let saved_at = info.number("rdb_last_save_time");
        match modified_at {
            Ok(time) if !has_saved || time.abs_diff(saved_at) <= SAVE_TIME_TOLERANCE => Ok(()),
            _ => Err(self.wrong_directory(
                "the server's current RDB file was not found, so this may not be its directory (run BGSAVE and check again)",
            )),
        }
    }

    /// Checks that the directory has the server's AOF, without reading it or waiting for a rewrite.
    pub fn probe_aof(mut self) -> Result<()> {
        let before = self.connection.info()?;
        if before.number("aof_rewrite_in_progress") == 0 && before.number("aof_rewrite_scheduled") == 0 {
            self.current_parts(&before)?;
        }
        Ok(())
    }

    /// Runs `BGSAVE` and returns the new RDB file, which is verified as it is read.
    pub fn save(mut self) -> Result<impl Read> {
        let name = self.setting("dbfilename").to_owned();
        let inode = |file: &File| file.metadata().ok().map(|metadata| metadata.ino());
        self.connection.wait_until_idle()?;
        // Keeping the previous file open prevents its inode from being reused.
        let previous = self.file(&name).ok();
        self.connection.save()?;
        let current = self.file(&name)?;
        if previous.is_some_and(|previous| inode(&previous) == inode(&current)) {
            return Err(self.wrong_directory("BGSAVE did not replace the RDB file"));
        }
        Ok(rdb::VerifyingReader::new(current))
    }

    /// Returns the parts of the AOF as of one point in time, in loading order, and whether its commands may concern
    /// hash fields with an expiry time.
    pub fn aof_parts(mut self) -> Result<(Vec<Box<dyn Read>>, bool)> {
        for _ in 0..AOF_ATTEMPTS {
            let before = self.connection.wait_until_idle()?;
            check_aof(&before)?;
            let Some((parts, size)) = self.current_parts(&before)? else {
                continue;
            };
            // The server writes whole transactions, so the AOF is complete up to the size that it reported earlier.
            // Only the bytes appended since then may end in an incomplete command.
            let appended = size - before.number("aof_current_size");
            let last = parts.len() - 1;
            let mut names = aof::CommandNames::default();
            let verify =
                |(index, part)| verify_part(part, if index == last { appended } else { 0 }, &mut names);
            let parts = parts
                .into_iter()
                .enumerate()
                .map(verify)
                .collect::<Result<Vec<_>, RedisError>>()?;
            names.check_replayable(&mut self.connection)?;
            let has_field_expiry =
                names.has_field_expiry() || (before.has_field_expiry() && !names.is_empty());
            return Ok((parts, has_field_expiry));
        }
        Err(RedisError::new(
            ErrorKind::Conflict,
            "the server keeps rewriting its AOF; try again later",
        )
        .into())
    }

    /// The parts and their total size, or `None` if a rewrite has started since `before`.
    fn current_parts(&mut self, before: &Info) -> Result<Option<(Parts, u64)>> {
        // Open files remain readable if a later rewrite deletes them.
        let parts = self.open_aof();
        let after = self.connection.info()?;
        if after.number("aof_rewrites") != before.number("aof_rewrites") {
            return Ok(None);
        }
        let parts = parts?;
        let expected = before.number("aof_current_size")
            ..=after
                .number("aof_current_size")
                .saturating_add(AOF_SIZE_TOLERANCE);
        let size: u64 = parts.iter().map(Take::limit).sum();
        if !expected.contains(&size) {
            return Err(self.wrong_directory(
                "the AOF does not have the size that the server reports (BGREWRITEAOF resets it)",
            ));
        }
        Ok(Some((parts, size)))
    }

    /// Opens each part and limits it to its current length.
    fn open_aof(&self) -> Result<Parts> {
        let dir = self.setting("appenddirname");
        let manifest = self.file(&format!("{dir}/{}.manifest", self.setting("appendfilename")))?;
        let manifest = io::read_to_string(manifest.take(MANIFEST_MAX))
            .map_err(fault::io_at("read the AOF manifest in", &self.path))?;
        let open = |name: &String| {
            let file = self.file(&format!("{dir}/{name}"))?;
            let metadata = file
                .metadata()
                .map_err(fault::io_at("read the AOF in", &self.path))?;
            Ok(file.take(metadata.len()))
        };
        aof::parse_manifest(&manifest)?.iter().map(open).collect()
    }

    fn setting(&self, name: &str) -> &str {
        self.config.get(name).map_or("", String::as_str)
    }

    fn file(&self, name: &str) -> Result<File> {
        open_file(&self.dir, name.as_bytes()).map_err(|error| open_error(&self.path.join(name), error))
    }

    /// The error for a directory that does not appear to be the server's.
    fn wrong_directory(&self, reason: &str) -> Fault {
        let message = format!("{}: {reason}; {CONTAINER_ADVICE}", self.path.display());
        RedisError::new(ErrorKind::Conflict, message).into()
    }
}

fn open_error(path: &Path, source: io::Error) -> Fault {
    let is_missing = source.kind() == io::ErrorKind::NotFound;
    let error = fault::io_at("open", path)(source);
    if is_missing {
        return RedisError::new(error.kind, format!("{error}; {CONTAINER_ADVICE}")).into();
    }
    error
}

/// Fails unless the server's AOF is current.
pub(super) fn check_aof(info: &Info) -> Result<()> {
    if info.number("aof_enabled") != 1 {
        return Err(fault::invalid(
            "the method aof requires `appendonly yes` on the server",
        ));
    }
    if info.text("aof_last_write_status") != "ok" {
        return Err(RedisError::new(ErrorKind::Io, "the server cannot write its AOF; check its log").into());
    }
    Ok(())
}

/// Verifies a part of the AOF, and returns a reader for it. An incomplete command within its last `appended` bytes is
/// omitted. The names of its commands are added to `names`.
fn verify_part(
    mut part: Take<File>,
    appended: u64,
    names: &mut aof::CommandNames,
) -> Result<Box<dyn Read>, RedisError> {
    let mut header = [0; rdb::HEADER_LEN];
    part.get_ref().read_at(&mut header, 0)?;
    // The base part may be in RDB format.
    if rdb::has_magic(&header) {
        return Ok(Box::new(rdb::VerifyingReader::new(part)));
    }
    let len = part.limit();
    let complete = aof::scan(BufReader::new(&mut part), names)?;
    if len - complete > appended {
        return Err(truncated());
    }
    let mut file = part.into_inner();
    file.rewind()?;
    Ok(Box::new(ExactReader(file.take(complete))))
}

/// Fails if the file shrinks while it is read.
struct ExactReader(Take<File>);

impl Read for ExactReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer)? {
            0 if self.0.limit() > 0 && !buffer.is_empty() => Err(truncated().into()),
            len => Ok(len),
        }
    }
}

fn truncated() -> RedisError {
    RedisError::new(
        ErrorKind::Corrupt,
        "the AOF is truncated; run BGREWRITEAOF on the server",
    )
}
