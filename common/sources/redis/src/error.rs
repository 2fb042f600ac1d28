//! The error type of all Redis code. Error messages reach the controllers, so they never contain keys, values or passwords.

use holdfast_core::{ErrorKind, HasKind, fault::Origin};
use holdfast_restore::RestoreError;
use std::io;

/// Result with [`RedisError`].
pub type Result<T, E = RedisError> = std::result::Result<T, E>;

/// A failed operation on a Redis server or its files.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RedisError {
    /// The server sent an error reply. The connection remains usable.
    #[error("{server} rejected {command}: {code} {detail}")]
    Rejected {
        /// The server's address.
        server: String,
        /// The command name, without arguments.
        command: String,
        /// The first word of the reply, such as `NOPERM`.
        code: String,
        /// The explanation, without quoted arguments.
        detail: String,
    },
    /// Any other failure.
    #[error("{1}")]
    Other(ErrorKind, String),
}

impl RedisError {
    /// An error of the given kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::Other(kind, message.into())
    }

    /// An error for a request, a server or a format that is not supported.
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unsupported, message)
    }

    /// An error for a request that conflicts with the current state.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    /// An error for an object that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    /// The error of a cancelled operation.
    pub fn cancelled() -> Self {
        Self::new(ErrorKind::Interrupted, "the operation was cancelled")
    }

    /// An error for invalid settings or arguments.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// An error for damaged data.
    pub fn corrupt(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Corrupt, message)
    }

    /// The error for a server's error reply, without the arguments that the reply quotes.
    pub fn rejected(server: &str, command: &str, code: &str, detail: &str) -> Self {
        let detail = match code {
            _ if command == "AUTH" => "(check the user name and the password file)",
            "NOAUTH" => "(the server requires a password; specify a password file)",
            "NOPERM" => "(grant the ACL user this command and its keys)",
            "OOM" => "(the server has reached maxmemory; raise it, or delete keys)",
            // Servers quote the arguments of a rejected command, so drop everything from the first quote.
            _ => detail.split(['\'', '`', '"']).next().unwrap_or_default().trim(),
        };
        Self::Rejected {
            server: server.into(),
            command: command.into(),
            code: code.into(),
            detail: detail.into(),
        }
    }

    /// The error code, if the server rejected a command.
    pub fn code(&self) -> Option<&str> {
        match self {
            Self::Rejected { code, .. } => Some(code),
            Self::Other(..) => None,
        }
    }

    /// Appends advice to the message.
    #[must_use]
    pub fn with_advice(self, advice: &str) -> Self {
        Self::new(self.kind(), format!("{self}; {advice}"))
    }
}

impl From<RedisError> for RestoreError {
    fn from(error: RedisError) -> Self {
        Self::Fault(error.into())
    }
}

impl HasKind for RedisError {
    fn origin(&self) -> Origin {
        Origin::External
    }

    fn kind(&self) -> ErrorKind {
        match self {
            Self::Other(kind, _) => *kind,
            Self::Rejected { code, .. } => match code.as_str() {
                "NOAUTH" | "WRONGPASS" | "NOPERM" | "DENIED" => ErrorKind::Denied,
                "ERR" => ErrorKind::Unsupported,
                _ => ErrorKind::Unavailable,
            },
        }
    }
}

impl From<RedisError> for io::Error {
    fn from(error: RedisError) -> Self {
        Self::other(error)
    }
}

impl From<io::Error> for RedisError {
    fn from(error: io::Error) -> Self {
        error
            .downcast()
            .unwrap_or_else(|error| Self::new(ErrorKind::of_io(&error), error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_echoed_by_a_server_are_removed() {
        for (command, code, detail) in [
            ("AUTH", "ERR", "bad password secret"),
            (
                "DUMP",
                "ERR",
                "unknown command 'DUMP', with args beginning with: 'secret'",
            ),
            ("DUMP", "NOPERM", "no access to the key secret"),
        ] {
            let text = RedisError::rejected("host", command, code, detail).to_string();
            assert!(text.contains(command) && !text.contains("secret"), "{text}");
        }
    }
}
