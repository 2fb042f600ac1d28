//! A list of steps, each with its description and its action. The preview, the dry run and the execution share it.

use super::{Options, invalid, refusal};
use futures::future::LocalBoxFuture;
use holdfast_core::{Fault, Result, escape_lines, fault, report};
use std::io::{BufRead as _, IsTerminal as _, Read as _, stdin};

/// Maximum length of the answer to a question.
const ANSWER_MAX: u64 = 64;

/// The steps and notes of one run.
pub struct Plan<'a> {
    title: String,
    steps: Vec<(String, LocalBoxFuture<'a, Result<()>>)>,
    notes: Vec<String>,
}

impl<'a> Plan<'a> {
    /// Creates a plan without steps.
    pub fn new(title: impl Into<String>) -> Self {
        Self {
            title: title.into(),
            steps: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Adds a step. The first line of `text` is its summary. `action` does not start before the plan is confirmed.
    pub fn step(&mut self, text: impl Into<String>, action: impl Future<Output = Result<()>> + 'a) {
        self.steps.push((text.into(), Box::pin(action)));
    }

    /// Adds a consequence or limit that the user should know before confirming.
    pub fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    /// Adds the steps and the notes of another plan.
    pub fn append(&mut self, other: Self) {
        self.steps.extend(other.steps);
        self.notes.extend(other.notes);
    }

    /// Shows the plan, and runs it once it is confirmed.
    pub async fn confirm_and_run(self, options: &Options) -> Result<()> {
        self.show();
        if !self.steps.is_empty() && is_confirmed(options)? {
            self.run(options).await?;
        }
        Ok(())
    }

    /// Prints the title, the steps and the notes.
    pub fn show(&self) {
        print(&self.title);
        if self.steps.is_empty() {
            return;
        }
        for (index, (text, _)) in self.steps.iter().enumerate() {
            print(&format!(
                "{:>3}. {}",
                index + 1,
                text.trim_end().replace("\n\n", "\n").replace('\n', "\n       ")
            ));
        }
        for note in &self.notes {
            print(&format!("Note: {note}"));
        }
    }

    /// Runs a plan that is confirmed.
    pub async fn run(self, options: &Options) -> Result<()> {
        print("");
        let count = self.steps.len();
        for (index, (text, action)) in self.steps.into_iter().enumerate() {
            let summary = text.lines().next().unwrap_or_default().trim_end_matches(':');
            print(&format!("[{}/{count}] {summary}", index + 1));
            action.await.map_err(|error| with_next_step(error, options))?;
            #[cfg(debug_assertions)]
            kill_for_test(index + 1);
        }
        Ok(())
    }
}

/// Prints a line that may contain text from a server or a controller.
pub fn print(text: &str) {
    report(&escape_lines(&format!("{text}\n")));
}

/// Whether to run the plans that were shown. Fails if the user declines.
pub fn is_confirmed(options: &Options) -> Result<bool> {
    if options.dry_run {
        print(if options.undo {
            "\nDry run: nothing was changed. The steps were not tried."
        } else {
            "\nDry run: nothing was changed. The controllers would accept this; the steps were not tried."
        });
    } else if !options.yes {
        confirm()?;
    }
    Ok(!options.dry_run)
}

/// Asks a question on the terminal. Any answer but yes counts as no.
pub fn ask(question: &str) -> bool {
    report(&format!("{question} [y/N] "));
    let mut answer = String::new();
    let is_read = stdin().lock().take(ANSWER_MAX).read_line(&mut answer).is_ok();
    is_read && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

fn confirm() -> Result<()> {
    if !stdin().is_terminal() {
        let text = "nothing was changed, because there is no terminal to confirm the plan";
        return Err(invalid(text, "repeat the command with --yes"));
    }
    if ask("\nContinue?") {
        return Ok(());
    }
    Err(fault::interrupted("nothing was changed"))
}

fn with_next_step(error: Fault, options: &Options) -> Fault {
    let alternative = if options.undo {
        ""
    } else {
        ", or add --undo to remove its changes"
    };
    let next = error
        .hint
        .clone()
        .unwrap_or_else(|| format!("correct this and repeat the command{alternative}"));
    refusal(error.kind, error.to_string(), next)
}

#[cfg(debug_assertions)]
fn kill_for_test(step: usize) {
    use rustix::process::{Signal, getpid, kill_process};
    if std::env::var("HOLDFAST_TEST_KILL_AFTER_STEP").is_ok_and(|value| value.parse() == Ok(step)) {
        let _ = kill_process(getpid(), Signal::KILL);
    }
}
