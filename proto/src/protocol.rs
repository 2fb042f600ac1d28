//! The protocol number, which agents send in their greeting and all programs with each call. Controllers compare their
//! cluster levels instead.
//!
//! Raise it whenever an earlier program would misunderstand a message, and keep no second form of that message.

use crate::v1::{AgentHello, job_offer::Work};

/// The number of this version.
pub const CURRENT: u32 = 2;
/// The number that stands for version 0.4.0, which sends none. Earlier versions have the number 0.
const VERSION_0_4: u32 = 1;
/// The metadata key with which a client sends its number.
pub const METADATA_KEY: &str = "holdfast-protocol";

/// The number of the agent that sent this greeting.
pub fn of_agent(hello: &AgentHello) -> u32 {
    match hello.protocol {
        0 if hello.version.starts_with("0.4.") => VERSION_0_4,
        number => number,
    }
}

/// The lowest number of an agent that understands a job.
pub fn needed_for(work: &Work) -> u32 {
    match work {
        Work::Backup(_) | Work::Check(_) => VERSION_0_4,
        _ => CURRENT,
    }
}
