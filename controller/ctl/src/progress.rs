//! Displays progress on standard error, if it is a terminal.

use crate::output::{bytes, count_of};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::{sync::Arc, time::Duration};

/// How often a `Ticker` reads its counters.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// A progress line. It is hidden if standard error is not a terminal.
pub(crate) struct Progress(ProgressBar);

impl Progress {
    pub(crate) fn new() -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
            bar.set_style(style);
        }
        Self(bar)
    }

    /// Updates the line. `done` and `total` are in bytes; a `total` of 0 means that the total is unknown.
    pub(crate) fn show(&self, phase: &str, files: u64, done: u64, total: u64) {
        self.show_with_file_total(phase, files, 0, done, total);
    }

    /// Like `show`, but also shows the total number of files.
    pub(crate) fn show_with_file_total(
        &self,
        phase: &str,
        files: u64,
        files_total: u64,
        done: u64,
        total: u64,
    ) {
        let seconds = self.0.elapsed().as_secs_f64();
        self.0
            .set_message(line(phase, files, files_total, done, total, seconds));
        self.0.tick();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Periodically displays counters that other tasks update, until it is dropped.
pub(crate) struct Ticker(tokio::task::JoinHandle<()>);

impl Ticker {
    /// Starts the display. Must be called within the Tokio runtime.
    pub(crate) fn start(phase: &'static str, counters: Arc<holdfast_restore::Progress>) -> Self {
        Self(tokio::spawn(async move {
            let line = Progress::new();
            let mut ticks = tokio::time::interval(REFRESH_INTERVAL);
            loop {
                ticks.tick().await;
                let ((files, files_total), (done, total)) = (counters.files(), counters.bytes());
                line.show_with_file_total(phase, files, files_total, done, total);
            }
        }))
    }

    /// Stops the display and waits until the line is cleared.
    pub(crate) async fn stop(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn line(phase: &str, files: u64, files_total: u64, done: u64, total: u64, seconds: f64) -> String {
    let files = if files_total > files {
        format!("{files} of {}", count_of(files_total, "file"))
    } else {
        count_of(files, "file")
    };
    let mut text = format!("{phase}: {files}, {}", bytes(done));
    if total > done {
        text.push_str(&format!(" of about {}", bytes(total)));
    }
    if seconds >= 1.0 && done > 0 {
        let rate = done as f64 / seconds;
        text.push_str(&format!(", {}/s", bytes(rate as u64)));
        if total > done {
            text.push_str(&format!(
                ", {} left",
                format_remaining((total - done) as f64 / rate)
            ));
        }
    }
    text
}

/// Formats the remaining time coarsely, because it is an estimate.
fn format_remaining(seconds: f64) -> String {
    let seconds = seconds as u64;
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_estimate_are_shown_only_when_meaningful() {
        assert_eq!(line("walk", 3, 0, 0, 0, 10.0), "walk: 3 files, 0 B");
        let text = line("upload", 3, 0, 1 << 20, 3 << 20, 2.0);
        assert_eq!(
            text,
            "upload: 3 files, 1.0 MiB of about 3.0 MiB, 512.0 KiB/s, 4 s left"
        );
        assert_eq!(line("upload", 3, 0, 2048, 1024, 0.5), "upload: 3 files, 2.0 KiB");
        assert_eq!(line("restore", 3, 9, 0, 0, 0.5), "restore: 3 of 9 files, 0 B");
        assert_eq!(
            (
                format_remaining(59.7),
                format_remaining(125.0),
                format_remaining(7384.0)
            ),
            ("59 s".into(), "2 min".into(), "2 h 3 min".into())
        );
    }
}
