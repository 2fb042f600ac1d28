//! Arguments of `logs`.

use clap::{Args, ValueEnum};
use holdfast_core::SourceRef;
use std::{ffi::OsString, path::PathBuf};

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    /// Log source, for example web1/logs.
    pub(crate) source: SourceRef,
    /// Start at this time, given with a time zone, or this long ago, such as 2h. A line's time is when the agent read it.
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// End at this time, in the same form.
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Only the logs that match this path, name or pattern (*, ?, **); `journald` selects the systemd journal. May be
    /// repeated.
    #[arg(long = "file", value_name = "PATTERN")]
    pub(crate) files: Vec<OsString>,
    /// Write one file per log below this new or empty directory instead of printing.
    #[arg(long, value_name = "DIR")]
    pub(crate) to: Option<PathBuf>,
    /// Read this store without a controller: a directory or URL.
    #[arg(long, value_name = "STORE", requires = "kit")]
    pub(crate) from: Option<String>,
    /// With --from: the recovery kit file.
    #[arg(long, requires = "from")]
    pub(crate) kit: Option<PathBuf>,
    /// With --from, for a bucket or SSH server: the credentials file.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub(crate) credentials: Option<PathBuf>,
    /// Output format.
    #[arg(short, long, default_value = "text")]
    pub(crate) output: LogFormat,
}

/// How lines are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// The lines as they were written.
    Text,
    /// Each line with its time and file.
    Wide,
    /// One JSON object per line; stable, for scripts.
    Json,
}
