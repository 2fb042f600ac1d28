//! Mounts the directories of an instant restore, and runs the background process that completes them.

use super::{
    control::{LiveStatus, Phase, Status},
    deferred, diagnosis,
    gate::WalGate,
    guard, promotion,
    state::{self, State},
};
use crate::{
    restore::{files, marker, server::running},
    test_hooks::is_paused_by_test,
};
use holdfast_core::ErrorKind;
use holdfast_net::retry::Backoff;
use holdfast_postgres::{CONTROL_FILE_LEN, ControlFile};
use holdfast_restore::{
    RestoreError, Result, Snapshot,
    error::io_error,
    fuse::{self, MARK_INTERVAL, Mount, refusal},
    overlay::{Arrival, DeferredFile, Extras, Overlay, PageMap, Pages, Writes},
    read::ranges::{ContentCache, RangeReader},
    scratch_processes, target_dir,
};
use rustix::{
    fs::{self, FlockOperation, OFlags},
    io::Errno,
    process::{Resource, getrlimit, setrlimit},
};
use std::{
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

/// Interval between checks for the end of the process.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The background fetch waits at most this long for the server, so that it does not slow down a short recovery. During a
/// longer one it runs without pauses, because replay uses only one core.
const START_WAIT: Duration = Duration::from_secs(3);
/// The first and the longest pause after a failed attempt to fetch. Attempts continue until the process is stopped.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The directory for the temporary files of queries, which are the most likely to fill a disk.
const TEMPORARY_DIR: &[u8] = b"pgsql_tmp";

/// The mounted directories of an instant restore. They are detached on drop.
pub(crate) struct Served {
    /// In both lists, the data directory comes first.
    mounts: Vec<Mount>,
    overlays: Vec<Arc<Overlay>>,
    pages: Arc<Pages>,
    state: State,
    state_dir: Arc<OwnedFd>,
    /// Set if WAL was still being fetched when the directory was mounted.
    gate: Option<Arc<WalGate>>,
    is_complete: Arc<AtomicBool>,
    marking: tokio::task::JoinHandle<()>,
}

impl Drop for Served {
    fn drop(&mut self) {
        self.marking.abort();
    }
}

impl Served {
    /// Mounts the data directory `dir` and any tablespaces with deferred files. Must be called on a blocking thread of a tokio runtime.
    pub(crate) fn mount(dir: &Path, snapshot: &Snapshot) -> Result<Self> {
        let dir = &fuse::resolve(dir)?;
        let data_dir = open(dir)?;
        let (mut state, state_dir) = State::read(data_dir.as_fd(), dir)?;
        if state.snapshot != snapshot.root().clear.snapshot {
            return Err(RestoreError::Invalid(
                "the directory was restored from another snapshot",
            ));
        }
        // The data directory may have been renamed.
        dir.clone_into(&mut state.trees[0].dir);
        let maps = state::open(&state_dir, state::MAPS_FILE, OFlags::RDWR)?;
        if fs::flock(&maps, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            return Err(refusal(
                ErrorKind::Conflict,
                format!("another process still serves {}", dir.display()),
                "stop the programs that use its earlier mount, and try again",
            ));
        }
        let gate = WalGate::new(&state_dir)?.map(Arc::new);
        let reader = RangeReader::new(snapshot.reader(), &ContentCache::new()?);
        let is_disposable = state.server.is_none();
        // PostgreSQL takes a segment that it cannot open for the end of its table, so a server with clients must not see
        // the refusals after a loss. The results of a temporary server are checked with `check_writes` instead.
        let server_dir = dir.clone();
        let kill_server = move || {
            if !is_disposable && let Err(error) = scratch_processes::kill(&server_dir) {
                tracing::error!(%error, "cannot stop the server");
            }
        };
        let pages = Arc::new(Pages::new(reader, maps, !is_disposable, kill_server));
        let (mut opener, mut map_offset, mut loaded) = (snapshot.reader().opener()?, 0, Vec::new());
        let mut total_bytes = 0;
        for tree in &state.trees {
            let root = open(&tree.dir)?;
            let mut files = Vec::new();
            for (path, stored) in deferred::select(&mut opener, snapshot, &tree.path)? {
                let size = stored.size;
                files.push(Arc::new(DeferredFile::load(
                    &pages,
                    root.as_fd(),
                    path,
                    stored,
                    map_offset,
                )?));
                map_offset += PageMap::stored_len(size);
                total_bytes += size;
            }
            loaded.push((root, files));
        }

        pages
            .sync_maps()
            .map_err(io_error("sync the page maps of", dir))?;

        let is_complete = Arc::new(AtomicBool::new(false));
        let all_files = loaded
            .iter()
            .flat_map(|(_, files)| files.iter().cloned())
            .collect();
        let hidden = state_dir
            .try_clone()
            .map_err(io_error("open the state in", dir))?;
        let state_dir = Arc::new(state_dir);
        let mut extras = Some(extras(
            (&state, Arc::clone(&state_dir), hidden),
            total_bytes,
            all_files,
            &pages,
            &is_complete,
            gate.clone(),
        ));
        let overlays = loaded.into_iter();
        let overlays: Vec<_> = overlays
            .map(|(root, files)| Overlay::new(root, files, &pages, extras.take()))
            .collect();
        let writes = if is_disposable {
            Writes::Cached
        } else if repairs_torn_pages(data_dir.as_fd()) {
            Writes::CachedExcept(TEMPORARY_DIR)
        } else {
            Writes::Immediate
        };
        // The data directory is mounted last, because a server can start as soon as it is.
        let mut mounts = Vec::new();
        for (overlay, tree) in overlays.iter().zip(&state.trees).rev() {
            mounts.insert(0, overlay.mount(&tree.dir, is_disposable, writes)?);
        }
        let snapshot = snapshot.clone();
        let marking = tokio::spawn(async move {
            loop {
                fuse::mark_in_use(snapshot.clone()).await;
                tokio::time::sleep(MARK_INTERVAL).await;
            }
        });
        Ok(Self {
            mounts,
            overlays,
            pages,
            state,
            state_dir,
            gate,
            is_complete,
            marking,
        })
    }

    /// Why the last fetch failed, or why writes were lost.
    pub(crate) fn last_error(&self) -> Option<String> {
        self.pages.last_error()
    }

    /// Fails if the mount has lost a write.
    pub(crate) fn check_writes(&self) -> Result<()> {
        if self.pages.has_lost_writes() {
            return Err(io_error("write to", &self.state.trees[0].dir)(Errno::IO.into()));
        }
        Ok(())
    }

    /// The data directory below its mount.
    pub(crate) fn data_dir(&self) -> BorrowedFd<'_> {
        self.overlays[0].root.as_fd()
    }

    fn start_guard(&self) -> Result<()> {
        let dir = &self.state.trees[0].dir;
        let device = self.mounts[0].share_device();
        device
            .and_then(|device| guard::spawn(dir, device))
            .map_err(io_error("start the guard of", dir))
    }

    /// Fetches all missing pages on another thread, which ends when they are durable.
    fn start_filling(&self) -> thread::JoinHandle<()> {
        let overlay = Arc::clone(&self.overlays[0]);
        thread::spawn(move || {
            let answers_queries = || running::answers_queries(overlay.root.as_fd());
            let started = Instant::now();
            while started.elapsed() < START_WAIT && !answers_queries() {
                thread::park_timeout(POLL_INTERVAL);
            }
            while is_paused_by_test("HOLDFAST_TEST_PAUSE_FILL") {
                thread::park_timeout(POLL_INTERVAL);
            }
            let mut backoff = Backoff::between(RETRY_PAUSE);
            while !overlay.fill(answers_queries) {
                thread::park_timeout(backoff.advance());
            }
        })
    }

    /// Turns the directory below the mount into an ordinary data directory. All pages must be durable.
    ///
    /// The state remains for as long as the mount, because `resume` needs the server's settings if this process dies.
    fn complete(&self) -> Result<()> {
        let dir = &self.state.trees[0].dir;
        // This comes first, because a server can start without the mount once the control file has its name.
        state::mark_fetched(self.data_dir())?;
        self.overlays[0]
            .end_alias()
            .map_err(io_error("rename the control file in", dir))?;
        self.is_complete.store(true, SeqCst);
        self.marking.abort();
        Ok(())
    }

    /// Waits until all WAL has arrived. Returns false if that has failed, or if the process must stop first.
    fn wait_for_wal(&self, should_stop: impl Fn() -> bool) -> bool {
        let Some(gate) = &self.gate else {
            return true;
        };
        while gate.arrival() == Arrival::Pending {
            thread::park_timeout(POLL_INTERVAL);
            if should_stop() || self.mounts[0].has_ended() {
                gate.abandon();
            }
        }
        gate.arrival() == Arrival::NotExpected
    }

    /// Fetches in the background until the mount has ended, or the server has been stopped on request.
    fn run(&self, should_stop: impl Fn() -> bool) -> Result<()> {
        let overlay = Arc::clone(&self.overlays[0]);
        thread::spawn(move || promotion::request_during_recovery(overlay.root.as_fd()));
        if !self.wait_for_wal(&should_stop) {
            // The server is still recovering, so it needs no clean shutdown.
            let dir = &self.state.trees[0].dir;
            return scratch_processes::stop(dir).map_err(io_error("stop the server in", dir));
        }
        // The restore may have been interrupted just before it removed its marker.
        files::remove(self.data_dir(), marker::NAME.as_bytes())?;
        let (mount, mut filling) = (&self.mounts[0], Some(self.start_filling()));
        while !mount.has_ended() {
            self.check_writes()?;
            if should_stop() {
                return self.stop_server();
            }
            if let Some(filled) = filling.take_if(|filling| filling.is_finished()) {
                filled.join().map_err(|_| RestoreError::Worker)?;
                self.complete()?;
            }
            // This fails while the directory is in use, so a server that starts now keeps the mount.
            if self.is_complete.load(SeqCst) && !running::has_pid_file(self.data_dir()) {
                mount.try_unmount();
            }
            thread::park_timeout(POLL_INTERVAL);
        }
        Ok(())
    }

    fn stop_server(&self) -> Result<()> {
        match &self.state.server {
            Some(settings) if running::is_running(self.data_dir()) => {
                running::stop(self.data_dir(), &self.state.trees[0].dir, settings.major)
            }
            _ => Ok(()),
        }
    }
}

