//! Exporter settings from the standard OpenTelemetry variables.
//!
//! As the specification requires, a `TRACES_` variable overrides the general one, and an empty value counts as unset.
//! The OTLP library reads the header variables itself.

use crate::error::{NetError, Result};
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// The specification's default timeout of one export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const GENERAL_ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    HttpProtobuf,
}

/// Where and how spans are sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Collector {
    pub url: String,
    pub protocol: Protocol,
    pub timeout: Duration,
    /// Set for an `https` URL.
    pub tls: Option<TlsFiles>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct TlsFiles {
    /// Trusted instead of the system's CAs.
    pub ca: Option<PathBuf>,
    /// The client's certificate and key.
    pub client: Option<(PathBuf, PathBuf)>,
}

/// Reads settings through a function that looks up environment variables.
pub(super) struct Environment<F>(pub F);

impl<F: Fn(&str) -> Option<String>> Environment<F> {
    /// The collector to export to, if any. `configured` is `otlp_endpoint`, which takes precedence and always uses gRPC.
    pub(super) fn collector(&self, configured: Option<&str>) -> Result<Option<Collector>> {
        let (setting, mut url, protocol) = match (configured, self.option("ENDPOINT")) {
            (Some(url), _) => ("otlp_endpoint".into(), url.into(), Protocol::Grpc),
            (None, Some((name, url))) if self.is_enabled() => (name, url, self.protocol()?),
            (None, _) => return Ok(None),
        };
        let tls = self.check_endpoint(&setting, &url)?.then(|| self.tls_files());
        // The general variable holds a base URL, whereas the `TRACES_` variable holds the complete URL.
        if protocol == Protocol::HttpProtobuf && setting == GENERAL_ENDPOINT {
            url = format!("{}/v1/traces", url.trim_end_matches('/'));
        }
        let millis = self.option("TIMEOUT").and_then(|(_, text)| text.parse().ok());
        Ok(Some(Collector {
            url,
            protocol,
            timeout: millis
                .filter(|millis| *millis > 0)
                .map_or(EXPORT_TIMEOUT, Duration::from_millis),
            tls: tls.transpose()?,
        }))
    }

    /// Validates an endpoint URL and returns whether it uses TLS. Errors do not quote the URL, which may contain a
    /// password.
    pub(super) fn check_endpoint(&self, setting: &str, url: &str) -> Result<bool> {
        let invalid = |reason: &str| NetError::Invalid(format!("{setting} {reason}"));
        let uri = url.parse::<http::Uri>().ok();
        let Some((scheme @ ("http" | "https"), authority)) =
            uri.as_ref().and_then(|uri| uri.scheme_str().zip(uri.authority()))
        else {
            return Err(invalid(
                "is not an http or https URL, such as http://127.0.0.1:4317",
            ));
        };
        if authority.as_str().contains('@') {
            return Err(invalid(
                "contains a user name; put credentials in OTEL_EXPORTER_OTLP_HEADERS",
            ));
        }
        let host = authority.host().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let allows_plaintext = self.option("INSECURE").is_some_and(|(_, value)| is_true(&value));
        if scheme == "http" && !is_local && !allows_plaintext {
            return Err(invalid(
                "is not on this host and would be reached without encryption: use https, or set \
                 OTEL_EXPORTER_OTLP_INSECURE=true",
            ));
        }
        Ok(scheme == "https")
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        (self.0)(name).filter(|value| !value.is_empty())
    }

    /// Looks up the exporter option `suffix`. Returns the name of the variable that sets it, and its value.
    fn option(&self, suffix: &str) -> Option<(String, String)> {
        ["TRACES_", ""].into_iter().find_map(|signal| {
            let name = format!("OTEL_EXPORTER_OTLP_{signal}{suffix}");
            self.get(&name).map(|value| (name, value))
        })
    }

    fn is_enabled(&self) -> bool {
        !self.get("OTEL_SDK_DISABLED").is_some_and(|value| is_true(&value))
            && self.get("OTEL_TRACES_EXPORTER").is_none_or(|list| {
                list.split(',')
                    .any(|exporter| exporter.trim().eq_ignore_ascii_case("otlp"))
            })
    }

