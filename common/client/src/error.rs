//! How errors end: one line that says what failed and why, one that says what helps in that very case, and an exit code.
//!
//! There is no advice for all errors of a kind: a full disk is another one for a store than for the target of a restore. Who makes an
//! error knows what helps, and says so with `with_hint`, or in `HasKind::hint` of its type.

use holdfast_core::{ErrorKind, HasKind};
use holdfast_net::Fault;

/// Result of everything here.
pub type Result<T, E = Fault> = std::result::Result<T, E>;

/// A fault of the given kind.
pub fn fault(kind: ErrorKind, message: impl Into<String>) -> Fault {
    Fault::new(kind, message)
}

/// The caller wrote something that makes no sense.
pub fn invalid(message: impl Into<String>) -> Fault {
    fault(ErrorKind::Invalid, message)
}

/// Takes over an error of another crate: its kind, its text and what it says to do.
pub fn lift<E: HasKind>(error: E) -> Fault {
    Fault {
        kind: error.kind(),
        message: error.to_string(),
        hint: error.hint(),
        is_answer: false,
    }
}

/// Takes over an operating system error.
pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Fault {
    let what = what.into();
    move |error| Fault::new(ErrorKind::of_io(&error), format!("{what}: {error}"))
}

/// Takes over an error that says that the caller wrote something wrong.
pub fn lift_display<E: std::fmt::Display>(error: E) -> Fault {
    invalid(error.to_string())
}
