//! What policies want of each source: the next run, and which snapshots stay. Read from the catalog whenever it is asked.

mod retention;
pub mod retired;
mod wal;

use retention::why_nothing_goes;
pub use retention::{Fate, RetentionPlan, lost, retention};
pub use wal::{WalPlan, wal};

use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{PolicyRecord, Source, SourcePlan},
    },
    data::tails::queue_of,
    error::{Error, Result},
    fleet::Fleet,
};
use holdfast_core::{Name, SourceRef, UnixMillis};
use holdfast_policy::{Policy, Progress, Run, STANDARD, Schedule, Timetable};
use std::collections::BTreeMap;

/// Who made a policy that nobody applied.
const BUILT_IN: UnixMillis = 0;

/// Most sources that run one after the other.
const FOLLOWED_MAX: usize = 16;
/// How long after the one before it a source is to have its snapshot.
const FOLLOWS_WITHIN_MS: u64 = 6 * 3600 * 1000;

/// A policy that can be acted upon.
#[derive(Debug, Clone)]
pub struct Compiled {
    /// As it is kept.
    pub record: PolicyRecord,
    /// Its settings.
    pub policy: Policy,
    /// When runs begin.
    pub timetable: Timetable,
}

impl Compiled {
    fn new(record: PolicyRecord) -> Result<Self> {
        let wrong = |why: String| Error::corrupt(format!("policy {}", record.name), why);
        let policy = Policy::from_json(&record.document).map_err(|error| wrong(error.to_string()))?;
        let timetable = policy
            .timetable(&record.time_zone)
            .map_err(|error| wrong(error.to_string()))?;
        Ok(Self {
            record,
            policy,
            timetable,
        })
    }

    /// When backups are restored as a test; none when never.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn tests(&self) -> Result<Option<Schedule>> {
        let tests = self.policy.tests(&self.record.time_zone);
        tests.map_err(|error| Error::corrupt(format!("policy {}", self.record.name), error.to_string()))
    }

    /// Nobody applied it.
    #[must_use]
    pub fn is_built_in(&self) -> bool {
        self.record.created_at == BUILT_IN
    }
}

/// All policies by name, the standard among them.
#[derive(Debug, Default)]
pub struct Policies {
    good: BTreeMap<Name, Compiled>,
    /// What cannot be acted upon, and why: a newer version wrote it, or its time zone is gone.
    broken: BTreeMap<Name, String>,
}

impl Policies {
    /// Reads them. One that cannot be acted upon stands for nothing, and nothing takes its place.
    ///
    /// # Errors
    /// When the catalog cannot be read.
    pub fn read(view: &CatalogView) -> Result<Self> {
        let name: Name = STANDARD
            .parse()
            .map_err(|_| Error::Internal("the standard policy has no name".into()))?;
        let standard = PolicyRecord {
            name: name.clone(),
            document: Policy::standard(name)
                .to_json()
                .map_err(|error| Error::Internal(error.to_string()))?,
            time_zone: local_zone(),
            created_at: BUILT_IN,
            changed_at: BUILT_IN,
            schedule_at: BUILT_IN,
        };
        let mut all = Self::default();
        let applied = view.policies()?;
        let built_in = applied.iter().all(|record| record.name != standard.name);
        for record in applied.into_iter().chain(built_in.then_some(standard)) {
            let name = record.name.clone();
            match Compiled::new(record) {
                Ok(compiled) => {
                    all.good.insert(name, compiled);
                }
                Err(error) => {
                    all.broken.insert(name, error.to_string());
                }
            }
        }
        Ok(all)
    }

    /// Those that cannot be acted upon, and why.
    pub fn broken(&self) -> impl Iterator<Item = (&Name, &String)> {
        self.broken.iter()
    }

    /// The policy of that name.
    #[must_use]
    pub fn get(&self, name: &Name) -> Option<&Compiled> {
        self.good.get(name)
    }

    /// All of them by name.
    pub fn iter(&self) -> impl Iterator<Item = &Compiled> {
        self.good.values()
    }
}

/// The time zone of this machine by name; UTC where it has none.
#[must_use]
pub fn local_zone() -> String {
    let zone = jiff::tz::TimeZone::system();
    zone.iana_name().unwrap_or("UTC").to_owned()
}

/// Why a run that is due does not begin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    /// The host is off, or cannot reach the controller.
    #[error("agent {0} is not connected")]
    Away(Name),
    /// Its last run, or one that somebody asked for, goes on.
    #[error("its backup runs")]
    Running,
    /// Two machines say that they are the host.
    #[error("two machines use the identity of agent {0}")]
    Double(Name),
    /// The collector needs a moment without backups.
    #[error("a garbage collection runs")]
    Collecting,
    /// Others are first.
    #[error("{0} planned backups run already")]
    Queue(usize),
}

