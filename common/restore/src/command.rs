//! Runs the external commands of hooks, plans and command sources.

mod invocation;
mod process;

pub use invocation::{CommandLine, Environment, Invocation, Isolation};
pub use process::Process;
