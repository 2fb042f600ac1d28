//! Constructors for `Fault`. A fault is reported as one line with the failure and its cause, one line with a hint, and
//! an exit code.
//!
//! There are no generic hints per error kind: a full store needs a different remedy than a full restore target. The
//! code that creates an error knows the remedy, and supplies it through `with_hint` or `HasKind::hint`.

use holdfast_core::{ErrorKind, HasKind};
use holdfast_net::Fault;

/// The result type of this crate.
pub type Result<T, E = Fault> = std::result::Result<T, E>;

/// A fault of the given kind.
pub fn fault(kind: ErrorKind, message: impl Into<String>) -> Fault {
    Fault::new(kind, message)
}

/// A fault for invalid input from the caller.
pub fn invalid(message: impl Into<String>) -> Fault {
    fault(ErrorKind::Invalid, message)
}

/// Converts another crate's error, keeping its kind, message and hint.
pub fn lift<E: HasKind>(error: E) -> Fault {
    Fault {
        kind: error.kind(),
        message: error.to_string(),
        hint: error.hint(),
        is_answer: false,
    }
}

/// Returns a converter for I/O errors that prefixes the message with `action`.
pub fn io(action: impl Into<String>) -> impl FnOnce(std::io::Error) -> Fault {
    let action = action.into();
    move |error| Fault::new(ErrorKind::of_io(&error), format!("{action}: {error}"))
}

/// Converts any error into an `Invalid` fault.
pub fn lift_display<E: std::fmt::Display>(error: E) -> Fault {
    invalid(error.to_string())
}
