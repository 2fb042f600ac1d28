//! Errors. Their text reaches the controllers, so it contains no field values, addresses or credentials.

use holdfast_core::{ErrorKind, escape, fault};
use holdfast_core::{Fault, Result};
use serde_json::Value;

/// The result of a request whose refusal concerns only one object or list.
pub(crate) type Outcome<T> = Result<T, Failure>;

/// Maximum number of invalid fields that a summary lists.
const FIELDS_MAX: usize = 3;
/// Maximum number of characters that are reported of a server's message.
const MESSAGE_LEN_MAX: usize = 400;
/// Maximum number of characters that are reported of a name within a server's message.
const NAME_LEN_MAX: usize = 100;

pub(crate) enum Failure {
    /// Only this request failed; others may still succeed.
    Refused(Refusal),
    /// The whole operation must stop.
    Fatal(Fault),
}

impl Failure {
    pub(crate) fn refused(summary: impl Into<String>) -> Self {
        Self::Refused(Refusal {
            summary: summary.into(),
            ..Refusal::default()
        })
    }

    /// The error for a request without which the operation cannot continue.
    pub(crate) fn into_error(self, action: &str) -> Fault {
        match self {
            Self::Fatal(error) => error,
            Self::Refused(refusal) => fault::external(
                match refusal.code {
                    403 => ErrorKind::Denied,
                    _ => ErrorKind::Unavailable,
                },
                format!("cannot {action}: {}", refusal.summary),
            ),
        }
    }
}

impl From<Fault> for Failure {
    fn from(error: Fault) -> Self {
        Self::Fatal(error)
    }
}

/// The reason why one request failed.
#[derive(Default)]
pub(crate) struct Refusal {
    /// The HTTP status, or 0 if the server did not refuse the request itself.
    pub code: u16,
    /// A description that quotes no values.
    pub summary: String,
    /// The server's text. It can quote the object's values.
    pub message: String,
    /// The paths of the invalid fields.
    pub fields: Vec<String>,
}

impl Refusal {
    /// Reads the `Status` object of a response.
    pub(crate) fn of(code: u16, body: &[u8]) -> Self {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = status["message"].as_str().unwrap_or_default();
        let causes = status["details"]["causes"].as_array().into_iter().flatten();
        let fields: Vec<_> = causes
            .filter_map(|cause| Some(shorten(cause["field"].as_str()?, NAME_LEN_MAX)))
            .collect();
        let mut summary = format!("HTTP {code}");
        let is_word = |text: &&str| text.len() <= NAME_LEN_MAX && text.chars().all(char::is_alphabetic);
        if let Some(reason) = status["reason"].as_str().filter(is_word) {
            summary += &format!(" {reason}");
        }
        for (label, opening, quote) in [
            ("webhook", "webhook \"", '"'),
            ("admission policy", "ValidatingAdmissionPolicy '", '\''),
        ] {
            if let Some((name, _)) = message
                .split_once(opening)
                .and_then(|(_, rest)| rest.split_once(quote))
            {
                summary += &format!(" from {label} {}", shorten(name, NAME_LEN_MAX));
            }
        }
        if !fields.is_empty() {
            summary += &format!(" ({})", fields[..fields.len().min(FIELDS_MAX)].join(", "));
        }
        Self {
            code,
            summary,
            message: shorten(message, MESSAGE_LEN_MAX),
            fields,
        }
    }
}

fn shorten(text: &str, len: usize) -> String {
    escape(&text.chars().take(len).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_summary_names_fields_and_webhooks_but_no_values() {
        let status = json!({
            "reason": "Invalid",
            "message": "admission webhook \"policy.example.com\" denied the request: hunter2",
            "details": {"causes": [{"field": "spec.password", "message": "Invalid value: hunter2"}]},
        });
        assert_eq!(
            Refusal::of(422, status.to_string().as_bytes()).summary,
            "HTTP 422 Invalid from webhook policy.example.com (spec.password)"
        );
        assert_eq!(Refusal::of(502, b"<html>hunter2").summary, "HTTP 502");
    }
}
