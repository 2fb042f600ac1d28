//! Messages and services of the wire protocol, generated, and the codec that they travel by.

#![forbid(unsafe_code)]

pub mod codec;

/// All definitions with their comments, as an encoded `google.protobuf.FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Version 1 of the protocol.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod v1 {
    tonic::include_proto!("holdfast.v1");
}

#[cfg(test)]
mod tests {
    /// What the first release spoke. Lines are added with each release, never changed: agents and programs of that
    /// release go on calling.
    const RELEASED: &str = include_str!("../released.txt");
    const WIRE: &str = include_str!(concat!(env!("OUT_DIR"), "/wire.txt"));

    #[test]
    fn what_was_released_is_still_spoken() {
        let gone: Vec<&str> = RELEASED
            .lines()
            .filter(|line| !WIRE.lines().any(|now| now == *line))
            .collect();
        assert!(
            RELEASED.lines().count() > 500 && gone.is_empty(),
            "gone or changed: {gone:#?}"
        );
    }
}
