//! [`Fault`], the error of every function whose callers only report it, and its constructors.
//!
//! There are no generic hints per error kind: a full store needs a different remedy than a full restore target. The
//! code that creates an error knows the remedy, and supplies it through `with_hint` or `HasKind::hint`.

pub use crate::error::Origin;
use crate::{Code, ErrorKind, HasKind};
use std::{
    error::Error,
    fmt::{self, Display},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A `Result` whose error defaults to [`Fault`].
pub type Result<T, E = Fault> = std::result::Result<T, E>;

/// An error with a kind, which determines the exit code, a message and a next step.
#[derive(Debug, Clone)]
pub struct Fault {
    pub kind: ErrorKind,
    /// What failed, and why.
    pub message: String,
    /// The next thing to try.
    pub hint: Option<String>,
    /// Set if a caller handles this failure specially.
    pub code: Option<Code>,
    pub origin: Origin,
    /// The error from which this one was converted. The message already includes its text.
    pub source: Option<Arc<dyn Error + Send + Sync>>,
}

impl Fault {
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
            hint: None,
            code: None,
            origin: Origin::Local,
            source: None,
        }
    }

    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    #[must_use]
    pub fn with_code(mut self, code: Code) -> Self {
        self.code = Some(code);
        self
    }

    /// Attaches a value by which callers recognise this fault; see [`Self::downcast`].
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(source));
        self
    }

    /// Returns the first error of type `T` among those that caused this fault.
    pub fn downcast<T: Error + 'static>(&self) -> Option<&T> {
        let mut causes = std::iter::successors(self.source(), |&error| error.source());
        causes.find_map(|error| error.downcast_ref())
    }

    /// The operating system's error, if an operation on a path failed.
    pub fn io_error(&self) -> Option<&io::Error> {
        self.downcast::<FileError>().map(|error| &error.source)
    }

    /// The message and the hint as one line.
    pub fn message_with_hint(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.message),
            None => self.message.clone(),
        }
    }
}

impl Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Fault {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(self.source.as_deref()?)
    }
}

impl<E: HasKind + Send + Sync + 'static> From<E> for Fault {
    fn from(error: E) -> Self {
        Self {
            kind: error.kind(),
            message: error.to_string(),
            hint: error.hint(),
            code: error.code(),
            origin: error.origin(),
            source: Some(Arc::new(error)),
        }
    }
}

impl From<rustix::io::Errno> for Fault {
    fn from(errno: rustix::io::Errno) -> Self {
        io_at("use", Path::new(""))(errno)
    }
}

/// An operation on a path failed.
#[derive(Debug, thiserror::Error)]
#[error("{action} {path}: {source}")]
pub struct FileError {
    /// A verb, such as "open".
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl HasKind for FileError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::of_io(&self.source)
    }
}

/// Returns a converter for the error of an operation on `path`.
pub fn io_at<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> Fault {
    move |source| {
        Fault::from(FileError {
            action,
            path: path.to_owned(),
            source: source.into(),
        })
    }
}

/// Returns a converter for I/O errors that prefixes the message with `action`.
pub fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Fault {
    let action = action.into();
    move |error| Fault::new(ErrorKind::of_io(&error), format!("{action}: {error}"))
}

/// The failure of a server or program that is backed up, restored into or called.
pub fn external(kind: ErrorKind, message: impl Display) -> Fault {
    Fault {
        origin: Origin::External,
        ..Fault::new(kind, message)
    }
}

/// An [`external`] failure of an action, such as "connect to the server".
pub fn server(kind: ErrorKind, action: &str, message: impl Display) -> Fault {
    external(kind, format!("{action}: {message}"))
}

/// A request or a setting is invalid.
pub fn invalid(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Invalid, message)
}

pub fn not_found(message: impl Display) -> Fault {
    Fault::new(ErrorKind::NotFound, message)
}

/// A request conflicts with the current state.
pub fn conflict(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Conflict, message)
}

/// The caller lacks permission, or the host's configuration does not allow the operation.
pub fn denied(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Denied, message)
}

/// A check completed and found problems.
pub fn findings(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Findings, message)
}

pub fn unsupported(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Unsupported, message)
}

/// Data is damaged or not authentic.
pub fn corrupt(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Corrupt, message)
}

/// A service does not respond now, but may respond later.
pub fn unavailable(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Unavailable, message)
}

pub fn timeout(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Timeout, message)
}

pub fn interrupted(reason: impl Display) -> Fault {
    Fault::new(ErrorKind::Interrupted, format!("stopped early: {reason}"))
}

pub fn cancelled() -> Fault {
    Fault::new(ErrorKind::Interrupted, "the operation was cancelled")
}

/// A bug in Holdfast.
pub fn internal(message: impl Display) -> Fault {
    Fault::new(ErrorKind::Internal, format!("internal error: {message}"))
}
