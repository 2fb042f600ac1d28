//! Deprecated items that keep the public interface of version 0.1.0 working. Holdfast itself does not use them.

use crate::{Result, database::Archive};

impl Archive<'_> {
    /// Like [`Self::extract_table`], without the notes.
    ///
    /// # Errors
    /// Those of [`Self::extract_table`].
    #[deprecated(since = "0.2.0", note = "use `extract_table`")]
    pub fn restore_table(&self, name: &str, table: &str) -> Result<()> {
        self.extract_table(name, table).map(drop)
    }
}
