//! What a source kind implements for `holdfastctl`.

mod arguments;
mod dump;
mod kubernetes;

pub use arguments::{GitArgs, ServerArgs};
pub use dump::DumpArgs;
pub use kubernetes::{ExistingPolicy, KubernetesArgs};

/// The restores and searches of a source kind on the operator's machine.
pub trait ClientDriver: Sync {}
