//! `store usage`: the data of a store by source.

use crate::{
    cluster::{Cluster, Control},
    output::{self, Format, Row as _, bytes, columns, count_of},
};
use holdfast_client::row;
use holdfast_core::{Name, Result, message};
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// The use of a store in its stable JSON form.
    #[derive(Serialize)]
    pub(crate) struct StoreUsage {
        kind: &'static str = SourceUsageRow::LIST,
        /// Largest first.
        pub(crate) items: Vec<SourceUsageRow> = sources.into_iter().map(SourceUsageRow::from).collect(),
        omitted_sources: u64,
        other_bytes: u64,
        total_bytes: u64,
    }
    from v1::GetStoreUsageResponse { sources }
}

row! {
    #[derive(Serialize)]
    pub(crate) struct SourceUsageRow {
        source: String,
        snapshot_bytes: u64,
        journal_bytes: u64,
        deleted_bytes: u64,
        pub(crate) total_bytes: u64,
        recent_bytes: u64,
        exclusive_bytes: u64,
    }
    from v1::SourceUsage
}

columns! {
    row: SourceUsageRow, list = "SourceUsageList", name = row.source;

    "SOURCE" => row.source,
    "SNAPSHOTS" => bytes(row.snapshot_bytes),
    "JOURNAL" => bytes(row.journal_bytes),
    "DELETED" => bytes(row.deleted_bytes),
    "TOTAL" => bytes(row.total_bytes),
    "ADDED IN 7 DAYS" => bytes(row.recent_bytes),
    "FREED IF DELETED" => bytes(row.exclusive_bytes),
}

/// Measures a secondary store, or else the primary store.
pub(crate) async fn fetch(cluster: &Cluster, store: Option<&Name>) -> Result<StoreUsage> {
    let request = v1::GetStoreUsageRequest {
        store: store.map(ToString::to_string).unwrap_or_default(),
    };
    Ok(cluster.call(Control::get_store_usage, &request).await?.into())
}

pub(super) async fn run(cluster: &Cluster, store: Option<&Name>, format: Format) -> Result<()> {
    let usage = fetch(cluster, store).await?;
    if matches!(format, Format::Json | Format::Yaml) {
        return output::print(&output::value(&usage, format)?);
    }
    output::print(&output::rows(&usage.items, format)?)?;
    if format == Format::Name {
        return Ok(());
    }
    let omitted = match usage.omitted_sources {
        0 => String::new(),
        count => format!("{}, ", count_of(count, "smaller source")),
    };
    output::print(&format!(
        "\nTotal: {}, including {} of {omitted}unused data and overhead\n",
        bytes(usage.total_bytes),
        bytes(usage.other_bytes)
    ))?;
    if store.is_some() {
        message!("These sizes apply once the store has caught up. To see its lag: holdfastctl get stores");
    }
    Ok(())
}
