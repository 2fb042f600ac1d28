//! Restores a Kubernetes snapshot into a cluster. The objects and files are read from the snapshot and never written to disk.

use holdfast_core::{Code, Fault, HasKind as _, fault};
use holdfast_kubernetes::{
    Client, ClusterConfig,
    layout::{FILE_MAX, OBJECTS_MAX, ROOT},
    restore::{self, Audience, Files, Options},
};
use holdfast_repo::{ChunkRef, Content, Entry, EntryKind};
use holdfast_restore::{
    RestoreError, Result,
    read::tree::entries,
    restorer::{Report, RestoreJob, Restorer},
};
use std::{
    collections::VecDeque,
    io::Write,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The deepest directories are `namespaces/NAMESPACE/RESOURCE`.
const DEPTH_MAX: usize = 3;
/// Maximum number of directories of a claim that are searched for an owner other than root.
const OWNER_SEARCH_DIRS_MAX: usize = 1000;

/// The [`Restorer`] for Kubernetes snapshots. `into` must come from the local host.
pub struct KubernetesRestorer {
    /// What to restore.
    pub options: Options,
    /// The target. Test restores have none.
    pub into: Option<ClusterConfig>,
    /// The recipient of the report.
    pub audience: Audience,
}

impl KubernetesRestorer {
    fn run(&self, job: &mut RestoreJob<'_>, dry_run: bool) -> Result<Report> {
        let cluster = self.into.as_ref().ok_or(RestoreError::Invalid(
            "a Kubernetes snapshot is restored with --into; --layout files restores its files",
        ))?;
        let client = Client::connect(cluster, Arc::clone(&job.options.cancel))?;
        let mut files = SnapshotFiles::list(job)?;
        Ok(convert(restore::run(
            &client,
            &mut files,
            &self.options.with_defaults_of(cluster),
            dry_run,
            self.audience,
        )?))
    }
}

impl Restorer for KubernetesRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job, true)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job, false)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        Ok(convert(restore::test(&mut SnapshotFiles::list(job)?)?))
    }
}

fn convert(report: restore::Report) -> Report {
    Report {
        summary: report.summary,
        notes: report.notes,
        counts: report.counts,
        missing: None,
        coded_notes: report
            .changes
            .into_iter()
            .map(|text| (Code::PlannedChange, text))
            .collect(),
    }
}

/// The object files of a snapshot. `paths` and `contents` have the same order.
struct SnapshotFiles<'f, 'j> {
    job: &'f mut RestoreJob<'j>,
    paths: Vec<String>,
    /// The chunks of each file, and whether it has been counted as progress.
    contents: Vec<(Vec<ChunkRef>, bool)>,
}

impl<'f, 'j> SnapshotFiles<'f, 'j> {
    fn list(job: &'f mut RestoreJob<'j>) -> Result<Self> {
        let root = job.snapshot.lookup_blocking(job.opener, ROOT.as_bytes())?;
        let mut files = Self {
            job,
            paths: Vec::new(),
            contents: Vec::new(),
        };
        files.add(String::new(), root.entry.kind, 0)?;
        Ok(files)
    }

    /// Adds a file, or all files below a directory. Fails if the tree exceeds the limits of the layout.
    fn add(&mut self, path: String, kind: EntryKind, depth: usize) -> Result<()> {
        let unexpected = || RestoreError::BadTree("it does not have the layout of a Kubernetes snapshot");
        if self.job.options.cancel.load(Ordering::Relaxed) {
            return Err(fault::cancelled().into());
        }
        match kind {
            EntryKind::File {
                size,
                content: Content::Inline(chunks),
                ..
            } if size <= FILE_MAX as u64 && self.paths.len() <= OBJECTS_MAX => {
                self.paths.push(path);
                self.contents.push((chunks, false));
            }
            EntryKind::Dir { node, .. } if depth <= DEPTH_MAX => {
                let (mut children, mut count) = (Vec::new(), 0);
                entries(self.job.opener, node, 1, &mut |entry| {
                    count += 1;
                    if count <= OBJECTS_MAX {
                        children.push((entry.name, entry.kind));
                    }
                })?;
                if count > OBJECTS_MAX {
                    return Err(unexpected());
                }
                let prefix = if depth == 0 { path } else { path + "/" };
                for (name, kind) in children {
                    self.add(
                        format!("{prefix}{}", String::from_utf8_lossy(&name)),
                        kind,
                        depth + 1,
                    )?;
                }
            }
            _ => return Err(unexpected()),
        }
        Ok(())
    }
}

