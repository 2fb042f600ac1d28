//! The agent's socket is open to all users of its host. These tests check that WAL archiving continues whatever
//! requests or file descriptors those users send.
//!
//! They mount a FUSE file system and run clients as another user, which needs root.

use fuser::{
    BackgroundSession, Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    LockOwner, OpenFlags, ReplyAttr, ReplyEmpty, ReplyEntry, ReplyOpen, Request, SessionACL,
};
use holdfast_integration::{
    harness::{Archiving, archiving::AGENT},
    wait,
};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use std::{
    ffi::OsStr,
    fs::File,
    io::IoSlice,
    mem::MaybeUninit,
    os::{fd::AsFd as _, unix::net::UnixStream},
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, UNIX_EPOCH},
};

const FILE_INODE: u64 = 2;

/// A FUSE file system with one file. It does not answer `flush`, so closing the file blocks.
#[derive(Default)]
struct BlockingFs {
    blocked_flush_count: Arc<AtomicUsize>,
    pending_replies: Arc<Mutex<Vec<ReplyEmpty>>>,
    /// Once set, new `flush` requests are answered and the file can be closed.
    is_unblocked: Arc<AtomicBool>,
}

fn file_attr(ino: u64) -> FileAttr {
    let kind = if ino == FILE_INODE {
        FileType::RegularFile
    } else {
        FileType::Directory
    };
    FileAttr {
        ino: INodeNo(ino),
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm: 0o777,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// Answers all pending `flush` requests on drop, however the test ends. A process that waits for this file system
/// cannot even be killed.
struct UnblockGuard {
    pending_replies: Arc<Mutex<Vec<ReplyEmpty>>>,
    is_unblocked: Arc<AtomicBool>,
}

impl Drop for UnblockGuard {
    fn drop(&mut self) {
        self.is_unblocked.store(true, Ordering::Relaxed);
        for reply in self.pending_replies.lock().unwrap().drain(..) {
            reply.ok();
        }
    }
}

struct Mounted {
    dir: PathBuf,
    _session: BackgroundSession,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.dir).status();
    }
}

const TTL: Duration = Duration::from_secs(1);

impl Filesystem for BlockingFs {
    fn lookup(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.entry(&TTL, &file_attr(FILE_INODE), Generation(0));
    }

    fn getattr(&self, _: &Request, INodeNo(ino): INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&TTL, &file_attr(ino));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::empty());
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        if self.is_unblocked.load(Ordering::Relaxed) {
            return reply.ok();
        }
        self.pending_replies.lock().unwrap().push(reply);
        self.blocked_flush_count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Sends the agent a descriptor of `file`, attached to a request that does not need one.
fn send_descriptor(socket: &Path, file: &File) -> UnixStream {
    let connection = UnixStream::connect(socket).unwrap();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let handles = [file.as_fd()];
    assert!(control.push(SendAncillaryMessage::ScmRights(&handles)));
    let line = br#"{"push":{"source":"main","data":"/nowhere","path":"pg_wal/00000009.history"}}"#;
    let parts = [IoSlice::new(line), IoSlice::new(b"\n")];
    rustix::net::sendmsg(&connection, &parts, &mut control, SendFlags::NOSIGNAL).unwrap();
    connection
}

#[test]
fn files_that_cannot_be_closed_do_not_stop_the_archive() {
    let mut archiving = Archiving::start("");
    let dir = archiving.path("silent");
    std::fs::create_dir(&dir).unwrap();
    let blocking_fs = BlockingFs::default();
    let (blocked_flush_count, is_unblocked) = (
        Arc::clone(&blocking_fs.blocked_flush_count),
        Arc::clone(&blocking_fs.is_unblocked),
    );
    let pending_replies = Arc::clone(&blocking_fs.pending_replies);
    let mut config = Config::default();
    config.acl = SessionACL::All;
    let mounted = Mounted {
        _session: fuser::spawn_mount(blocking_fs, &dir, &config).unwrap(),
        dir,
    };
    let file = File::open(mounted.dir.join("file")).unwrap();
    // Declared after `file`, so that it is dropped first: closing the file also needs an answer.
    let unblock_guard = UnblockGuard {
        pending_replies,
        is_unblocked: Arc::clone(&is_unblocked),
    };
    let socket = archiving.path("agent.sock");
    // More connections than the agent has threads to serve them.
    let connections: Vec<UnixStream> = (0..4).map(|_| send_descriptor(&socket, &file)).collect();
    wait::until("the agent to start closing the files", || {
        (blocked_flush_count.load(Ordering::Relaxed) >= 4).then_some(())
    });
    // Close the test's own descriptor before starting any process, which would otherwise block when it closes its copy.
    // The agent's pending `flush` requests stay unanswered.
    is_unblocked.store(true, Ordering::Relaxed);
    drop(file);
    archiving.server.execute("CREATE TABLE goes_on (i int)");
    archiving.archive_all();
    drop((unblock_guard, connections, mounted));
    archiving.server.stop();
}

/// Client processes of the agent, which are killed on drop.
struct Clients(Vec<Child>);

impl Drop for Clients {
    fn drop(&mut self) {
        for client in &mut self.0 {
            let _ = client.kill();
            let _ = client.wait();
        }
    }
}

/// The number of endpoints of a Unix socket: the listener, plus one per connection.
fn count_endpoints(socket: &Path) -> usize {
    let table = std::fs::read_to_string("/proc/net/unix").unwrap();
    let path = socket.to_str().unwrap();
    table.lines().filter(|line| line.ends_with(path)).count()
}

#[test]
fn one_users_requests_block_no_other_user_and_end_on_disconnect() {
    const NOBODY: u32 = 65534;
    /// Maximum number of one user's requests that the agent serves concurrently.
    const REQUESTS_PER_USER_MAX: usize = 64;
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let mut archiving = Archiving::start_spooling("1GiB");
    archiving.archive_all();
    archiving.wait_drained();
    archiving.cluster.kill_agent(AGENT);
    let config = archiving.cluster.agent(AGENT).config.clone();
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(
        &config,
        format!("{text}\n[postgres.other]\nuser = \"{NOBODY}\"\n"),
    )
    .unwrap();
    archiving.cluster.start_agent(AGENT, None);
    archiving.cluster.wait_connected(AGENT);
    archiving.cluster.kill_controller();

    let socket = archiving.path("agent.sock");
    // Without a controller, each fetch by the other user waits and occupies a request slot.
    let fetch = |_| {
        let mut command = Command::new("setpriv");
        command
            .arg(format!("--reuid={NOBODY}"))
            .arg("--clear-groups")
            .arg(archiving.path("holdfast-agent"))
            .args([
                "wal",
                "fetch",
                "--source",
                "other",
                "--fetch-timeout",
                "100000",
                "--socket",
            ])
            .arg(&socket)
            .args(["00000009.history", "/nowhere"])
            .current_dir("/");
        command.spawn().unwrap()
    };
    let clients = Clients((0..REQUESTS_PER_USER_MAX + 8).map(fetch).collect());
    wait::until("the clients to fill the agent's request slots", || {
        (count_endpoints(&socket) > REQUESTS_PER_USER_MAX).then_some(())
    });
    archiving.server.execute("CREATE TABLE goes_on (i int)");
    archiving.archive_all();
    drop(clients);
    wait::until("the clients' requests to end", || {
        (count_endpoints(&socket) == 1).then_some(())
    });
    archiving.server.stop();
}
