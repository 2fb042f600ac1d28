//! Verifies the streams of a journal: the frames of each stream tail, and the stream data that is stored in pages.

use super::{Finding, Report};
use crate::{cluster::Cluster, output::Format};
use holdfast_core::{ErrorKind, Fault, Generation, Result, SourceRef, VaultId};

/// Checks the current generation of the journal and the `closed` generations.
pub(super) async fn check(
    cluster: &Cluster,
    source: &SourceRef,
    vault: VaultId,
    closed: &[Generation],
    read_data: bool,
    format: Format,
    report: &mut Report,
) -> Result<()> {
    let generations: Vec<Option<Generation>> = closed.iter().copied().map(Some).chain([None]).collect();
    for generation in generations {
        let verifying = async {
            let streams = holdfast_client::open_streams(cluster, source, vault, generation).await?;
            streams.verify(read_data).await.map_err(Fault::from)
        };
        let outcome = tokio::select! {
            outcome = verifying => outcome,
            _ = tokio::signal::ctrl_c() => Err(Fault::new(ErrorKind::Interrupted, "interrupted before verification was complete")),
        };
        let problems: Vec<String> = match outcome {
            Ok(errors) => errors.iter().map(ToString::to_string).collect(),
            Err(error) if super::affects_only_one_object(&error) => vec![error.message],
            Err(error) => return Err(error),
        };
        for problem in problems {
            let finding = Finding::new(format!("journal of {source}"), problem, Vec::new());
            report.add(finding, format);
        }
    }
    Ok(())
}
