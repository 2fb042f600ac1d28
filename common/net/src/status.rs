//! Converts between Holdfast errors and gRPC statuses, in both directions.

use holdfast_core::{ErrorKind, Fault, fault::Origin};
use std::{borrow::Borrow, error::Error};
use tonic::{Code, Status, metadata::MetadataValue};

const KIND_KEY: &str = "holdfast-kind";
/// The metadata key of the hint. Its value is binary (`-bin`), because a hint may hold any text.
const HINT_KEY: &str = "holdfast-hint-bin";
const CODE_KEY: &str = "holdfast-code";
/// Maximum length of a message or hint. Statuses are sent in headers, whose size is limited.
const TEXT_MAX: usize = 2 * 1024;

/// The error of a call, before or after its conversion.
pub trait CallError {
    fn into_fault(self) -> Fault;
}

impl CallError for Status {
    fn into_fault(self) -> Fault {
        from_status(self)
    }
}

impl CallError for Fault {
    fn into_fault(self) -> Fault {
        self
    }
}

/// Converts an error to a gRPC status.
pub fn to_status(error: impl Into<Fault>) -> Status {
    let fault = error.into();
    let mut status = to_status_with(fault.kind, &fault.message, fault.hint.as_deref());
    if let Some(code) = fault.code.and_then(|code| code.to_string().parse().ok()) {
        status.metadata_mut().insert(CODE_KEY, code);
    }
    status
}

/// Builds a gRPC status from a kind, a message and an optional hint.
pub fn to_status_with(kind: ErrorKind, message: &str, hint: Option<&str>) -> Status {
    let mut status = Status::new(Code::from_i32(kind.grpc_code()), truncate_text(message));
    status
        .metadata_mut()
        .insert(KIND_KEY, MetadataValue::from_static(kind.as_str()));
    if let Some(hint) = hint {
        status.metadata_mut().insert_bin(
            HINT_KEY,
            MetadataValue::from_bytes(truncate_text(hint).as_bytes()),
        );
    }
    status
}

/// Converts any status to a fault, whether it came from a controller or from the transport.
pub fn from_status(status: impl Borrow<Status>) -> Fault {
    let status = status.borrow();
    let metadata = status.metadata();
    let declared_kind = metadata
        .get(KIND_KEY)
        .and_then(|v| v.to_str().ok())
        .and_then(ErrorKind::from_wire);
    let hint = metadata
        .get_bin(HINT_KEY)
        .and_then(|v| v.to_bytes().ok())
        .and_then(|bytes| String::from_utf8(bytes.to_vec()).ok());
    let kind = declared_kind.unwrap_or_else(|| match status.code() {
        _ if is_revoked(status) => ErrorKind::Denied,
        // The local transport created this status: the connection broke or was closed during the call.
        Code::Unknown | Code::Internal | Code::Cancelled if status.source().is_some() => {
            ErrorKind::Unavailable
        }
        code => ErrorKind::from_grpc_code(code as i32),
    });
    let mut message = match status.message() {
        "" => status.code().description().to_owned(),
        message => message.to_owned(),
    };
    if let Some(source) = status.source() {
        let chain = error_chain(source);
        // The transport's own error adds nothing to a message that already quotes its cause.
        if !message.contains(chain.strip_prefix("transport error: ").unwrap_or(&chain)) {
            message = format!("{message}: {chain}");
        }
    }
    let hint = hint.or_else(|| transport_hint(status, &message));
    Fault {
        kind,
        message,
        hint,
        origin: if metadata.contains_key(KIND_KEY) {
            Origin::Controller
        } else {
            Origin::Local
        },
        code: (metadata.get(CODE_KEY)).and_then(|name| holdfast_core::Code::from_name(name.to_str().ok()?)),
        source: None,
    }
}

/// Whether the server rejected our certificate as revoked. The TLS alert arrives after the handshake, and only its text
/// survives the intermediate layers.
fn is_revoked(status: &Status) -> bool {
    status
        .source()
        .is_some_and(|source| error_chain(source).contains("CertificateRevoked"))
}

/// Returns a hint for a status that came from the transport and not from a controller.
fn transport_hint(status: &Status, message: &str) -> Option<String> {
    let is_from_controller = status.metadata().contains_key(KIND_KEY);
    Some(match status.code() {
        _ if is_from_controller => return None,
        Code::Unimplemented => "the peer does not support this call: upgrade the older of the two programs",
        _ if status.source().is_none() => return None,
        // The server rejects a client certificate after the handshake. Only the alert's text survives the intermediate
        // layers.
        _ if message.contains("CertificateExpired") => {
            "the controller considers this certificate expired or not yet valid: compare `date -u` on both \
             hosts. If the clocks agree, renew an admin certificate with `holdfastctl admin renew --kit FILE`, \
             or join the host again"
        }
        _ if is_revoked(status) => {
            "another host joined under this name, or the agent was deleted; to rejoin this host, move its state \
             directory away and join with a new token: holdfastctl token create NAME (with --replace if the name \
             is in use)"
        }
        // The connection failed for an unknown reason. It may be a certificate error, because the TLS alert's text is
        // lost if the connection closes first.
        _ => {
            "check that the controller is running; on its host: systemctl status holdfast-controller. If it is, \
             compare `date -u` on both hosts"
        }
    }
    .into())
}

/// Formats an error and its causes on one line, omitting causes that the text already contains.
pub fn error_chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        next = cause.source();
    }
    text
}

fn truncate_text(text: &str) -> String {
    let mut end = text.len().min(TEXT_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_round_trip_through_grpc_headers() {
        let fault = Fault::new(ErrorKind::NotFound, "no agent „web1“").with_hint("holdfastctl get agents");
        let fault = fault.with_code(holdfast_core::Code::OutOfScope);
        let status = to_status(fault.clone());
        assert_eq!(status.code(), Code::NotFound);
        let headers = status.into_http::<()>().into_parts().0.headers;
        let received = Status::from_header_map(&headers).unwrap();
        let parts = |fault: Fault| (fault.kind, fault.message, fault.hint, fault.code);
        assert_eq!(from_status(&received).origin, Origin::Controller);
        assert_eq!(parts(from_status(&received)), parts(fault));
    }

    #[test]
    fn bare_statuses_map_to_a_kind_and_long_messages_are_truncated() {
        assert_eq!(
            from_status(Status::permission_denied("no")).kind,
            ErrorKind::Denied
        );
        let status = to_status_with(ErrorKind::Io, &"ä".repeat(5000), None);
        assert!(status.message().len() <= TEXT_MAX);
    }
}
