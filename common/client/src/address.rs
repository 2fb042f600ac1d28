//! Parses snapshot addresses: `SOURCE`, `SOURCE@latest`, `SOURCE@SNAPSHOT` and `SOURCE@TIME`.

use holdfast_core::{Result, SnapshotId, SourceRef, UnixMillis, fault::invalid};

/// A source and a selector for one of its snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    pub source: SourceRef,
    pub at: At,
}

/// Selects one of a source's snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    /// The newest usable snapshot, by the rules in the `latest` module.
    Latest,
    /// The snapshot with this ID.
    Snapshot(SnapshotId),
    /// The newest snapshot that had finished by this time.
    Time(UnixMillis),
}

impl Address {
    /// Selects a snapshot of `source`.
    pub fn new(source: SourceRef, at: At) -> Self {
        Self { source, at }
    }
}

impl std::str::FromStr for Address {
    type Err = holdfast_core::Fault;
    fn from_str(text: &str) -> Result<Self> {
        let (source, at) = match text.split_once('@') {
            None => (text, At::Latest),
            Some((source, at)) => (source, parse_at(at)?),
        };
        Ok(Self {
            source: source.parse().map_err(invalid)?,
            at,
        })
    }
}

/// Parses the part of an address after the `@`.
pub fn parse_at(text: &str) -> Result<At> {
    if text == "latest" {
        return Ok(At::Latest);
    }
    if let Ok(id) = text.parse() {
        return Ok(At::Snapshot(id));
    }
    if let Some(time) = crate::time::parse(text)? {
        let millis =
            u64::try_from(time.as_millisecond()).map_err(|_| invalid(format!("{text:?} is before 1970")))?;
        return Ok(At::Time(millis));
    }
    Err(invalid(format!(
        "{text:?} is not `latest`, a snapshot ID or a time; a label does not select a snapshot"
    ))
    .with_hint(
        "use a time such as \"2027-03-01 14:00 CET\" or \"1 hour ago\", or see: holdfastctl get snapshots",
    ))
}

/// Parses a time that is not ambiguous.
pub fn parse_time(text: &str) -> Option<jiff::Timestamp> {
    crate::time::parse(text).ok().flatten()
}

/// Parses `SNAPSHOT` or `SOURCE@SNAPSHOT`, where `SNAPSHOT` is an ID.
pub fn snapshot_id(text: &str) -> Result<(Option<SourceRef>, SnapshotId)> {
    if !text.contains('@') {
        let id = text.parse().map_err(|e| {
            invalid(format!("{text:?} is not a valid snapshot ID ({e})"))
                .with_hint("holdfastctl get snapshots")
        })?;
        return Ok((None, id));
    }
    match text.parse()? {
        Address {
            source,
            at: At::Snapshot(id),
        } => Ok((Some(source), id)),
        Address { .. } => Err(invalid(format!("{text:?} does not specify a snapshot ID"))
            .with_hint("holdfastctl get snapshots")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Result<At> {
        text.parse::<Address>().map(|address| address.at)
    }

    #[test]
    fn every_address_form_is_parsed() {
        let id = SnapshotId([7; 16]);
        assert_eq!(at("web1/uploads").unwrap(), At::Latest);
        assert_eq!(at("web1/uploads@latest").unwrap(), At::Latest);
        assert_eq!(at(&format!("web1/uploads@{id}")).unwrap(), At::Snapshot(id));
        let expected = At::Time(1_732_127_400_000);
        for text in [
            "2024-11-20T18:30:00Z",
            "2024-11-20T19:30:00+01:00",
            "2024-11-20 18:30:00Z",
            "2024-11-20 18:30 UTC",
            "2024-11-20 19:30 Europe/Berlin",
            "2024-11-20T19:30:00[Europe/Berlin]",
        ] {
            assert_eq!(at(&format!("web1/uploads@{text}")).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn times_without_a_zone_and_nonsense_are_refused() {
        for text in ["2024-11-20T18:30:00", "2024-11-20", "2024-11-20 18:30"] {
            let fault = at(&format!("web1/uploads@{text}")).unwrap_err();
            assert!(fault.message.contains("zone"), "{fault}");
            assert!(fault.hint.is_some());
        }
        for text in [
            "web1/uploads@",
            "web1/uploads@someday",
            "web1@latest",
            "Web1/uploads",
            "a/b@latest@x",
        ] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
    }

    #[test]
    fn snapshot_ids_parse_with_or_without_a_source() {
        let id = SnapshotId([7; 16]);
        assert_eq!(snapshot_id(&id.to_string()).unwrap(), (None, id));
        assert_eq!(snapshot_id(&format!("web1/u@{id}")).unwrap().1, id);
        assert!(snapshot_id("web1/u@latest").is_err());
        assert!(snapshot_id("web1/u").is_err());
    }
}
