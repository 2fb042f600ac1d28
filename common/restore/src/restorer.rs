//! Restores that are specific to a source kind. `holdfastctl restore`, `recover` and agents share them.

use crate::{
    BlobOpener, RestoreError, RestoreOptions, Result, Snapshot,
    files::{self, Destination},
    read::verify::CancelOnDrop,
    shown, target_dir,
};
use holdfast_core::{Code, ErrorKind, Fault, count_of};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
};

/// The name of a directory that does not exist. A dry run to it shows what a restore to an empty target would do.
pub const ABSENT_DIR: &str = ".holdfast-dry-run";

/// Turns a snapshot into a usable result. The methods run on a thread that may block.
pub trait Restorer: Send {
    /// Validates the request as [`Self::execute`] does, stops before the first change to the target, and describes the
    /// restore. Content that the validation does not read must be checked with [`RestoreJob::check_stored`].
    /// `--dry-run` and `plan check` rely on this method.
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report>;

    /// Validates the request and performs the restore.
    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report>;

    /// Checks in a temporary directory that the snapshot is usable.
    ///
    /// # Errors
    /// `Corrupt` if the snapshot is unusable; any other kind if the test could not run.
    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report>;
}

/// The inputs of a [`Restorer`].
pub struct RestoreJob<'j> {
    /// The snapshot to restore.
    pub snapshot: Snapshot,
    /// Reads its chunks.
    pub opener: &'j mut BlobOpener,
    /// The target directory. For test restores and restores into a server, it is a temporary directory that the caller
    /// removes.
    pub dir: PathBuf,
    /// Restorers honour `in_place`, `no_space_check`, `allowed`, `progress` and `cancel`.
    pub options: RestoreOptions,
}

impl RestoreJob<'_> {
    /// Checks that the store has the content of these paths, or of the whole snapshot if there are none, without reading it.
    ///
    /// # Errors
    /// `Corrupt` if content is missing or known to be damaged.
    pub fn check_stored(&mut self, paths: &[String]) -> Result<()> {
        let options = RestoreOptions {
            paths: paths.iter().map(|path| path.clone().into()).collect(),
            dry_run: true,
            no_space_check: true,
            cancel: Arc::clone(&self.options.cancel),
            ..RestoreOptions::default()
        };
        let absent_target = Destination::path(&self.dir.join(ABSENT_DIR));
        let problems = files::run(self.opener, &self.snapshot, &absent_target, &options)?.problems;
        let Some(first) = problems
            .listed
            .iter()
            .find(|problem| problem.kind == ErrorKind::Corrupt)
        else {
            return Ok(());
        };
        Err(RestoreError::Incomplete(format!(
            "{} of the snapshot cannot be restored, such as {}: {}",
            count_of(problems.count, "file"),
            shown(&first.path),
            first.reason
        )))
    }

    /// Writes a file of the snapshot to `output`, and counts it as progress.
    pub fn copy_file<E: Into<RestoreError>>(
        &mut self,
        path: &[u8],
        output: &mut dyn Write,
        cancelled: impl FnOnce() -> E,
    ) -> Result<()> {
        let options = &self.options;
        let mut output = ProgressWriter { output, options };
        let written = self.snapshot.write_file(self.opener, path, &mut output);
        if options.cancel.load(Relaxed) {
            return Err(cancelled().into());
        }
        written?;
        options.progress.add_files(1);
        Ok(())
    }
}

/// Counts the bytes written and stops when the restore is cancelled.
struct ProgressWriter<'w> {
    output: &'w mut dyn Write,
    options: &'w RestoreOptions,
}

impl Write for ProgressWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.options.cancel.load(Relaxed) {
            return Err(io::Error::other("cancelled"));
        }
        let len = self.output.write(bytes)?;
        self.options.progress.add_bytes(len as u64);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// The outcome of a restore. Controllers may see it, so it contains no user data.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// One sentence.
    pub summary: String,
    /// Warnings and next steps.
    pub notes: Vec<String>,
    /// Further notes, which a plan's check treats specially.
    #[serde(skip)]
    pub coded_notes: Vec<(Code, String)>,
    /// The data that the restore could not deliver, although it ran to the end. The restore is then partial.
    #[serde(skip)]
    pub missing: Option<String>,
    /// Counters for scripts.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Report {
    /// Fails if the restore is partial.
    pub fn verdict(&self) -> Result<(), Fault> {
        (self.missing.as_ref()).map_or(Ok(()), |missing| {
            Err(Fault::new(ErrorKind::Partial, missing.clone()))
        })
    }

    /// Moves the coded notes to the others, for output that has no codes.
    #[must_use]
    pub fn without_codes(mut self) -> Self {
        let texts = self.coded_notes.drain(..).map(|(_, text)| text);
        self.notes.extend(texts);
        self
    }
}

/// Restores a snapshot, or only plans the restore if `options.dry_run` is set.
pub async fn restore(
    restorer: Box<dyn Restorer>,
    snapshot: &Snapshot,
    dir: PathBuf,
    options: RestoreOptions,
) -> Result<Report> {
    run(snapshot, dir, options, move |job| {
        if job.options.dry_run {
            let report = restorer.plan(job)?;
            target_dir::check_writable(&job.dir)?;
            Ok(report)
        } else {
            restorer.execute(job)
        }
    })
    .await
}

/// Runs a test restore in the temporary directory `dir`.
pub async fn test(
    restorer: Box<dyn Restorer>,
    snapshot: &Snapshot,
    dir: PathBuf,
    options: RestoreOptions,
) -> Result<Report> {
    run(snapshot, dir, options, move |job| restorer.test(job)).await
}

/// Runs `work` on a blocking thread, and cancels it if the future is dropped.
pub async fn run(
    snapshot: &Snapshot,
    dir: PathBuf,
    options: RestoreOptions,
    work: impl FnOnce(&mut RestoreJob<'_>) -> Result<Report> + Send + 'static,
) -> Result<Report> {
    let guard = CancelOnDrop(Some(Arc::clone(&options.cancel)));
    let (reader, snapshot) = (snapshot.reader(), snapshot.clone());
    let report = reader
        .blocking(move |opener| {
            work(&mut RestoreJob {
                snapshot,
                opener,
                dir,
                options,
            })
        })
        .await;
    guard.disarm();
    report
}
