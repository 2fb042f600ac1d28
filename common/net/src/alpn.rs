//! The protocols that a client and a controller can agree on in the TLS handshake.

pub(crate) const HTTP2: &[u8] = b"h2";
/// HTTP/2 with calls for which a database's commits wait.
pub(crate) const COMMITS: &[u8] = b"holdfast-commits";