impl Files for SnapshotFiles<'_, '_> {
    fn paths(&self) -> &[String] {
        &self.paths
    }

    fn read(&mut self, index: usize) -> holdfast_core::Result<Vec<u8>> {
        if self.job.options.cancel.load(Ordering::Relaxed) {
            return Err(fault::cancelled());
        }
        let (chunks, is_counted) = &mut self.contents[index];
        let (mut content, mut raw) = (Vec::new(), Vec::new());
        for chunk in chunks.iter() {
            self.job
                .opener
                .open_data(chunk, None, &mut raw)
                .map_err(|error| pass_on(error.at(self.paths[index].as_bytes())))?;
            content.extend_from_slice(&raw);
        }
        if !std::mem::replace(is_counted, true) {
            self.job.options.progress.add_files(1);
            self.job.options.progress.add_bytes(content.len() as u64);
        }
        Ok(content)
    }

    fn snapshot_id(&self) -> String {
        self.job.snapshot.root().clear.snapshot.to_string()
    }

    fn inspect_tree(&mut self, path: &str) -> holdfast_core::Result<restore::Tree> {
        let job = &mut *self.job;
        let top = job
            .snapshot
            .lookup_blocking(job.opener, path.as_bytes())
            .map_err(pass_on)?
            .entry;
        let EntryKind::Dir { node, files, bytes } = top.kind else {
            return Err(pass_on(RestoreError::BadTree("a claim is not a directory")));
        };
        job.check_stored(&[path.into()]).map_err(pass_on)?;
        job.options.progress.add_totals(files, bytes);
        // Root often owns the directories near the top, for example those of `subPath` mounts.
        let owner_of = |entry: &Entry| (entry.uid != 0).then_some((entry.uid, entry.gid));
        let (mut owner, mut pending) = (None, VecDeque::from([node]));
        for _ in 0..OWNER_SEARCH_DIRS_MAX {
            let Some(node) = pending.pop_front().filter(|_| owner.is_none()) else {
                break;
            };
            let mut visit = |entry: Entry| {
                owner = owner.or(owner_of(&entry));
                if let (EntryKind::Dir { node, .. }, true) =
                    (entry.kind, pending.len() < OWNER_SEARCH_DIRS_MAX)
                {
                    pending.push_back(node);
                }
            };
            entries(job.opener, node, 1, &mut visit).map_err(pass_on)?;
        }
        Ok(restore::Tree {
            bytes,
            owner: owner.or(owner_of(&top)),
        })
    }

    fn write_archive(&mut self, path: &str, out: &mut dyn Write) -> holdfast_core::Result<()> {
        let (snapshot, options) = (&self.job.snapshot, &self.job.options);
        let mut out = UntilCancelled(out, &options.cancel);
        match snapshot.write_exact_tar(self.job.opener, path.as_bytes(), &options.progress, &mut out) {
            Err(_) if options.cancel.load(Ordering::Relaxed) => Err(fault::cancelled()),
            written => written.map_err(pass_on),
        }
    }
}

fn pass_on(error: RestoreError) -> Fault {
    fault::external(error.kind(), error.to_string())
}

/// Fails once the flag is set.
struct UntilCancelled<'u>(&'u mut dyn Write, &'u AtomicBool);

impl Write for UntilCancelled<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self.1.load(Ordering::Relaxed) {
            true => Err(std::io::Error::other("the operation was cancelled")),
            false => self.0.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}
