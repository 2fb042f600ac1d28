//! The `limits` section of a source document, with units for rates and names for I/O classes.

use holdfast_core::{HostLimits, IoClass, parse_rate};
use serde::{Deserialize, Serialize};

/// The `limits` section. An omitted field means no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Limits {
    /// Maximum upload rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth: Option<Rate>,
    /// Maximum rate of reading files.
    #[serde(alias = "readRate", skip_serializing_if = "Option::is_none")]
    read_rate: Option<Rate>,
    /// Relative CPU weight, from 1 to 100.
    #[serde(alias = "cpuWeight", skip_serializing_if = "Option::is_none")]
    cpu_weight: Option<u32>,
    #[serde(alias = "ioClass", skip_serializing_if = "Option::is_none")]
    io_class: Option<String>,
    /// I/O priority from 0 (highest) to 7; only for the `best-effort` class.
    #[serde(alias = "ioPriority", skip_serializing_if = "Option::is_none")]
    io_priority: Option<u32>,
}

impl Limits {
    /// Converts the limits, and checks that each is in range.
    pub(super) fn host_limits(&self) -> Result<HostLimits, String> {
        let Self {
            bandwidth,
            read_rate,
            cpu_weight,
            io_class,
            io_priority,
        } = self;
        let limits = HostLimits {
            bandwidth: bandwidth.as_ref().map(|rate| rate.0),
            read_rate: read_rate.as_ref().map(|rate| rate.0),
            cpu_weight: *cpu_weight,
            io: IoClass::from_parts(io_class.as_deref().unwrap_or_default(), *io_priority)?,
        };
        limits.check()?;
        Ok(limits)
    }
}

/// Bytes per second, written as a plain number or with a unit, as in `20MiB/s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RateText", into = "String")]
struct Rate(u64);

#[derive(Deserialize)]
#[serde(untagged)]
enum RateText {
    Bytes(u64),
    Text(String),
}

/// Units for formatting, binary ones first. A rate uses the first unit that divides it exactly.
const UNITS: &[(&str, u64)] = &[
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1000),
    ("B", 1),
];

impl TryFrom<RateText> for Rate {
    type Error = String;

    fn try_from(text: RateText) -> Result<Self, String> {
        match text {
            RateText::Bytes(bytes) => Ok(Self(bytes)),
            RateText::Text(text) => parse_rate(&text).map(Self),
        }
    }
}

impl From<Rate> for String {
    fn from(Rate(bytes): Rate) -> Self {
        let fits = |(_, factor): &&(&str, u64)| bytes > 0 && bytes.is_multiple_of(*factor);
        let (unit, factor) = UNITS.iter().find(fits).unwrap_or(&("B", 1));
        format!("{}{unit}/s", bytes / factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(yaml: &str) -> Result<HostLimits, String> {
        let limits: Limits = serde_norway::from_str(yaml).map_err(|error| error.to_string())?;
        // The limits survive a serialisation round trip.
        let serialised = serde_norway::to_string(&limits).unwrap();
        assert_eq!(serde_norway::from_str::<Limits>(&serialised).unwrap(), limits);
        limits.host_limits()
    }

    #[test]
    fn limits_accept_units_and_camel_case_keys() {
        let limits =
            "{bandwidth: 20MiB/s, read_rate: 1500000, cpu_weight: 10, io_class: best-effort, io_priority: 7}";
        let expected = HostLimits {
            bandwidth: Some(20 << 20),
            read_rate: Some(1_500_000),
            cpu_weight: Some(10),
            io: Some(IoClass::BestEffort(7)),
        };
        assert_eq!(read(limits), Ok(expected));
        let camel = limits
            .replace("read_rate", "readRate")
            .replace("cpu_weight", "cpuWeight")
            .replace("io_class", "ioClass")
            .replace("io_priority", "ioPriority");
        assert_eq!(read(&camel), Ok(expected));
        assert_eq!(read("{}"), Ok(HostLimits::default()));
        for (text, bytes) in [
            ("5 MiB/s", 5 << 20),
            ("3MB", 3_000_000),
            ("2048", 2048),
            ("64KiB", 65536),
        ] {
            assert_eq!(parse_rate(text), Ok(bytes), "{text}");
        }
        for (bytes, text) in [
            (5 << 20, "5MiB/s"),
            (1 << 30, "1GiB/s"),
            (1_500_000, "1500kB/s"),
            (1025, "1025B/s"),
        ] {
            assert_eq!(String::from(Rate(bytes)), text);
        }
    }

    #[test]
    fn invalid_limits_have_specific_errors() {
        for (yaml, expected) in [
            ("{bandwidth: 10Mb/s}", "not a unit"),
            ("{bandwidth: fast}", "not a unit"),
            ("{bandwidth: 99999999999GiB}", "too large"),
            ("{bandwidth: 0}", "omit it"),
            ("{read_rate: 5B/s}", "1KiB/s"),
            ("{cpu_weight: 0}", "from 1 to 100"),
            ("{cpu_weight: 101}", "from 1 to 100"),
            ("{io_class: realtime}", "idle, best-effort or none"),
            (
                "{io_class: idle, io_priority: 3}",
                "requires the I/O class best-effort",
            ),
            ("{io_priority: 3}", "requires the I/O class best-effort"),
            ("{io_class: best-effort, io_priority: 8}", "0 (highest)"),
            ("{band: 1MiB}", "unknown field"),
        ] {
            let error = read(yaml).unwrap_err();
            assert!(error.contains(expected), "{yaml}: {error}");
        }
    }
}