fn open(dir: &Path) -> Result<OwnedFd> {
    target_dir::open_existing(dir, None)?.ok_or_else(|| io_error("open", dir)(Errno::NOENT.into()))
}

/// Whether the cluster's last checkpoint had `full_page_writes`. Otherwise it relies on atomic writes of its pages.
fn repairs_torn_pages(data_dir: BorrowedFd<'_>) -> bool {
    let path = format!("global/{}", state::CONTROL_NAME);
    let Ok(Some(bytes)) = files::read(data_dir, path.as_bytes(), CONTROL_FILE_LEN) else {
        return false;
    };
    ControlFile::decode(&bytes).is_ok_and(|control| control.checkpoint.full_page_writes)
}

fn extras(
    (state, state_dir, hidden): (&State, Arc<OwnedFd>, OwnedFd),
    total_bytes: u64,
    files: Vec<Arc<DeferredFile>>,
    pages: &Arc<Pages>,
    is_complete: &Arc<AtomicBool>,
    gate: Option<Arc<WalGate>>,
) -> Extras {
    let (state, pages, is_complete) = (state.clone(), Arc::clone(pages), Arc::clone(is_complete));
    let status = move || {
        let is_complete = is_complete.load(SeqCst);
        let live = LiveStatus {
            status: Status {
                phase: if is_complete {
                    Phase::Fetched
                } else {
                    Phase::Fetching
                },
                snapshot: Some(state.snapshot),
                total_bytes: Some(total_bytes),
                missing_bytes: Some(files.iter().map(|file| file.missing_bytes()).sum()),
                error: pages.last_error().filter(|_| !is_complete),
                pid: Some(std::process::id()),
                // The reader determines this.
                is_server_running: false,
                log: diagnosis::log_tail(&state_dir),
            },
            server: state.server.clone(),
        };
        serde_json::to_vec(&live).unwrap_or_default()
    };
    Extras {
        hidden: (state::DIR_NAMES, hidden),
        alias: (state::CONTROL_PATH.as_bytes(), state::CONTROL_NAME.as_bytes()),
        status_name: state::STATUS_FILE.as_bytes(),
        status: Box::new(status),
        arrival: Box::new(move |path: &[u8]| {
            gate.as_ref()
                .map_or(Arrival::NotExpected, |gate| gate.arrival_of(path))
        }),
    }
}

