//! Saves a scan after its last complete segment, so that a later search continues there.
//!
//! Finished segments never change. A checkpoint therefore depends only on the backup, the timeline's history and the
//! options of the scan, and holds its results before any filter of the search is applied. A scan from an older
//! backup is no substitute: it knows other table sizes, and can group transactions differently.

use holdfast_core::{UnixMillis, exact_time, now, unix_millis};
use holdfast_postgres::{AccidentScan, Summary, TimelineHistory};
use holdfast_restore::{
    Snapshot,
    events::{Cache, CacheEntry, Findings},
};
use serde::{Deserialize, Serialize};

/// A scan whose results have more items than this is not saved, which bounds the memory for them.
const ITEMS_MAX: usize = 200_000;
/// A period that ends less than this long ago is assumed to be relative to the start of the search.
const PRESENT_MS: u64 = 60_000;

/// What a scan has found in some segments.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Results {
    summaries: Vec<Summary>,
    undos: Vec<(String, UnixMillis)>,
    /// The transactions that began before the backup, with the times of their commits.
    early_commits: Vec<(u32, UnixMillis)>,
}

impl Results {
    /// Takes the results since the last call. `time` is that of the last known commit.
    pub fn take(scan: &mut AccidentScan, time: UnixMillis) -> Self {
        let mut summaries = scan.take_summaries();
        for summary in summaries.iter_mut().filter(|summary| summary.at == 0) {
            (summary.at, summary.ended_at) = (time, time);
        }
        Self {
            summaries,
            undos: scan.take_undos(),
            early_commits: scan.take_early_commits(),
        }
    }

    /// Adds the results of a scan from `snapshot` to a search.
    pub fn report(self, snapshot: &Snapshot, history: &TimelineHistory, findings: &mut Findings) {
        for summary in self.summaries {
            if summary.at <= findings.query.until
                && let Some(event) = super::listing::add(&mut findings.listing, summary, history)
            {
                findings.add(event);
            }
        }
        findings.listing.add_undos(self.undos);
        for (xid, at) in self.early_commits {
            if (findings.query.since..=findings.query.until).contains(&at) {
                findings.omit(format!(
                    "rows that transaction {xid} changed before snapshot {}, although it committed at {}; if an \
                     older snapshot exists, use an earlier --since",
                    snapshot.root().clear.snapshot,
                    exact_time(at)
                ));
            }
        }
    }

    fn items(&self) -> usize {
        let changes = self
            .summaries
            .iter()
            .map(|summary| summary.damage.len() + summary.lesser.len());
        let markers = self.undos.iter().map(|(markers, _)| markers.lines().count());
        changes.chain(markers).sum::<usize>() + self.early_commits.len()
    }
}

/// How far a scan has read.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The number of the first segment that it has not read.
    pub next_segment: u64,
    /// The time of the last known commit.
    pub time: UnixMillis,
    pub results: Vec<Results>,
    items: usize,
}

/// The checkpoint of one scan.
pub(super) struct Checkpoint {
    /// `None` without a cache, and once the scan can no longer be saved.
    entry: Option<CacheEntry>,
    pub progress: Progress,
    has_advanced: bool,
}

impl Checkpoint {
    pub fn new(
        cache: Option<&Cache>,
        snapshot: &Snapshot,
        history: &TimelineHistory,
        findings: &Findings,
    ) -> Self {
        let query = findings.query;
        let exhaustive = findings
            .listing
            .filter
            .includes_all
            .then_some(query.since..=query.until);
        // A period that ends at the present is never searched again.
        let is_past = query.until.saturating_add(PRESENT_MS) < unix_millis(now());
        let cache = cache.filter(|_| exhaustive.is_none() || is_past);
        let inputs = format!(
            "{} {history:?} {:?} {exhaustive:?}",
            snapshot.root().clear.snapshot,
            query.threshold
        );
        Self {
            entry: cache.map(|cache| cache.entry(snapshot.reader().keys(), &inputs)),
            progress: Progress::default(),
            has_advanced: false,
        }
    }

    /// Loads the saved scan, if `is_usable` accepts its progress.
    pub fn resume(&mut self, is_usable: impl FnOnce(&Progress) -> bool) -> Option<AccidentScan> {
        let (progress, scan): (Progress, AccidentScan) = self.entry.as_ref()?.load()?;
        is_usable(&progress).then(|| {
            self.progress = progress;
            scan
        })
    }

    /// Records that the scan has read the complete segment `number`.
    pub fn advance(&mut self, number: u64, time: UnixMillis, results: &Results) {
        let items = results.items();
        self.progress.items += items;
        if self.entry.is_none() || self.progress.items > ITEMS_MAX {
            return self.abandon();
        }
        self.progress.results.extend((items > 0).then(|| results.clone()));
        (self.progress.next_segment, self.progress.time) = (number + 1, time);
        self.has_advanced = true;
    }

    /// Leaves the saved checkpoint as it is.
    pub fn abandon(&mut self) {
        (self.entry, self.progress) = Default::default();
    }

    /// Saves the scan, which must have read nothing since [`Self::advance`]. Only the first call has an effect.
    pub fn save(&mut self, scan: &AccidentScan) {
        if let Some(entry) = self.entry.take().filter(|_| self.has_advanced) {
            entry.store(&(&self.progress, scan));
        }
    }
}
