//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

/// Exported by `restore`.
pub(crate) mod in_restore {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::restore::{
        RecoveryPath as Way, SpaceShortfall as Lack, StartMode as Begin, find_recovery_path as way,
    };
}

/// Exported by `restore::scratch_settings`.
pub(crate) mod in_scratch_settings {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use holdfast_core::shell::quoted as shell_word;
}