/// Serves the instant restore in `dir` until it is complete and no longer used. If `should_stop` returns true, it stops
/// the server and returns earlier. Must be called on a blocking thread of a tokio runtime, in a process that exits
/// afterwards.
pub fn serve(dir: &Path, snapshot: &Snapshot, should_stop: impl Fn() -> bool) -> Result<()> {
    // This process opens every file that any session of the server has open.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    let _ = setrlimit(Resource::Nofile, limit);

    let served = Served::mount(dir, snapshot)?;
    diagnosis::set_failure(&served.state_dir, None);
    let outcome = served.start_guard().and_then(|()| served.run(should_stop));
    // A server with `fsync = off` has not synced its writes, so their page maps are not saved yet.
    let saved = served.overlays[0].sync().map_err(io_error("sync", dir));
    let Err(error) = outcome.and(saved) else {
        return state::remove_if_fetched(served.data_dir());
    };
    let loss = served.last_error().filter(|_| served.pages.has_lost_writes());
    let cause = loss.unwrap_or_else(|| error.to_string());
    diagnosis::set_failure(&served.state_dir, Some(cause.as_str()));
    // A disconnected mount hides the cause. It is left only so that `launch` finds a server that may still be running.
    if scratch_processes::stop(&served.state.trees[0].dir).is_err() {
        std::mem::forget(served);
    }
    Err(error)
}
