//! What a source kind implements for the jobs of an agent.

/// The backups, restores and tests of a source kind on an agent.
pub trait AgentDriver: Sync {}
