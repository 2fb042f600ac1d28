//! Reads secrets and answers from the terminal or from files. Secrets are never taken from arguments.

use holdfast_core::{
    ErrorKind, Fault, Result,
    fault::{invalid, io},
    message, text,
};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::{
    fs::File,
    io::{BufRead as _, IsTerminal as _, Read as _, Write as _, stderr, stdin},
    path::Path,
};
use zeroize::Zeroizing;

/// Maximum size of an input, in bytes.
const INPUT_MAX: u64 = 16 * 1024;

pub(crate) fn is_interactive() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// Asks a question whose default answer is no, on standard error.
pub(crate) async fn confirm(question: &str) -> bool {
    write!(stderr(), "{question} [y/N] ").is_ok() && consent().await.unwrap_or(false)
}

/// Fails unless `yes` is set or the user agrees at a terminal.
pub(crate) async fn require_consent(yes: bool, question: &str) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !stdin().is_terminal() {
        return Err(invalid("nothing was changed, because this needs confirmation")
            .with_hint("repeat the command with --yes"));
    }
    message!("{question} [y/N]");
    if consent().await.map_err(io("read the answer"))? {
        return Ok(());
    }
    Err(Fault::new(ErrorKind::Interrupted, "nothing was changed"))
}

/// Waits for the answer to a question whose default answer is no. Dropping the future abandons the question.
pub(crate) async fn consent() -> std::io::Result<bool> {
    let (answer, answered) = tokio::sync::oneshot::channel();
    // Use a plain thread, because the runtime would wait for its own blocking threads after Ctrl-C.
    std::thread::spawn(move || answer.send(read_consent()));
    answered.await.map_err(std::io::Error::other)?
}

fn read_consent() -> std::io::Result<bool> {
    let mut line = String::new();
    stdin().lock().take(INPUT_MAX).read_line(&mut line)?;
    Ok(matches!(line.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Reads a secret from the file that `option` specified, from standard input for `-`, or else from the terminal. Errors
/// omit the file's name, because the secret itself may have been passed by mistake.
pub(crate) fn secret(label: &str, option: &str, file: Option<&Path>) -> Result<Zeroizing<String>> {
    let bytes = match file {
        Some(path) if path != Path::new("-") => File::open(path).and_then(read_all),
        _ if stdin().is_terminal() => {
            let (initial, rest) = label.split_at_checked(1).unwrap_or_default();
            ask_hidden(&format!("{}{rest}: ", initial.to_uppercase()))
        }
        Some(_) => read_all(stdin()),
        None => {
            return Err(invalid(format!("the {label} is required"))
                .with_hint(format!("use {option} FILE, or {option} - for standard input")));
        }
    };
    let bytes = bytes.map_err(io(format!("read the {label} from {option}")))?;
    let decoded = text::decode(&bytes).map_err(|error| invalid(format!("{option}: {error}")))?;
    let decoded = Zeroizing::new(decoded.into_owned());
    // Spaces may be part of a password.
    let line = decoded.trim_matches(['\r', '\n']);
    if line.trim().is_empty() || line.contains('\n') || bytes.len() as u64 >= INPUT_MAX {
        return Err(invalid(format!(
            "{option}: expected one line that contains only the {label}"
        )));
    }
    Ok(Zeroizing::new(line.to_owned()))
}

pub(crate) fn read_all(input: impl std::io::Read) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let mut bytes = Zeroizing::new(Vec::new());
    input.take(INPUT_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn ask(prompt: &str) -> std::io::Result<Zeroizing<Vec<u8>>> {
    stderr().write_all(prompt.as_bytes())?;
    let mut line = Zeroizing::new(Vec::new());
    stdin().lock().take(INPUT_MAX).read_until(b'\n', &mut line)?;
    Ok(line)
}

fn ask_hidden(prompt: &str) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let original = tcgetattr(stdin())?;
    let mut hidden = original.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    hidden.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(stdin(), OptionalActions::Now, &hidden)?;
    let line = ask(prompt);
    // Discard further pasted lines, which would otherwise reach the shell.
    tcsetattr(stdin(), OptionalActions::Flush, &original)?;
    line
}
