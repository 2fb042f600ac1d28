//! The collector that OpenTelemetry's own variables name, for services whose configuration names none.
//!
//! As its specification has it: a variable for traces alone goes before the one for everything, and an empty one counts as absent.

use super::check_endpoint;
use crate::error::{NetError, Result};

const ENDPOINTS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];
const PROTOCOLS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL",
    "OTEL_EXPORTER_OTLP_PROTOCOL",
];
/// The only form in which spans are sent.
const GRPC: &str = "grpc";

/// Where spans go; nowhere when no variable says so, or one says that they go nowhere.
///
/// # Errors
/// `Invalid` when the collector cannot be used. A service works without one, so that this is no reason not to start.
pub(super) fn collector(variable: impl Fn(&str) -> Option<String>) -> Result<Option<String>> {
    let named = |name: &'static str| {
        let value = variable(name).filter(|value| !value.is_empty())?;
        Some((name, value))
    };
    let is_off = named("OTEL_SDK_DISABLED").is_some_and(|(_, value)| value.eq_ignore_ascii_case("true"));
    let goes_elsewhere = named("OTEL_TRACES_EXPORTER")
        .is_some_and(|(_, value)| !value.split(',').any(|exporter| exporter.trim() == "otlp"));
    let endpoint = ENDPOINTS.into_iter().find_map(named);
    let Some((name, endpoint)) = endpoint.filter(|_| !is_off && !goes_elsewhere) else {
        return Ok(None);
    };
    check_endpoint(name, &endpoint)?;
    match PROTOCOLS.into_iter().find_map(named) {
        Some((name, protocol)) if protocol != GRPC => Err(NetError::Invalid(format!(
            "{name} is {protocol:?}, but spans can only be sent by {GRPC}: use the collector's gRPC port \
             (usually 4317), and set {name}={GRPC}"
        ))),
        _ => Ok(Some(endpoint)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "http://127.0.0.1:4317";

    fn found(variables: &[(&str, &str)]) -> Result<Option<String>> {
        collector(|asked| {
            let of_that_name = variables.iter().find(|(name, _)| *name == asked);
            of_that_name.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_endpoint_alone_starts_traces() {
        assert_eq!(found(&[]).unwrap(), None);
        assert_eq!(found(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "")]).unwrap(), None);
        let all = ("OTEL_EXPORTER_OTLP_ENDPOINT", HERE);
        assert_eq!(found(&[all]).unwrap().as_deref(), Some(HERE));
        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://localhost:1");
        assert_eq!(
            found(&[all, traces]).unwrap().as_deref(),
            Some("http://localhost:1")
        );
        for off in [("OTEL_SDK_DISABLED", "True"), ("OTEL_TRACES_EXPORTER", "none")] {
            assert_eq!(found(&[all, off]).unwrap(), None, "{off:?}");
        }
        let both = ("OTEL_TRACES_EXPORTER", "console, otlp");
        assert_eq!(found(&[all, both]).unwrap().as_deref(), Some(HERE));
    }

    #[test]
    fn what_cannot_be_used_is_named() {
        for (variables, named) in [
            (
                vec![("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector.example:4317")],
                "OTEL_EXPORTER_OTLP_ENDPOINT",
            ),
            (
                vec![
                    ("OTEL_EXPORTER_OTLP_ENDPOINT", HERE),
                    ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
                ],
                "OTEL_EXPORTER_OTLP_PROTOCOL",
            ),
        ] {
            let error = found(&variables).unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
