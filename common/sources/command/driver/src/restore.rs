//! The source kind `command`: runs external commands, and restores a snapshot into the input of one.

pub use holdfast_restore::command::*;

use holdfast_core::{ErrorKind, fault, format_size};
use holdfast_restore::{
    RestoreError, Result,
    files::disk_space_of,
    restorer::{Report, RestoreJob, Restorer},
    target_dir,
};
use rustix::fs::{AtFlags, Mode, OFlags};
use std::{
    fs::File,
    io::{self, Seek as _, Write},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{ffi::OsStrExt as _, fs::fchown},
    },
};

/// Entries of the job's temporary directory.
const INPUT_FILE: &str = "input";
const WORKING_DIR: &str = "work";

/// The [`Restorer`] for command snapshots.
///
/// The data is first written to a temporary file and verified, and that file becomes the command's standard input.
/// With a pipe, the command could not distinguish a crash of this process from the end of the data.
pub struct CommandRestorer {
    restore: Option<Invocation>,
    test: Option<Invocation>,
}

impl CommandRestorer {
    /// Restores into the given command.
    pub fn restoring(command: Invocation) -> Self {
        Self {
            restore: Some(command),
            test: None,
        }
    }

    /// Only runs test restores. Without a command, they only verify the data.
    pub fn testing(command: Option<Invocation>) -> Self {
        Self {
            restore: None,
            test: command,
        }
    }

    fn checked_receiver(&self) -> Result<&Invocation> {
        let receiver = self.restore.as_ref().ok_or(RestoreError::Invalid(
            "a restore of a command snapshot needs a command that receives the data",
        ))?;
        receiver.check()?;
        Ok(receiver)
    }
}

impl Restorer for CommandRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let (receiver, stream) = (self.checked_receiver()?, CommandOutput::find(job)?);
        stream.open_temporary_dir(job)?;
        job.check_stored(&[])?;
        Ok(stream.report(format!("would pass {stream} to {}", receiver.label)))
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let (receiver, stream) = (self.checked_receiver()?, CommandOutput::find(job)?);
        let dir = stream.open_temporary_dir(job)?;
        let input = stream.stage(job, &dir, receiver)?;
        let input_clone = input.try_clone().map_err(temp_file_error("open"))?;
        let process = Process::start(receiver, input.into(), false, &job.options.cancel)?;
        process.wait().map_err(|error| {
            let message = format!("{error}; it may have applied part of the data");
            fault::external(error.kind, message)
        })?;
        let mut report = stream.report(format!("passed {stream} to {}", receiver.label));
        report.notes.extend(stream.unread_note(input_clone));
        Ok(report)
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let stream = CommandOutput::find(job)?;
        let Some(mut receiver) = self.test.clone() else {
            stream.copy(job, &mut io::sink())?;
            let mut report = stream.report(format!("read and verified {stream}"));
            report.notes.push(
                "the data was not loaded, because agent.toml on this host has no `test` command for the source".into(),
            );
            return Ok(report);
        };
        receiver.check()?;
        let dir = stream.open_temporary_dir(job)?;
        let input = stream.stage(job, &dir, &receiver)?;
        rustix::fs::mkdirat(&dir, WORKING_DIR, target_dir::PRIVATE).map_err(temp_file_error("create"))?;
        let working_dir = job.dir.join(WORKING_DIR);
        if let Some(user) = receiver.user()? {
            std::os::unix::fs::lchown(&working_dir, Some(user.uid), Some(user.gid))
                .map_err(temp_file_error("change the owner of"))?;
        }
        receiver.working_dir = Some(working_dir);
        let input_clone = input.try_clone().map_err(temp_file_error("open"))?;
        let mut process = Process::start(&receiver, input.into(), false, &job.options.cancel)?;
        // If the command fails, it has rejected the data.
        process.set_failure_kind(ErrorKind::Corrupt);
        process.wait()?;
        let mut report = stream.report(format!("{} accepted {stream}", receiver.label));
        report.notes.extend(stream.unread_note(input_clone));
        Ok(report)
    }
}

/// The single file of a command snapshot, which holds the output of the backup command. It displays as its size.
struct CommandOutput {
    path: Vec<u8>,
    size: u64,
}

impl std::fmt::Display for CommandOutput {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format_size(self.size))
    }
}

impl CommandOutput {
    fn find(job: &RestoreJob<'_>) -> Result<Self> {
        let [tree] = &job.snapshot.root().sealed.trees[..] else {
            return Err(RestoreError::BadTree(
                "a command snapshot must contain exactly one file",
            ));
        };
        let size = tree.entry.size();
        job.options.progress.add_totals(1, size);
        Ok(Self {
            path: tree.path.clone(),
            size,
        })
    }

    fn report(&self, summary: String) -> Report {
        Report {
            summary,
            notes: Vec::new(),
            counts: [("bytes", self.size)].into(),
            ..Report::default()
        }
    }

    /// Returns a warning if the command did not read all of its input. `input` shares its offset with the command's
    /// standard input.
    fn unread_note(&self, mut input: File) -> Option<String> {
        let read = input.stream_position().ok().filter(|read| *read < self.size)?;
        Some(format!(
            "the command succeeded but read only {read} of {} bytes, unless it reopened /dev/stdin; check that it used all the data",
            self.size
        ))
    }

    /// Opens the job's temporary directory. Fails if it has no space for the data.
    fn open_temporary_dir(&self, job: &RestoreJob<'_>) -> Result<OwnedFd> {
        let dir = target_dir::make(&job.dir, target_dir::PRIVATE, None)?;
        let mut space = disk_space_of(dir.as_fd(), job.dir.as_os_str().as_bytes());
        space.written = self.size;
        if space.is_exact && !space.is_enough() && !job.options.no_space_check {
            let message = format!(
                "the restore needs {self} of temporary space, and {} is free; set TMPDIR, or `scratch` on an agent, to a larger file system",
                format_size(space.free)
            );
            return Err(fault::external(ErrorKind::NoSpace, message).into());
        }
        Ok(dir)
    }

    /// Copies the data to a file without a name, which disappears when its last user exits.
    fn stage(&self, job: &mut RestoreJob<'_>, dir: &OwnedFd, receiver: &Invocation) -> Result<File> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::openat(dir, INPUT_FILE, flags, Mode::RUSR | Mode::WUSR);
        let mut file = File::from(file.map_err(temp_file_error("create"))?);
        rustix::fs::unlinkat(dir, INPUT_FILE, AtFlags::empty()).map_err(temp_file_error("unlink"))?;
        // Lets the command open /dev/stdin.
        if let Some(user) = receiver.user()? {
            fchown(&file, Some(user.uid), Some(user.gid)).map_err(temp_file_error("change the owner of"))?;
        }
        self.copy(job, &mut file)?;
        // Some file systems report a failed write only when the file is synced.
        file.sync_data().map_err(temp_file_error("sync"))?;
        file.rewind().map_err(temp_file_error("rewind"))?;
        Ok(file)
    }

    fn copy(&self, job: &mut RestoreJob<'_>, output: &mut dyn Write) -> Result<()> {
        let message = "the restore was cancelled before the command was started";
        let cancelled = || fault::external(ErrorKind::Interrupted, message);
        job.copy_file(&self.path, output, cancelled)
    }
}

fn temp_file_error<E: Into<io::Error>>(doing: &'static str) -> impl FnOnce(E) -> RestoreError {
    move |source| RestoreError::io(doing, "a temporary file", source)
}
