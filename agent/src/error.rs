//! What can go wrong in an agent.

use holdfast_core::{ErrorKind, HasKind};
use holdfast_net::{Fault, NetError};
use holdfast_postgres::PgError;
use holdfast_repo::RepoError;
use holdfast_restore::RestoreError;
use std::path::{Path, PathBuf};

/// The result of anything here.
pub type Result<T, E = AgentError> = std::result::Result<T, E>;

/// Errors of the agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The operating system refused something about a path.
    #[error("{action} {path}: {source}")]
    Io {
        /// Present-tense verb, for example "open".
        action: &'static str,
        /// What it was done to.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The configuration or an argument is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The agent's own configuration does not allow it.
    #[error("{0}")]
    NotAllowed(String),
    /// A controller refused or failed.
    #[error(transparent)]
    Remote(#[from] Fault),
    /// The network or an identity.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A command or hook from `agent.toml`.
    #[error(transparent)]
    Command(#[from] holdfast_restore::command::CommandError),
    /// The engine.
    #[error(transparent)]
    Repo(#[from] RepoError),
    /// A PostgreSQL server refused, failed or is away.
    #[error("{action}: {message}")]
    Server {
        /// Present-tense verb, for example "connect to the PostgreSQL server".
        action: &'static str,
        /// What it said, and what helps.
        message: String,
        /// What kind of refusal that is.
        kind: ErrorKind,
    },
    /// Files of a PostgreSQL cluster, or what its server said.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// A PostgreSQL dump.
    #[error(transparent)]
    Dump(#[from] holdfast_dump::DumpError),
    /// A Kubernetes cluster.
    #[error(transparent)]
    Kubernetes(#[from] holdfast_kubernetes::KubeError),
    /// A Redis server or its files.
    #[error(transparent)]
    Redis(#[from] holdfast_redis::RedisError),
    /// Someone asked to stop.
    #[error("stopped early: {0}")]
    Interrupted(String),
    /// A defect of ours.
    #[error("internal error: {0}")]
    Internal(String),
}

impl HasKind for AgentError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Io { source, .. } => ErrorKind::of_io(source),
            Self::Invalid(_) => ErrorKind::Invalid,
            Self::NotAllowed(_) => ErrorKind::Denied,
            Self::Remote(fault) => fault.kind,
            Self::Net(error) => error.kind(),
            Self::Command(error) => error.kind,
            Self::Repo(error) => error.kind(),
            Self::Server { kind, .. } => *kind,
            Self::Dump(error) => error.kind(),
            Self::Kubernetes(error) => error.kind(),
            Self::Postgres(error) => error.kind(),
            Self::Redis(error) => error.kind(),
            Self::Interrupted(_) => ErrorKind::Interrupted,
            Self::Internal(_) => ErrorKind::Internal,
        }
    }

    fn hint(&self) -> Option<String> {
        match self {
            Self::Remote(fault) => fault.hint.clone(),
            Self::Net(error) => error.hint(),
            _ => None,
        }
    }
}

impl AgentError {
    /// Controllers that could not be reached interrupt a run, and say nothing of its source: it is tried again.
    pub(crate) fn or_interruption(self) -> Self {
        match &self {
            Self::Remote(fault) if fault.kind.is_transient() && !fault.is_answer => {
                Self::Interrupted(fault.to_string())
            }
            Self::Net(error) if error.kind().is_transient() => Self::Interrupted(error.to_string()),
            _ => self,
        }
    }

    /// For `map_err` on I/O.
    pub(crate) fn io<E: Into<std::io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> Self {
        move |source| Self::Io {
            action,
            path: path.to_owned(),
            source: source.into(),
        }
    }
}

pub(crate) fn lift(error: RestoreError) -> AgentError {
    AgentError::Remote(Fault::new(error.kind(), error.to_string()))
}

/// An error with what to do about it: whoever reads it sits elsewhere.
pub(crate) fn explained(error: RestoreError) -> AgentError {
    let Some(hint) = error.hint() else {
        return lift(error);
    };
    AgentError::Remote(Fault::new(error.kind(), format!("{error}; {hint}")))
}
