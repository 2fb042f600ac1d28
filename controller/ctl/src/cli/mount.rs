//! Arguments of `mount` and `instant`.

use super::OutputArgs;
use clap::{Args, Subcommand};
use std::path::PathBuf;

const MOUNT_EXAMPLES: &str = "Examples:
  holdfastctl mount web1/uploads /mnt/uploads
  holdfastctl mount web1/uploads@latest /mnt/uploads
  holdfastctl mount web1/uploads /mnt/uploads --from /mnt/store --kit kit.txt";

const STATUS_EXAMPLES: &str = "Examples:
  holdfastctl instant status /srv/pg/main";

const FINISH_EXAMPLES: &str = "Examples:
  holdfastctl restore db1/main --to /srv/pg/main --instant --start
  holdfastctl instant finish /srv/pg/main";

const RESUME_EXAMPLES: &str = "Examples:
  holdfastctl instant resume /srv/pg/main
  holdfastctl instant resume /srv/pg/main --from /mnt/store --kit kit.txt";

const STOP_EXAMPLES: &str = "Examples:
  holdfastctl instant stop /srv/pg/main";

/// Show snapshots as a read-only file system.
///
/// For SOURCE, the directory lists all snapshots by time, and the link `latest`. The command runs until you press
/// Ctrl-C or unmount the directory. Requires FUSE.
#[derive(Debug, Args)]
#[command(after_help = MOUNT_EXAMPLES)]
pub(crate) struct MountArgs {
    /// SOURCE for all its snapshots, or one snapshot: SOURCE@latest, SOURCE@SNAPSHOT or SOURCE@TIME.
    pub(crate) source: String,
    /// Empty directory to mount on; created if necessary.
    pub(crate) dir: PathBuf,
    /// Give all users access, according to the files' numeric owners, modes and ACLs [default: only you have access].
    #[arg(long)]
    pub(crate) allow_other: bool,
    #[command(flatten)]
    pub(crate) store: StoreAccessArgs,
}

// Options that read a store with the recovery kit instead of through the controllers.
#[derive(Debug, Clone, Args)]
pub(crate) struct StoreAccessArgs {
    /// Read this store without a controller: a directory or URL.
    #[arg(long, value_name = "STORE", requires = "kit")]
    pub(crate) from: Option<String>,
    /// With --from: the recovery kit file.
    #[arg(long, requires = "from")]
    pub(crate) kit: Option<PathBuf>,
    /// With --from, for a bucket or SSH server: the credentials file.
    #[arg(long, value_name = "FILE", requires = "from")]
    pub(crate) credentials: Option<PathBuf>,
    /// With --from, for a bucket with locks: read the locked versions.
    #[arg(long, requires = "credentials")]
    pub(crate) locked: bool,
}

/// Follow, finish or resume an instant restore on this host.
#[derive(Debug, Subcommand)]
pub(crate) enum InstantCommand {
    /// Show how much must still be fetched.
    ///
    /// Exits with 1 if the restore is interrupted or cannot fetch.
    #[command(after_help = STATUS_EXAMPLES)]
    Status {
        /// The data directory.
        dir: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Wait until everything is fetched, and restart the server without the mount.
    #[command(after_help = FINISH_EXAMPLES)]
    Finish {
        /// The data directory.
        dir: PathBuf,
    },
    /// Mount the directory again and start its server, after a crash, reboot or stop.
    #[command(after_help = RESUME_EXAMPLES)]
    Resume {
        /// The data directory.
        dir: PathBuf,
        #[command(flatten)]
        store: StoreAccessArgs,
    },
    /// Shut down the server, and remove the mount. No data is deleted.
    #[command(after_help = STOP_EXAMPLES)]
    Stop {
        /// The data directory.
        dir: PathBuf,
    },
    /// Run the background process; started by `restore --instant` and `instant resume`.
    #[command(hide = true)]
    Serve {
        /// The data directory.
        dir: PathBuf,
        #[command(flatten)]
        store: StoreAccessArgs,
    },
    /// Kill the server if the background process dies; started by that process.
    #[command(hide = true)]
    Guard {
        /// The data directory.
        dir: PathBuf,
    },
}
