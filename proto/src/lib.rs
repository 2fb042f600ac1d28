//! The generated messages and services of the wire protocol, and their codec.

#![forbid(unsafe_code)]

pub mod codec;
mod finding;
pub mod node_role;
pub mod protocol;
mod states;

pub use states::{group_run_state, job_state};

/// All definitions with their comments, as an encoded `google.protobuf.FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Version 1 of the protocol.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod v1 {
    tonic::include_proto!("holdfast.v1");
}

/// Maximum length of the field `on_behalf_of`, equal to that of an email address.
pub const PERSON_NAME_MAX: usize = 254;

/// Whether `name` is a valid value of the field `on_behalf_of`. Without spaces or control characters, it cannot imitate
/// another part of an audit record.
pub fn is_person_name(name: &str) -> bool {
    (1..=PERSON_NAME_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
}

impl v1::DiscoveredItem {
    /// `KIND:LOCATION`, which identifies the item on its host.
    pub fn key(&self) -> String {
        format!("{}:{}", self.kind, self.location)
    }
}

#[cfg(test)]
mod tests {
    /// The released `ControlService`. A release may add lines but never change one, because users' programs make these
    /// calls.
    const RELEASED: &str = include_str!("../released.txt");
    /// The listing of the current protocol, written by the build script.
    const WIRE: &str = include_str!(concat!(env!("OUT_DIR"), "/wire.txt"));

    #[test]
    fn released_protocol_is_still_supported() {
        let removed: Vec<&str> = RELEASED
            .lines()
            .filter(|line| !WIRE.lines().any(|current| current == *line))
            .collect();
        assert!(
            RELEASED.lines().count() > 500 && removed.is_empty(),
            "removed or changed: {removed:#?}"
        );
    }
}
