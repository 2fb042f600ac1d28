//! One result of `check`.

/// Something that is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// What it concerns: a setting, a path, a right.
    pub what: String,
    /// Why that is wrong.
    pub why: String,
    /// What to type, and where.
    pub fix: String,
}
