//! Lets tests hold a program at a chosen step.

use std::path::Path;

/// Whether the file that an environment variable names exists. Always false in release builds.
pub(crate) fn is_paused_by_test(variable: &str) -> bool {
    let file = std::env::var_os(variable).filter(|_| cfg!(debug_assertions));
    file.is_some_and(|file| Path::new(&file).exists())
}