    fn protocol(&self) -> Result<Protocol> {
        let Some((name, value)) = self.option("PROTOCOL") else {
            return Ok(Protocol::Grpc);
        };
        match value.to_ascii_lowercase().as_str() {
            "grpc" => Ok(Protocol::Grpc),
            "http/protobuf" => Ok(Protocol::HttpProtobuf),
            _ => Err(NetError::Invalid(format!(
                "{name} is {value:?}, which is not supported: use grpc or http/protobuf"
            ))),
        }
    }

    fn tls_files(&self) -> Result<TlsFiles> {
        let path = |suffix| self.option(suffix).map(|(_, path)| PathBuf::from(path));
        let (certificate, key) = (path("CLIENT_CERTIFICATE"), path("CLIENT_KEY"));
        if certificate.is_some() != key.is_some() {
            return Err(NetError::Invalid(
                "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY must be set together".into(),
            ));
        }
        Ok(TlsFiles {
            ca: path("CERTIFICATE"),
            client: certificate.zip(key),
        })
    }
}

fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` are words such as `ENDPOINT=URL`; the prefix `OTEL_EXPORTER_OTLP_` is omitted.
    fn collector(configured: Option<&str>, variables: &str) -> Result<Option<Collector>> {
        let lookup = |name: &str| {
            let name = name.trim_start_matches("OTEL_EXPORTER_OTLP_");
            let mut words = variables.split(' ');
            words.find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        Environment(lookup).collector(configured)
    }

    fn url(variables: &str) -> Option<String> {
        collector(None, variables).unwrap().map(|collector| collector.url)
    }

    #[test]
    fn only_an_endpoint_enables_export() {
        for variables in [
            "PROTOCOL=grpc",
            "ENDPOINT=",
            "ENDPOINT=https://a OTEL_SDK_DISABLED=True",
            "ENDPOINT=https://a OTEL_TRACES_EXPORTER=none",
        ] {
            assert_eq!(url(variables), None, "{variables}");
        }
        for (variables, expected) in [
            ("ENDPOINT=http://[::1]:4317", "http://[::1]:4317"),
            ("ENDPOINT=http://a INSECURE=true", "http://a"),
            ("ENDPOINT=https://a OTEL_TRACES_EXPORTER=OTLP", "https://a"),
            (
                "ENDPOINT=https://a OTEL_TRACES_EXPORTER=console,otlp",
                "https://a",
            ),
            ("ENDPOINT=https://a TRACES_ENDPOINT=https://b", "https://b"),
            (
                "ENDPOINT=https://a/x/ PROTOCOL=http/protobuf",
                "https://a/x/v1/traces",
            ),
            (
                "TRACES_ENDPOINT=https://a/x PROTOCOL=http/protobuf",
                "https://a/x",
            ),
        ] {
            assert_eq!(url(variables).as_deref(), Some(expected), "{variables}");
        }
    }

    #[test]
    fn the_configured_endpoint_uses_grpc_and_the_other_variables() {
        let variables =
            "ENDPOINT=https://b PROTOCOL=http/protobuf TIMEOUT=1 TRACES_TIMEOUT=250 CERTIFICATE=/ca";
        let expected = Collector {
            url: "https://a".into(),
            protocol: Protocol::Grpc,
            timeout: Duration::from_millis(250),
            tls: Some(TlsFiles {
                ca: Some("/ca".into()),
                client: None,
            }),
        };
        assert_eq!(collector(Some("https://a"), variables).unwrap(), Some(expected));
    }

    #[test]
    fn errors_name_the_variable_but_no_password() {
        for (variables, named) in [
            ("ENDPOINT=http://collector.example:4317", "OTLP_ENDPOINT"),
            ("TRACES_ENDPOINT=127.0.0.1:4317", "OTLP_TRACES_ENDPOINT"),
            ("ENDPOINT=https://user:secret@a", "OTLP_HEADERS"),
            ("ENDPOINT=https://a PROTOCOL=http/json", "OTLP_PROTOCOL"),
            ("ENDPOINT=https://a CLIENT_KEY=/key", "OTLP_CLIENT_CERTIFICATE"),
        ] {
            let error = collector(None, variables).unwrap_err().to_string();
            assert!(error.contains(named) && !error.contains("secret"), "{error}");
        }
    }
}
