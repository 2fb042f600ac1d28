//! Restores a Kubernetes snapshot into a cluster. The objects are read from the snapshot and never written to disk.

use crate::{
    RestoreError, Result,
    read::tree::entries,
    restorer::{Report, RestoreJob, Restorer},
};
use holdfast_core::HasKind as _;
use holdfast_kubernetes::{
    Client, ClusterConfig, KubeError,
    layout::{FILE_MAX, OBJECTS_MAX, ROOT},
    restore::{self, Audience, Files, Options},
};
use holdfast_repo::{ChunkRef, Content, EntryKind};
use std::sync::{Arc, atomic::Ordering};

/// The deepest directories are `namespaces/NAMESPACE/RESOURCE`.
const DEPTH_MAX: usize = 3;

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
            &self.options,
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
            return Err(KubeError::cancelled().into());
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

    fn read(&mut self, index: usize) -> holdfast_kubernetes::Result<Vec<u8>> {
        if self.job.options.cancel.load(Ordering::Relaxed) {
            return Err(KubeError::cancelled());
        }
        let (chunks, is_counted) = &mut self.contents[index];
        let (mut content, mut raw) = (Vec::new(), Vec::new());
        for chunk in chunks.iter() {
            self.job
                .opener
                .open_data(chunk, None, &mut raw)
                .map_err(|error| {
                    let error = error.at(self.paths[index].as_bytes());
                    KubeError::new(error.kind(), error.to_string())
                })?;
            content.extend_from_slice(&raw);
        }
        if !std::mem::replace(is_counted, true) {
            self.job.options.progress.add_files(1);
            self.job.options.progress.add_bytes(content.len() as u64);
        }
        Ok(content)
    }
}
