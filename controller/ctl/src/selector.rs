//! Snapshot arguments that only the catalog can complete: a bare ID, or a unique prefix of one.

use crate::{
    address::{Address, At, snapshot_id},
    cluster::Cluster,
    rows::SnapshotRow,
};
use holdfast_core::{
    Result, SnapshotId, SourceRef,
    fault::{invalid, not_found},
};
use std::ops::RangeInclusive;

/// Accepted lengths of an ID or its prefix.
const PREFIX_LEN: RangeInclusive<usize> = 6..=26;

/// A snapshot argument with valid syntax.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Selector {
    Address(Address),
    Prefix(Option<SourceRef>, String),
}

impl std::str::FromStr for Selector {
    type Err = holdfast_core::Fault;
    fn from_str(text: &str) -> Result<Self> {
        let (source, id) = text
            .split_once('@')
            .map_or((None, text), |(source, id)| (Some(source), id));
        // An ID begins with its time, whose first digit is 0 for the next thousand years.
        let is_prefix = PREFIX_LEN.contains(&id.len())
            && id.starts_with('0')
            && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        match text.parse() {
            Err(_) if is_prefix => Ok(Self::Prefix(
                source.map(str::parse).transpose().map_err(invalid)?,
                id.to_ascii_uppercase(),
            )),
            address => address.map(Self::Address),
        }
    }
}

impl Selector {
    pub(crate) async fn resolve(self, cluster: &Cluster) -> Result<Address> {
        match self {
            Self::Address(address) => Ok(address),
            Self::Prefix(source, prefix) => {
                let row = match prefix.parse() {
                    Ok(id) => cluster.snapshot(id).await?,
                    // Not a full ID. Search all snapshots, including deleted ones (`true`).
                    Err(_) => find_by_prefix(cluster.snapshots(source.as_ref(), true).await?, &prefix)?,
                };
                Ok(Address::new(row.source, At::Snapshot(row.id)))
            }
        }
    }
}

/// Like [`snapshot_id`], but also accepts a unique prefix.
pub(crate) async fn resolve_id(cluster: &Cluster, text: &str) -> Result<(Option<SourceRef>, SnapshotId)> {
    match (snapshot_id(text), text.parse()) {
        (Err(_), Ok(Selector::Prefix(source, prefix))) => {
            let row = find_by_prefix(cluster.snapshots(source.as_ref(), true).await?, &prefix)?;
            Ok((source, row.id))
        }
        (exact, _) => exact,
    }
}

fn find_by_prefix(rows: Vec<SnapshotRow>, prefix: &str) -> Result<SnapshotRow> {
    let mut matching = rows
        .into_iter()
        .filter(|row| row.id.to_string().starts_with(prefix));
    match (matching.next(), matching.next()) {
        (Some(row), None) => Ok(row),
        (Some(one), Some(other)) => Err(invalid(format!(
            "{prefix} matches several snapshots, including {} and {}",
            one.id, other.id
        ))
        .with_hint("use a longer prefix")),
        (None, _) => {
            Err(not_found(format!("no snapshot ID begins with {prefix}"))
                .with_hint("holdfastctl get snapshots"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::tests::snapshot;
    use holdfast_core::ErrorKind;

    #[test]
    fn a_prefix_must_match_exactly_one_snapshot() {
        let parse = |text: &str| text.parse::<Selector>().ok();
        assert_eq!(
            parse("h/a@01mabv81"),
            Some(Selector::Prefix("h/a".parse().ok(), "01MABV81".into()))
        );
        assert_eq!(["01M", "h/a@20261120", "uploads"].map(parse), [None, None, None]);
        let rows = || vec![snapshot(1), snapshot(2)];
        let id = rows()[1].id;
        assert_eq!(find_by_prefix(rows(), &id.to_string()[..8]).unwrap().id, id);
        assert_eq!(find_by_prefix(rows(), "0").unwrap_err().kind, ErrorKind::Invalid);
        assert_eq!(
            find_by_prefix(rows(), "0ZZZZZ").unwrap_err().kind,
            ErrorKind::NotFound
        );
    }
}
