//! `key`: rotation of vault keys.

use super::{OutputArgs, duration, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Prove that a copy of the recovery kit exists elsewhere.
    ///
    /// Checks that the copy decrypts every vault. Until then, `status` and `doctor` report a problem.
    #[command(
        after_help = "Examples:\n  holdfastctl key confirm-kit /media/usb/kit.txt\n  ssh root@backup1 holdfastctl key confirm-kit - <kit.txt"
    )]
    ConfirmKit {
        /// The copy on another disk, or - to paste it or to read it from standard input.
        copy: std::path::PathBuf,
    },
    /// Remove the keys to all backups from this host.
    ///
    /// Deletes the confirmed recovery kit, and encrypts your keys with a passphrase. Commands that read backups or add hosts
    /// then ask for it, or read the file in HOLDFAST_PASSPHRASE_FILE. Repeat the command to change the passphrase.
    #[command(after_help = "Example:\n  holdfastctl key lock")]
    Lock {
        /// File with the new passphrase, or - for standard input [default: ask].
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<std::path::PathBuf>,
    },
    /// Encrypt a vault's new data with a new key.
    ///
    /// Every agent of the vault receives the key, so delete compromised agents first. Existing data is not encrypted
    /// again. Exits with 3 if an agent has not switched to the new key yet.
    #[command(after_help = examples::KEY_ROTATE)]
    Rotate(KeyArgs),
    /// Send a vault's current keys to its agents again.
    ///
    /// Completes an interrupted rotation. Exits with 3 if an agent has not switched to the current key yet.
    Distribute(KeyArgs),
    /// Show which key epoch each agent uses.
    ///
    /// Exits with 4 if an agent does not use its vault's current key, or if your own keys are outdated.
    Status {
        /// Name of the vault [default: all vaults].
        vault: Option<Name>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// Name of the vault.
    pub(crate) vault: Name,
    /// How long to wait for connected agents to confirm the key.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
