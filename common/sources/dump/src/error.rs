//! Errors. Their text reaches the controllers, so it contains no rows, addresses or passwords.

pub(crate) mod failure;

use crate::error::failure::Failure;
use holdfast_core::{Code, ErrorKind, HasKind, fault::Origin};
use holdfast_restore::RestoreError;
use std::io;

/// Result with [`DumpError`].
pub type Result<T, E = DumpError> = std::result::Result<T, E>;

/// Maximum number of a program's error lines that are reported.
const LINES_MAX: usize = 3;
/// Maximum number of characters that are reported of each line.
const LINE_LEN_MAX: usize = 300;

/// The line that a parallel `pg_restore` adds to any error.
const WORKER_FAILED: &str = "a worker process died unexpectedly";
/// Starts PostgreSQL's error about a role that does not exist.
const MISSING_ROLE: &str = "ERROR:  role \"";

/// Known causes of errors: a phrase in the program's message, the error kind, and advice, which may be empty. The
/// programs report causes only as text. The first match applies.
const CAUSES: &[(&str, ErrorKind, &str)] = &[
    (
        "conflict with recovery",
        ErrorKind::Unavailable,
        "on the standby, set hot_standby_feedback = on and raise max_standby_streaming_delay, or dump the primary",
    ),
    (
        "Peer authentication failed",
        ErrorKind::Denied,
        "map this operating system user to the role in pg_ident.conf, or use a password file",
    ),
    (
        "authentication failed",
        ErrorKind::Denied,
        "check the user and the password file",
    ),
    (
        "no password supplied",
        ErrorKind::Denied,
        "specify a password file",
    ),
    (
        "does not match host name",
        ErrorKind::Denied,
        "set host to a name in the certificate and hostaddr to the address, or use sslmode=verify-ca",
    ),
    (
        "certificate",
        ErrorKind::Denied,
        "check the host name and the CA file",
    ),
    (
        "does not support SSL",
        ErrorKind::Denied,
        "enable TLS on the server, or add sslmode=disable to the connection",
    ),
    ("pg_hba.conf", ErrorKind::Denied, ""),
    (
        "permission denied to create extension",
        ErrorKind::Denied,
        "ask a superuser to create it",
    ),
    ("permission denied", ErrorKind::Denied, ""),
    (
        "is not allow-listed",
        ErrorKind::Unsupported,
        "add the extension to the server parameter azure.extensions",
    ),
    (
        "can only create extension in database",
        ErrorKind::Unsupported,
        "pg_cron and its jobs can be restored only into the database that cron.database_name specifies",
    ),
    (
        "invalid input syntax for type money",
        ErrorKind::Unsupported,
        "this dump needs the lc_monetary of its source; restore the database into a server with that setting, or take a new dump",
    ),
    (
        MISSING_ROLE,
        ErrorKind::Conflict,
        "create the role on the target; --no-owner omits owners and privileges, but not policies",
    ),
    ("No space left", ErrorKind::NoSpace, ""),
    ("quota exceeded", ErrorKind::NoSpace, ""),
    ("out of memory", ErrorKind::Unavailable, ""),
    ("shared memory", ErrorKind::Unavailable, ""),
    ("Input/output error", ErrorKind::Unavailable, ""),
    (
        "shared_preload_libraries",
        ErrorKind::Unsupported,
        "restore the whole database or cluster into a server that preloads the library",
    ),
    (
        "extension",
        ErrorKind::Unsupported,
        "install the extension for the server that loads the dump",
    ),
    (
        "could not access file",
        ErrorKind::Unsupported,
        "install the library for the server that loads the data",
    ),
    ("security label provider", ErrorKind::Unsupported, ""),
    (
        "locale",
        ErrorKind::Unsupported,
        "install the locale for the server that loads the dump",
    ),
    ("timeout", ErrorKind::Timeout, ""),
    ("connection", ErrorKind::Unavailable, ""),
    ("FATAL:", ErrorKind::Unavailable, ""),
];

/// A failed operation.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct DumpError {
    kind: ErrorKind,
    message: String,
    code: Option<Code>,
    /// The table that another session has locked or changed, if that stopped a dump.
    contested_table: Option<Box<str>>,
    /// Whether a program reported an error that no known property of the host or connection explains.
    is_unexplained: bool,
    /// The statements that failed, if the program continued after each and finished.
    failures: Vec<Failure>,
    /// The arguments with which a repetition of the command would continue.
    arguments: Vec<String>,
    /// Whether a part of the work is committed, and only a repetition of the command completes it.
    is_unfinished: bool,
}