/// What is ahead of a source.
#[derive(Debug, Clone)]
pub struct Outlook<'p> {
    /// Its policy.
    pub policy: &'p Compiled,
    /// What became of its runs.
    pub plan: SourcePlan,
    /// The next run; none without a schedule.
    pub run: Option<Run>,
    /// By when there is to be a newer snapshot.
    pub overdue_at: Option<UnixMillis>,
}

impl Outlook<'_> {
    /// Whether the next run is to begin.
    #[must_use]
    pub fn is_due(&self, now: UnixMillis) -> bool {
        self.run.is_some_and(|run| run.begins <= now)
    }

    /// Whether a newer snapshot should be there by now.
    #[must_use]
    pub fn is_overdue(&self, now: UnixMillis) -> bool {
        self.overdue_at.is_some_and(|at| at < now)
    }
}

/// What is ahead of a source; none where nobody plans for it: it has no policy, or its host was deleted.
///
/// # Errors
/// When the catalog cannot be read.
pub fn outlook<'p>(
    view: &CatalogView,
    policies: &'p Policies,
    source: &Source,
    now: UnixMillis,
) -> Result<Option<Outlook<'p>>> {
    let name = &source.source;
    let Some(plan) = view.source_plan(name)? else {
        return Ok(None);
    };
    let Some(policy) = policies.get(&plan.policy) else {
        return Ok(None);
    };
    if view.agent(&name.agent)?.is_none() {
        return Ok(None);
    }
    // A time in the future is from a clock that was wrong: it says nothing.
    let known = |at: UnixMillis| if at > now { 0 } else { at };
    let progress = Progress {
        // A changed schedule makes up for nothing that it did not plan.
        planned: plan.planned.max(known(policy.record.schedule_at)),
        failures: plan.failures,
        failed_at: plan.failed_at,
    };
    let (table, key) = (&policy.timetable, name.to_string());
    // Before its first whole snapshot a source is as old as its plan.
    let since = [plan.saved_at, plan.assigned_at, policy.record.schedule_at].map(known);
    let since = since.into_iter().max().unwrap_or_default();
    let (run, overdue_at) = match &policy.policy.run_after {
        None => (table.next(&key, &progress, now), table.overdue_at(&key, since)),
        Some(first) => match followed(view, policies, name, first)? {
            Some((ended, overdue_at)) => {
                let overdue_at = if ended > since { Some(ended) } else { overdue_at };
                let overdue_at = overdue_at.map(|at| at.saturating_add(FOLLOWS_WITHIN_MS));
                (table.next_after(ended, &progress, now), overdue_at)
            }
            None => (None, None),
        },
    };
    Ok(Some(Outlook {
        run,
        overdue_at,
        policy,
        plan,
    }))
}

/// When the last good backup of the source ended that `name` runs after, and by when the first of them all is to have a newer one. None where
/// nobody plans for it, or it runs after `name` itself.
fn followed(
    view: &CatalogView,
    policies: &Policies,
    name: &SourceRef,
    first: &SourceRef,
) -> Result<Option<(UnixMillis, Option<UnixMillis>)>> {
    let Some(ended) = view.source_plan(first)?.map(|plan| plan.saved_at) else {
        return Ok(None);
    };
    let mut source = first.clone();
    for _ in 0..FOLLOWED_MAX {
        let Some(plan) = view.source_plan(&source)?.filter(|_| source != *name) else {
            return Ok(None);
        };
        let Some(policy) = policies.get(&plan.policy) else {
            return Ok(None);
        };
        match &policy.policy.run_after {
            Some(before) => source = before.clone(),
            None => {
                let overdue_at = policy.timetable.overdue_at(&source.to_string(), plan.saved_at);
                return Ok(Some((ended, overdue_at)));
            }
        }
    }
    Ok(None)
}

/// The first connected agent of a source; while its server is down, a member whose server is primary.
pub(crate) fn serving_agent<'s>(source: &'s Source, fleet: &dyn Fleet) -> Option<&'s Name> {
    let queue = |agent| {
        queue_of(fleet.queues(agent).as_ref(), agent, &source.source)
            .cloned()
            .unwrap_or_default()
    };
    let mut connected = source.agents().filter(|agent| fleet.is_connected(agent));
    let first = connected.next()?;
    connected
        .find(|member| queue(first).is_server_down && queue(*member).primary.is_some())
        .or(Some(first))
}

/// Who would back the source up now.
///
/// # Errors
/// Why nobody can.
pub fn who(source: &Source, fleet: &dyn Fleet) -> std::result::Result<Name, Wait> {
    let Some(agent) = serving_agent(source, fleet) else {
        return Err(Wait::Away(source.source.agent.clone()));
    };
    if fleet.doubles().contains(agent) {
        return Err(Wait::Double(agent.clone()));
    }
    Ok(agent.clone())
}
