//! Assembles the WAL that leads from a backup along the surviving history, which may continue in later generations of the
//! journal.

use crate::restore::{Backup, RecoverTo, WalJournal as _, error::PostgresError};
use holdfast_core::{Fault, Generation, fault::not_found};
use holdfast_postgres::{Inheritance, Lineage, RecoveryTarget, SegmentSize, TargetTimeline, TimelineHistory};
use holdfast_restore::{Journal, Result, Snapshot, events::findings::as_omission};

/// The record of a journal's timelines.
pub(crate) fn lineage_of(journal: &Journal) -> Lineage {
    Lineage::new((journal.files().iter()).map(|(name, file)| (name.as_str(), file.kept_at)))
}

/// The successors of a journal that continue its history, each with what it inherits.
pub fn continuations(journal: &Journal) -> impl Iterator<Item = (&Journal, Inheritance)> {
    (journal.successors()).map_while(|later| Some((later, lineage_of(later).inheritance()?.0)))
}

/// The last of the continuations, with the WAL that it inherits.
fn join<'j>(
    first: &Journal,
    continuations: impl Iterator<Item = (&'j Journal, Inheritance)>,
    size: SegmentSize,
) -> Journal {
    continuations.fold(first.clone(), |earlier, (later, inheritance)| {
        later.inheriting(&earlier, |name| inheritance.includes(name, size))
    })
}

/// A generation of a journal.
pub(crate) struct Part {
    pub generation: Generation,
    pub journal: Journal,
    pub lineage: Lineage,
}

impl Part {
    fn new(generation: Generation, journal: Journal) -> Self {
        Self {
            generation,
            lineage: lineage_of(&journal),
            journal,
        }
    }
}

/// The generations of a journal that form one history, for the readers that use several snapshots.
pub struct SurvivingHistory {
    /// Oldest first. Each but the first inherits from the one before it.
    pub(crate) parts: Vec<Part>,
    /// The last generation, with the WAL that it inherits.
    pub journal: Journal,
}

impl SurvivingHistory {
    /// Loads the generation of a snapshot, those from which it inherits, and those that continue it.
    pub async fn load<F>(snapshot: &Snapshot, open: impl Fn(Generation) -> F) -> Result<Self, Fault>
    where
        F: Future<Output = Result<Journal, Fault>>,
    {
        let own = Generation::of_snapshot(snapshot.root().clear.sequence);
        let mut parts = vec![Part::new(own, open(own).await?)];
        while parts[0].lineage.inheritance().is_some() && !parts[0].generation.is_first() {
            let previous = Generation(parts[0].generation.0 - 1);
            parts.insert(0, Part::new(previous, open(previous).await?));
        }
        // Only a history that has a branch can be contradicted.
        while let Some(last) = parts.last()
            && last.lineage.newest().is_some()
            && let Some(next) = last.generation.next()
        {
            let part = Part::new(next, open(next).await?);
            if part.lineage.inheritance().is_none() {
                break;
            }
            parts.push(part);
        }
        let mut journal = parts[0].journal.clone();
        if parts.len() > 1
            && let Some(backup) = Backup::find(snapshot).await?
        {
            let later = Vec::from_iter(parts[1..].iter().map(|part| part.journal.clone()));
            let first = journal.with_successors(later);
            journal = join(&first, continuations(&first), backup.manifest.wal_segment_size);
        }
        Ok(Self { parts, journal })
    }

    pub fn has_generation(&self, generation: Generation) -> bool {
        self.parts.iter().any(|part| part.generation == generation)
    }

    /// Whether it consists of several generations.
    pub fn is_joined(&self) -> bool {
        self.parts.len() > 1
    }

    /// What each generation after this one inherits, oldest first.
    pub fn inheritances_after(&self, generation: Generation) -> Vec<Inheritance> {
        let later = self.parts.iter().filter(|part| part.generation > generation);
        Vec::from_iter(later.filter_map(|part| Some(part.lineage.inheritance()?.0)))
    }

    /// The history of the surviving timeline; `None` if the last generation has no branch.
    pub fn timeline(&self) -> Option<TimelineHistory> {
        let lineage = &self.parts.last()?.lineage;
        lineage.history(lineage.newest()?.0.timeline)
    }

    /// Whether [`Self::journal`] applies to a snapshot: it is of these generations, and no later one has discarded it.
    pub async fn applies_to(&self, snapshot: &Snapshot) -> Result<bool, Fault> {
        let generation = Generation::of_snapshot(snapshot.root().clear.sequence);
        if !self.has_generation(generation) {
            return Ok(false);
        }
        let inheritances = self.inheritances_after(generation);
        let Some(fork) = inheritances.iter().map(|inheritance| inheritance.fork).min() else {
            return Ok(true);
        };
        match Backup::find(snapshot).await {
            Ok(backup) => Ok(backup.is_some_and(|backup| backup.manifest.stop_lsn <= fork)),
            Err(error) => Ok(as_omission(error).map(|_| false)?),
        }
    }

    /// Passes on a snapshot to which the journal applies. Any other is `NotFound`, so that a search skips it.
    pub async fn admit(&self, snapshot: Snapshot) -> Result<Snapshot, Fault> {
        if self.applies_to(&snapshot).await? {
            return Ok(snapshot);
        }
        Err(not_found("the snapshot is not part of the surviving history"))
    }
}

impl RecoverTo {
    /// The generations through which the recovery continues. A requested timeline is one of the backup's own generation.
    fn continuations(&self) -> impl Iterator<Item = (&Journal, Inheritance)> {
        let is_followed = self.recovery.timeline == TargetTimeline::Latest
            && self.recovery.target != RecoveryTarget::Immediate;
        continuations(&self.journal).take_while(move |_| is_followed)
    }

    /// Whether a later generation has replaced the history that a backup is on.
    pub fn discards(&self, backup: &Backup) -> bool {
        (self.continuations()).any(|(_, inheritance)| backup.manifest.stop_lsn > inheritance.fork)
    }

    /// The same recovery with one journal, whose files include the streamed segments and the WAL of the continuations.
    pub(crate) fn assembled_for(&self, backup: &Backup) -> Result<Self> {
        if self.discards(backup) {
            return Err(PostgresError::Discarded.into());
        }
        let size = backup.manifest.wal_segment_size;
        let journal = join(&self.journal, self.continuations(), size);
        Ok(Self {
            recovery: self.recovery.clone(),
            journal: journal.with_streamed_segments(size),
        })
    }
}