impl DumpError {
    /// An error of the given kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            code: None,
            contested_table: None,
            is_unexplained: false,
            failures: Vec::new(),
            arguments: Vec::new(),
            is_unfinished: false,
        }
    }

    /// An error for a request, a server or a format that is not supported.
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unsupported, message)
    }

    /// An error for a case that the user must decide. `arguments` state the proposed decision.
    pub(crate) fn undecided(message: String, arguments: Vec<String>) -> Self {
        Self {
            arguments,
            ..Self::unsupported(message)
        }
    }

    /// The arguments of the proposed decision, if there is one.
    pub fn arguments(&self) -> &[String] {
        &self.arguments
    }

    pub(crate) fn unfinished(self) -> Self {
        Self {
            is_unfinished: true,
            ..self
        }
    }

    /// Whether a part of the work is committed, and only a repetition of the command completes it.
    pub fn is_unfinished(&self) -> bool {
        self.is_unfinished
    }

    /// An error for a request that conflicts with the current state.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    /// An error for an object that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    /// An error for a failure that may be temporary.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    /// An error in a request or in settings.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// The error of a cancelled operation.
    pub fn cancelled() -> Self {
        Self::new(ErrorKind::Interrupted, "the operation was cancelled")
    }

    /// Prefixes the message with the operation that failed.
    #[must_use]
    pub fn context(self, context: impl std::fmt::Display) -> Self {
        let message = format!("{context}: {}", self.message);
        Self { message, ..self }
    }

    /// Appends advice to the message.
    #[must_use]
    pub fn advise(self, advice: impl std::fmt::Display) -> Self {
        let message = format!("{}; {advice}", self.message);
        Self { message, ..self }
    }

    /// Returns `Err` for a cancellation, which must be passed on, and `Ok` with any other error, which the caller
    /// tolerates.
    pub(crate) fn unless_cancelled(self) -> Result<Self> {
        if self.kind == ErrorKind::Interrupted {
            Err(self)
        } else {
            Ok(self)
        }
    }

    /// Sets the code by which callers recognise the error.
    #[must_use]
    pub fn with_code(self, code: Code) -> Self {
        Self {
            code: Some(code),
            ..self
        }
    }

    pub(crate) fn with_contested_table(self, table: &str) -> Self {
        Self {
            contested_table: Some(table.into()),
            ..self
        }
    }

    pub(crate) fn contested_table(&self) -> Option<&str> {
        self.contested_table.as_deref()
    }

    pub(crate) fn with_failures(self, failures: Vec<Failure>) -> Self {
        Self { failures, ..self }
    }

    /// The statements that failed, or this error if the program did not finish.
    pub(crate) fn into_failures(self) -> Result<Vec<Failure>> {
        if self.failures.is_empty() {
            Err(self)
        } else {
            Ok(self.failures)
        }
    }

    /// For test restores: turns an error that the host does not explain into `Corrupt`, because the dump is then
    /// unusable.
    #[must_use]
    pub fn blaming_dump(self) -> Self {
        let kind = if self.is_unexplained {
            ErrorKind::Corrupt
        } else {
            self.kind
        };
        Self { kind, ..self }
    }

    /// Extracts the error from a program's standard error output, without details, statements and the `hidden` phrases.
    pub(crate) fn from_stderr(program: &str, stderr: &str, hidden: &[String]) -> Option<Self> {
        let mut lines: Vec<String> = stderr.lines().filter_map(error_text).take(LINES_MAX).collect();
        if lines.is_empty() {
            return None;
        }
        if lines.iter().any(|line| line != WORKER_FAILED) {
            lines.retain(|line| line != WORKER_FAILED);
        }
        let text = hidden.iter().fold(lines.join("; "), |text, phrase| {
            let is_user = phrase.starts_with("user ");
            text.replace(
                phrase,
                if is_user {
                    "the configured user"
                } else {
                    "(as configured)"
                },
            )
        });
        // Blank out quoted text, which is every second piece, so that a name such as "certificates" does not select a
        // cause.
        let unquoted = text.split('"').step_by(2).collect::<Vec<_>>().join("\"\"");
        let cause = CAUSES.iter().find(|(phrase, ..)| unquoted.contains(phrase));
        let advice = match cause {
            Some(&(_, _, advice)) => (!advice.is_empty()).then(|| advice.to_owned()),
            None if text.contains("does not exist") => search_path_advice(stderr),
            None => None,
        };
        Some(Self {
            kind: cause.map_or(ErrorKind::Io, |(_, kind, _)| *kind),
            message: format!(
                "{program} failed: {text}{}",
                advice.map_or_else(String::new, |advice| format!("; {advice}"))
            ),
            code: cause.and_then(|(phrase, ..)| (*phrase == MISSING_ROLE).then_some(Code::NeedsNoOwner)),
            contested_table: None,
            is_unexplained: cause.is_none(),
            failures: Vec::new(),
            arguments: Vec::new(),
            is_unfinished: false,
        })
    }
}

