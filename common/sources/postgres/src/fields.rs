//! Reads little-endian fields at fixed offsets from PostgreSQL's on-disk structures.

use crate::error::{PgError, malformed};

/// A bounds-checked reader of one structure. `what` names the structure in errors.
pub(crate) struct Fields<'a> {
    what: &'static str,
    bytes: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(crate) const fn new(what: &'static str, bytes: &'a [u8]) -> Self {
        Self { what, bytes }
    }

    pub(crate) const fn malformed(&self, why: &'static str) -> PgError {
        malformed(self.what, why)
    }

    fn array<const N: usize>(&self, at: usize) -> Result<[u8; N], PgError> {
        self.bytes
            .get(at..)
            .and_then(|rest| rest.first_chunk::<N>())
            .copied()
            .ok_or_else(|| self.malformed("it is truncated"))
    }

    pub(crate) fn u16(&self, at: usize) -> Result<u16, PgError> {
        self.array(at).map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&self, at: usize) -> Result<u32, PgError> {
        self.array(at).map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&self, at: usize) -> Result<u64, PgError> {
        self.array(at).map(u64::from_le_bytes)
    }

    pub(crate) fn i64(&self, at: usize) -> Result<i64, PgError> {
        self.array(at).map(i64::from_le_bytes)
    }

    /// Reads a boolean byte, which must be 0 or 1.
    pub(crate) fn flag(&self, at: usize) -> Result<bool, PgError> {
        match self.array(at)? {
            [0] => Ok(false),
            [1] => Ok(true),
            [_] => Err(self.malformed("a flag is neither on nor off")),
        }
    }

    /// Reads a signed 32-bit count, which must not be negative.
    pub(crate) fn count(&self, at: usize) -> Result<u32, PgError> {
        u32::try_from(i32::from_le_bytes(self.array(at)?)).map_err(|_| self.malformed("a count is negative"))
    }
}
