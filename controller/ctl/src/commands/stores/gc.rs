//! `gc`: runs garbage collection and reports the space that it freed.

use crate::{
    cli::{OutputArgs, stores::GcArgs},
    cluster::{Cluster, request_id},
    output::{self, bytes},
};
use holdfast_client::row;
use holdfast_core::Result;
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use serde::Serialize;

row! {
    #[derive(Serialize)]
    struct GcReport {
        dry_run: bool = false,
        /// Deleted snapshots that were removed permanently.
        snapshots_forgotten: u64,
        packs_kept: u64,
        packs_deleted: u64,
        packs_rewritten: u64,
        bytes_freed: u64,
        chunks_live: u64,
        chunks_dead: u64,
        /// Snapshots and WAL pages that are in the store but not in the catalog.
        unknown_roots: u64,
        /// Snapshots that were deleted too recently to be removed. All can be removed after `too_new_until`.
        snapshots_too_new: u64,
        too_new_until: Option<String>,
    }
    from v1::GcResponse
}

pub(crate) async fn run(cluster: &Cluster, args: &GcArgs) -> Result<()> {
    let GcArgs {
        dry_run,
        ignore_undo_period,
        discard_unknown,
        output: OutputArgs { output: format },
    } = *args;
    let request = v1::GcRequest {
        request_id: request_id(),
        dry_run,
        ignore_undo_period,
        discard_unknown,
    };
    let response = cluster
        .control()
        .gc(request)
        .await
        .map_err(from_status)?
        .into_inner();
    let report = GcReport {
        dry_run,
        ..response.into()
    };
    output::report_as(&report, format, || text(&report))
}

fn text(report: &GcReport) -> String {
    let verb = if report.dry_run { "would free" } else { "freed" };
    let unknown = match report.unknown_roots {
        0 => String::new(),
        count => format!(
            "{count} snapshots or WAL pages in the store are not in the catalog. They are retained, and `holdfastctl recover` can \
             restore them. To remove them, run: holdfastctl gc --discard-unknown\n"
        ),
    };
    let too_new = match (report.snapshots_too_new, &report.too_new_until) {
        (count @ 1.., Some(until)) => format!(
            "{count} snapshots deleted within the last day are retained; all can be removed after {until}\n"
        ),
        _ => String::new(),
    };
    format!(
        "{verb} {}: {} packs deleted, {} rewritten, {} kept; {} deleted snapshots removed; \
         {} chunks in use, {} unused\n{too_new}{unknown}",
        bytes(report.bytes_freed),
        report.packs_deleted,
        report.packs_rewritten,
        report.packs_kept,
        report.snapshots_forgotten,
        report.chunks_live,
        report.chunks_dead,
    )
}
