//! Aliases that keep released public paths working. Holdfast itself does not use them.

/// Exported by `restore`.
pub(crate) mod in_restore {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::restore::with_spool_hint as beside_tail;

    use crate::{
        error::Result,
        restore::{RecoveryOptions, replay_for},
    };
    use holdfast_restore::replay::ReplayOptions;
    pub use holdfast_restore::replay::StreamReplay as RedisReplay;

    /// [`replay_for`] a Redis source.
    pub fn requested_replay(recovery: &RecoveryOptions) -> Result<Option<ReplayOptions>> {
        replay_for(holdfast_restore::redis::KIND, recovery)
    }
}
