//! Prints errors and the client library's notices on standard error.

use holdfast_client::Notices;
use holdfast_core::{Fault, message};

/// Prints the error that ends a command, with its hint.
pub(crate) fn fault(fault: &Fault) {
    // Indent continuation lines, so that quoted text cannot pass for a separate message.
    message!("error: {}", fault.message.trim_end().replace('\n', "\n       "));
    if let Some(hint) = &fault.hint {
        message!("  next: {hint}");
    }
}

/// Prints lines that already begin with their level.
pub(crate) fn lines(lines: &[String]) {
    for line in lines {
        message!("{line}");
    }
}

/// Returns a handler that prints each notice when it occurs.
pub(crate) fn notices() -> Notices {
    Notices::new(|notice| message!("{notice}"))
}
