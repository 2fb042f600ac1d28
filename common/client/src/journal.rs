//! Lists a source's journal of archived WAL.

use crate::{
    cluster::{Cluster, Control, pages, wire_source},
    rows::{JournalFileRow, TailRow},
};
use holdfast_core::{Generation, Result, SourceRef};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use parking_lot::Mutex;

/// The listing of a source's journal.
pub struct Journal {
    pub files: Vec<JournalFileRow>,
    /// The spool records of agents that may hold more WAL. They are queried before the files are listed.
    pub tails: Vec<TailRow>,
    /// The first and last name of each range that retention deleted.
    pub deleted: Vec<(String, String)>,
}

impl Journal {
    /// Describes the spools that may hold WAL missing from this listing, if any.
    pub fn open_tail(&self) -> Option<String> {
        let open = self.tails.iter().filter(|tail| tail.open);
        let texts: Vec<String> = open
            .map(|tail| format!("agent {}: {}", tail.agent, tail.why))
            .collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

/// Fetches the summary of a source's journal generations, without their files.
pub async fn journal_summary(cluster: &Cluster, source: &SourceRef) -> Result<v1::ListJournalResponse> {
    let request = v1::ListJournalRequest {
        source: Some(wire_source(source)),
        limit: 1,
        ..v1::ListJournalRequest::default()
    };
    cluster.call(Control::list_journal, &request).await
}

/// Lists one generation of a source's journal completely; by default the current one.
pub async fn journal(
    cluster: &Cluster,
    source: &SourceRef,
    generation: Option<Generation>,
) -> Result<Journal> {
    let tails = Mutex::new(Vec::new());
    let deleted = Mutex::new(Vec::new());
    let found = pages(|after| async {
        let request = v1::ListJournalRequest {
            source: Some(wire_source(source)),
            after,
            generation: generation.map(|generation| generation.0),
            limit: 0,
        };
        let answer = cluster
            .control()
            .list_journal(request)
            .await
            .map_err(from_status)?
            .into_inner();
        tails.lock().extend(answer.tails.into_iter().map(TailRow::from));
        let ranges = answer.deleted.into_iter().map(|range| (range.first, range.last));
        deleted.lock().extend(ranges);
        Ok((answer.files, answer.next))
    })
    .await?;
    let files = found.into_iter().map(JournalFileRow::try_from);
    Ok(Journal {
        files: files.collect::<Result<_>>()?,
        tails: tails.into_inner(),
        deleted: deleted.into_inner(),
    })
}
