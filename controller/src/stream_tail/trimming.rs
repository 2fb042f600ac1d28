//! Trims, checks and deletes this controller's stream tails. Each cluster member does so based on its own catalog.
//!
//! To *trim* a tail is to remove the frames that journal pages now store. A tail is *claimed* once a file records that
//! it belongs to a source of this catalog; only a claimed tail is ever deleted.

use super::{StreamTails, coverage::Coverage, file::TailLog, state::TailRange, tail::Tail};
use crate::{
    blocking::blocking,
    catalog::{
        CatalogView, Queries as _,
        model::{ExpiredRanges, Journal},
        query::ranges::RangeQueries as _,
        split::Split,
    },
    error::Result,
};
use holdfast_core::{Generation, UnixMillis};
use holdfast_repo::tail::TailId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How often the catalog is checked for new pages.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a file is read even without a new page, to detect damage while other members still have a copy.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// A journal's next page number, file count and expired ranges. It changes when the journal gains or loses a file.
type JournalFingerprint = (u64, u64, Option<ExpiredRanges>);

/// The result of the last trimming pass over a tail.
struct LastPass {
    /// The journal's fingerprint when the tail was last trimmed; `None` if the next pass must not be skipped.
    fingerprint: Option<JournalFingerprint>,
    read_at: Instant,
    has_failed: bool,
}

impl LastPass {
    fn new() -> Self {
        Self {
            fingerprint: None,
            read_at: Instant::now(),
            has_failed: false,
        }
    }
}

/// Trims the tails for the life of the process. `has_all_pages` returns whether this member's store has every page that
/// the catalog lists.
pub(crate) async fn keep_trimmed(
    tails: &StreamTails,
    view: &CatalogView,
    has_all_pages: impl Fn() -> bool + Sync,
) {
    let mut passes: BTreeMap<TailId, LastPass> = BTreeMap::new();
    loop {
        let _ = timeout(POLL_INTERVAL, tails.wake.notified()).await;
        for tail in tails.all() {
            let last_pass = passes.entry(tail.id.clone()).or_insert_with(LastPass::new);
            let outcome = match reconcile_claim(&tail, view).await {
                Ok(true) => trim(tails, &tail, view, &has_all_pages, last_pass).await,
                outcome => outcome.map(drop),
            };
            if let Err(error) = &outcome
                && !last_pass.has_failed
            {
                tracing::warn!(source = %tail.id.source, %error, "cannot trim a stream tail; will retry");
            }
            last_pass.has_failed = outcome.is_err();
        }
        tails.forget_unused();
        passes.retain(|id, _| tails.get(id).is_some());
    }
}

/// Trims a tail on the leader before a writer reads it. A failure is harmless: covered frames merely stay in the tail.
pub(crate) async fn trim_now(tails: &StreamTails, tail: &Arc<Tail>, view: &CatalogView) {
    if let Err(error) = trim(tails, tail, view, &|| true, &mut LastPass::new()).await {
        tracing::debug!(source = %tail.id.source, %error, "cannot trim a stream tail");
    }
}

/// Deletes a tail whose journal is gone, and claims one whose source has appeared in the catalog. Returns whether the
/// tail can be trimmed, which requires that it was already claimed, still exists and is intact.
async fn reconcile_claim(tail: &Arc<Tail>, view: &CatalogView) -> Result<bool> {
    let (state, id) = (tail.state(), &tail.id);
    if let Some(claim) = state.claim {
        // Delete nothing while former members (a `Split`) are neither imported nor declared lost.
        if is_obsolete(view, id, claim)? && Split::read(view)?.is_none() {
            // A new source of the same name may have claimed it meanwhile.
            tail.with_log(move |log| {
                if log.state().claim == Some(claim) {
                    log.delete()
                } else {
                    Ok(())
                }
            })
            .await?;
            tracing::info!(source = %id.source, generation = id.generation, "deleted the stream tail of a deleted journal");
            return Ok(false);
        }
        if state.is_incomplete
            && view
                .source(&id.source)?
                .is_some_and(|source| !source.is_followed())
        {
            tail.with_log(TailLog::clear_incomplete).await?;
        }
        return Ok(!state.is_damaged);
    }
    if state.exists
        && !state.is_damaged
        && view.vault(id.vault)?.is_some()
        && let Some(source) = view.source(&id.source)?
        && !is_obsolete(view, id, source.created_at)?
    {
        let claim = source.created_at;
        tail.with_log(move |log| log.adopt(claim)).await?;
    }
    Ok(false)
}

/// Whether the tail's journal was deleted. `claim` is the creation time of the tail's source.
///
/// A follower's catalog may be older than the tail, so a missing journal is not enough: the catalog must also be newer
/// than the source's creation, or show a later source or journal generation.
fn is_obsolete(view: &CatalogView, id: &TailId, claim: UnixMillis) -> Result<bool> {
    let time = view.catalog_time()?;
    Ok(match view.source(&id.source)? {
        None => time > claim,
        Some(source) if source.created_at != claim => source.created_at > claim,
        Some(source) => id.generation < source.generation().0 && journal(view, id)?.is_none(),
    })
}

/// Removes the frames that the journal's pages cover, if the journal has changed or the periodic check is due.
async fn trim(
    tails: &StreamTails,
    tail: &Arc<Tail>,
    view: &CatalogView,
    has_all_pages: &(impl Fn() -> bool + Sync),
    last_pass: &mut LastPass,
) -> Result<()> {
    let Some(journal) = journal(view, &tail.id)? else {
        return Ok(());
    };
    let fingerprint = Some((journal.next_page, journal.files, journal.expired));
    let is_check_due = last_pass.read_at.elapsed() > CHECK_INTERVAL;
    if (last_pass.fingerprint == fingerprint && !is_check_due) || !has_all_pages() {
        return Ok(());
    }
    let ranges: Vec<_> = tail.state().ranges.iter().map(TailRange::range).collect();
    let (view, id, wanted) = (view.clone(), tail.id.clone(), ranges.clone());
    let coverage = blocking(move || Coverage::read(&view, &id, &journal, &wanted)).await?;
    // The coverage may include pages that were added since the first check. Check that the store has those too.
    if !has_all_pages() {
        return Ok(());
    }
    let is_pending = coverage.is_pending();
    if is_check_due || coverage.may_contain_part_of(&ranges) {
        let _memory = tails.internal.take(tail.bytes()).await?;
        tail.with_log(move |log| {
            if is_check_due {
                log.read()?;
            }
            log.trim(|frame| coverage.contains(frame))
        })
        .await?;
        if is_check_due {
            last_pass.read_at = Instant::now();
        }
    }
    // A pending page will cover more frames without changing the fingerprint, so the next pass must not be skipped.
    last_pass.fingerprint = if is_pending { None } else { fingerprint };
    Ok(())
}

fn journal(view: &CatalogView, id: &TailId) -> Result<Option<Journal>> {
    view.journal_of(&id.source, Generation(id.generation))
}
