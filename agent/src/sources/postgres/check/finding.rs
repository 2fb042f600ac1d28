//! The type in which `check` reports a problem of a PostgreSQL server.

/// A problem and its fix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The subject of the problem: a setting, a path or a privilege.
    pub what: String,
    /// A description of the problem.
    pub why: String,
    /// The commands that fix the problem, and where to run them.
    pub fix: String,
}