/// Names the function in which an object was not found. A dump is loaded with an empty search path.
fn search_path_advice(stderr: &str) -> Option<String> {
    let function = stderr.lines().find_map(|line| {
        let context = line.strip_prefix("CONTEXT:  ").unwrap_or(line);
        let name = (context.strip_prefix("SQL function \"")).or(context.strip_prefix("PL/pgSQL function "))?;
        name.split(['"', '(']).next()
    })?;
    Some(format!(
        "the function {:?} probably uses a name without its schema; restore with `--search-path public` or the \
         schemas that it needs, and correct the original with ALTER FUNCTION ... SET search_path",
        function.chars().take(LINE_LEN_MAX).collect::<String>()
    ))
}

/// Extracts the error message from one line of standard error output, without addresses and values.
fn error_text(line: &str) -> Option<String> {
    // Other lines continue a statement or a row.
    if !line.starts_with("pg_") && !line.starts_with("psql:") {
        return None;
    }
    let start = ["ERROR:", "FATAL:"].iter().find_map(|level| line.find(level));
    let text = match (start, line.split_once(": error: ")) {
        (Some(start), _) => line.get(start..)?.to_owned(),
        (None, Some((_, text))) => match text.split_once(" failed: ") {
            Some((address, reason)) if address.starts_with("connection to") => {
                format!("connection failed: {reason}")
            }
            _ => text.to_owned(),
        },
        (None, None) => return None,
    };
    // Cut off the row value that follows in messages such as `invalid input syntax for type integer: "x"`.
    Some(text.split(": \"").next()?.chars().take(LINE_LEN_MAX).collect())
}

impl From<DumpError> for RestoreError {
    fn from(error: DumpError) -> Self {
        Self::Fault(error.into())
    }
}

impl HasKind for DumpError {
    fn code(&self) -> Option<Code> {
        self.code
    }

    fn origin(&self) -> Origin {
        Origin::External
    }

    fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<io::Error> for DumpError {
    fn from(error: io::Error) -> Self {
        Self::new(ErrorKind::of_io(&error), error.to_string())
    }
}

/// Number of trailing bytes of standard error that are retained. Warnings can precede the error.
pub(crate) const STDERR_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_omit_rows_and_addresses_and_name_the_remedy() {
        for (stderr, kind, expected) in [
            (
                "pg_restore: error: COPY failed for table \"certificates\": ERROR:  invalid input syntax for type integer: \"secret\"\n\
                 CONTEXT:  COPY t, line 1: ERROR: secret",
                ErrorKind::Corrupt,
                "invalid input syntax",
            ),
            (
                "psql: error: connection to server at \"secret\", port 1 failed: Connection refused",
                ErrorKind::Unavailable,
                "refused",
            ),
            (
                "psql: error: connection to server at \"secret\" failed: FATAL:  password authentication failed for user \"secret\"",
                ErrorKind::Denied,
                "password file",
            ),
            (
                "pg_dump: error: Dumping the contents of table \"t\" failed: PQgetResult() failed.\n\
                 pg_dump: detail: Error message from server: ERROR:  canceling statement due to conflict with recovery",
                ErrorKind::Unavailable,
                "hot_standby_feedback",
            ),
        ] {
            let error = DumpError::from_stderr("program", stderr, &["\"secret\"".into()]).unwrap();
            assert!(
                error.message.contains(expected) && !error.message.contains("secret"),
                "{error}"
            );
            assert_eq!(error.blaming_dump().kind, kind);
        }
    }
}
