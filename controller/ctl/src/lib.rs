//! `holdfastctl`, the command-line client for operators.
//!
//! Data goes to standard output and everything else to standard error. The exit code depends on the error kind. The
//! parsers of user input are public for the fuzz targets (`integration/fuzz`).

#![forbid(unsafe_code)]

mod cli;
mod commands;
mod console;
mod dispatch;
pub mod document;
mod drills;
mod effects;
mod output;
mod progress;
mod prompt;
mod recovery;
mod report;
mod rows;
mod selector;
mod signals;

pub use holdfast_client::address;

use holdfast_client::{cluster, context, keyring};
use holdfast_core::{ErrorKind, fault};
use holdfast_net::{
    telemetry::{self, TelemetryConfig},
    trace,
};
use std::process::ExitCode;
use tracing::Instrument as _;

/// Parses the arguments, runs the command, prints any error and returns the exit code. `--version` prints `version`.
pub fn run(version: &'static str) -> ExitCode {
    let cli = match cli::Cli::from_args(version) {
        Ok(cli) => cli,
        Err(error) => {
            // clap returns `--help` and `--version` as errors, but they are successful.
            let code = if error.use_stderr() {
                ErrorKind::Invalid.exit_code()
            } else {
                0
            };
            let _ = error.print();
            return ExitCode::from(code);
        }
    };
    // Restrict the mode of new files, except for manual pages, which must be readable by all users.
    if !matches!(cli.command, cli::Command::Man(_)) {
        holdfast_core::keep_files_private();
    }
    let serves_mount = matches!(
        cli.command,
        cli::Command::Mount(_)
            | cli::Command::Undo(_)
            | cli::Command::Instant(cli::InstantCommand::Serve { .. })
    );
    if serves_mount {
        holdfast_core::share_heaps();
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            report::fault(&fault::io("start")(e));
            return ExitCode::FAILURE;
        }
    };
    // Commands print their own messages, so log only warnings unless `HOLDFAST_LOG` is set.
    let quiet = TelemetryConfig {
        level: Some("warn".into()),
        ..TelemetryConfig::default()
    };
    let is_console = matches!(cli.command, cli::Command::Console(_));
    let outcome = runtime.block_on(async {
        let guard = telemetry::init_command(&quiet, "holdfastctl")?;
        let outcome = dispatch_traced(cli).await;
        guard.shutdown().await;
        outcome
    });
    if is_console || serves_mount {
        // Leak the runtime: downloads, searches and fetches may still run on other threads, and would panic if its timers
        // stopped.
        std::mem::forget(runtime);
    }
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(fault) => {
            report::fault(&fault);
            ExitCode::from(fault.kind.exit_code())
        }
    }
}

/// Runs the command in a span, which continues the trace in `TRACEPARENT` if that is set.
async fn dispatch_traced(cli: cli::Cli) -> holdfast_core::Result<()> {
    let span = tracing::info_span!("command");
    trace::set_parent(&span, &std::env::var("TRACEPARENT").unwrap_or_default());
    trace::set_name(&span, &cli.name);
    let outcome = Box::pin(dispatch::dispatch(cli)).instrument(span.clone()).await;
    if let Err(fault) = &outcome {
        // The message can contain decrypted file names, so only the kind is exported.
        trace::set_error(&span, fault.kind.as_str(), fault.kind.as_str());
    }
    outcome
}
