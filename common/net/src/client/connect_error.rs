//! Turns connection failures into errors with a specific message and hint.

use crate::error::NetError;
use rustls::{AlertDescription as Alert, CertificateError, Error as Tls};
use rustls_pki_types::UnixTime;
use std::{io, time::Duration};

const COMPARE_CLOCKS_HINT: &str =
    "compare `date -u` on both hosts, and correct the wrong clock (timedatectl set-ntp true)";
const CHECK_RUNNING_HINT: &str =
    "check that the controller is running; on its host: systemctl status holdfast-controller";

/// Combines the failures of all addresses into one error. A server that answered wrongly is more informative than
/// silent ones, so it determines the kind and hint.
pub(super) fn combined_error(failures: Vec<(&String, NetError)>) -> NetError {
    let texts: Vec<String> = failures
        .iter()
        .map(|(address, error)| format!("{address}: {error}"))
        .collect();
    let text = format!("no controller could be reached ({})", texts.join("; "));
    let mut errors: Vec<NetError> = failures.into_iter().map(|(_, error)| error).collect();
    // Errors from servers sort first.
    errors.sort_by_key(|error| !is_from_server(error));
    let (decisive, hint) = match errors.into_iter().next() {
        Some(NetError::Advised { error, hint }) => (Some(*error), Some(hint)),
        error => (error, None),
    };
    let error = match decisive {
        Some(NetError::Untrusted(_)) => NetError::Untrusted(text),
        Some(NetError::Denied(_)) => NetError::Denied(text),
        Some(NetError::Clock(_)) => NetError::Clock(text),
        Some(NetError::OldGeneration(_)) => NetError::OldGeneration(text),
        _ => NetError::Unavailable(text),
    };
    match hint {
        Some(hint) => error.with_hint(hint),
        None => error,
    }
}

fn is_from_server(error: &NetError) -> bool {
    match error {
        NetError::Advised { error, .. } => is_from_server(error),
        error => !matches!(error, NetError::Unavailable(_) | NetError::OldGeneration(_)),
    }
}

/// The error for a host name that does not resolve.
pub(super) fn lookup_error(address: &str, error: &io::Error) -> NetError {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    NetError::Unavailable(error.to_string()).with_hint(format!(
        "`getent hosts {host}` must return the controller's address on this host: add it to DNS or /etc/hosts"
    ))
}

/// The error for a failure of the network or the remote host.
pub(super) fn socket_error(error: io::Error) -> NetError {
    let hint = match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof => {
            CHECK_RUNNING_HINT
        }
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "there is no route to that address: check the address and this host's network"
        }
        _ => return NetError::Unavailable(error.to_string()),
    };
    NetError::Unavailable(error.to_string()).with_hint(hint)
}

/// The error for a connection attempt that timed out.
pub(super) fn timeout_error(waited: Duration) -> NetError {
    NetError::Unavailable(format!("no response within {} s", waited.as_secs()))
        .with_hint("check that the host is up and that no firewall blocks the port")
}

/// The error for a failed TLS handshake.
pub(super) fn handshake_error(error: io::Error) -> NetError {
    match error.get_ref().and_then(|error| error.downcast_ref::<Tls>()) {
        Some(Tls::InvalidCertificate(reason)) => certificate_error(reason),
        Some(Tls::AlertReceived(Alert::CertificateRevoked)) => {
            NetError::Denied("this host's certificate was revoked or replaced".into())
        }
        Some(Tls::AlertReceived(alert)) => {
            NetError::Untrusted(format!("the server refused the handshake ({alert:?})"))
        }
        Some(Tls::InvalidMessage(_)) => {
            NetError::Untrusted("the server does not use TLS, so it is not a controller".into())
                .with_hint("check the port: it must match `listen` in controller.toml")
        }
        Some(other) => NetError::Untrusted(format!("the TLS handshake failed ({other})")),
        None => socket_error(error),
    }
}

fn certificate_error(reason: &CertificateError) -> NetError {
    let foreign_server = |reason: &str| {
        NetError::Untrusted(format!(
            "the server could not prove that it is a controller of this cluster: {reason}"
        ))
    };
    match reason {
        CertificateError::NotValidYetContext { time, not_before } => NetError::Clock(format!(
            "the clocks of the two hosts differ by {} or more: the local time is {}, but the controller's \
             certificate is valid from {}",
            format_span(not_before.as_secs().saturating_sub(time.as_secs())),
            format_time(*time),
            format_time(*not_before)
        ))
        .with_hint(COMPARE_CLOCKS_HINT),
        CertificateError::ExpiredContext { time, not_after } => NetError::Clock(format!(
            "the controller's certificate expired at {}, and the local time is {}, which is {} later: the clocks \
             of the two hosts differ by at least that much, or the certificate was not renewed",
            format_time(*not_after),
            format_time(*time),
            format_span(time.as_secs().saturating_sub(not_after.as_secs()))
        ))
        .with_hint(COMPARE_CLOCKS_HINT),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            foreign_server("its certificate was issued by another cluster")
                .with_hint("check the controller address, and that the local credentials belong to its cluster")
        }
        CertificateError::ApplicationVerificationFailure => {
            foreign_server("its certificate is for another role or cluster")
        }
        reason => foreign_server(&reason.to_string()),
    }
}

fn format_time(time: UnixTime) -> String {
    i64::try_from(time.as_secs())
        .ok()
        .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok())
        .map_or_else(|| "an unknown time".into(), |time| time.to_string())
}

/// Formats a duration with a precision that suits its size.
fn format_span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{ErrorKind, HasKind as _};

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }

    #[test]
    fn clock_skew_is_distinguished_from_a_foreign_server() {
        let now = 1_797_580_800;
        let behind = certificate_error(&CertificateError::NotValidYetContext {
            time: at(now),
            not_before: at(now + 5 * 3600),
        });
        assert_eq!(behind.kind(), ErrorKind::Unavailable, "clock skew is transient");
        let message = behind.to_string();
        assert!(
            message.contains("differ by 5 h 0 min") && message.contains("2026-12-18T08:00:00Z"),
            "{message}"
        );
        assert!(behind.hint().unwrap().contains("date -u"));
        let ahead = certificate_error(&CertificateError::ExpiredContext {
            time: at(now),
            not_after: at(now - 3 * 86_400),
        });
        assert!(ahead.to_string().contains("3 days later"), "{ahead}");
        let foreign = certificate_error(&CertificateError::UnknownIssuer);
        assert_eq!(foreign.kind(), ErrorKind::Unauthenticated);
    }

    #[test]
    fn a_wrong_answer_determines_the_combined_error() {
        let (first, second) = ("a:1".to_owned(), "b:1".to_owned());
        let refused = || socket_error(io::ErrorKind::ConnectionRefused.into());
        let foreign = certificate_error(&CertificateError::UnknownIssuer);
        let both = combined_error(vec![(&first, refused()), (&second, foreign)]);
        assert_eq!(both.kind(), ErrorKind::Unauthenticated);
        let message = both.to_string();
        assert!(message.contains("a:1") && message.contains("b:1"), "{message}");
        assert!(both.hint().unwrap().contains("cluster"));
        let alone = combined_error(vec![(&first, refused())]);
        assert_eq!(alone.kind(), ErrorKind::Unavailable);
        assert_eq!(alone.hint().unwrap(), CHECK_RUNNING_HINT);
    }
}
