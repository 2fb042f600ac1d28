//! Adds audit records up by source, and collects those that the report lists.

use crate::catalog::{audit::POLICY_SOURCES, model::Audit};
use holdfast_core::{SourceRef, UnixMillis, exact_time, limits};
use holdfast_net::{
    audit::OK,
    period_report::{Activity, Event, Tally},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// Maximum size of the listed events. Escaping can multiply it by six, and the file must fit in one message.
const EVENT_BYTES_MAX: usize = limits::MESSAGE_MAX / 8;

/// What a record means for the report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Backup,
    Test,
    Restore,
    /// A restore that a client described in its own words.
    LocalRestore,
    MaskedCopy,
    LocalMaskedCopy,
    Copy,
    SourceApplied,
    SourceChanged,
    SourceDeleted,
    /// Names the sources of a policy that has changed.
    PolicySources,
    /// A setting that can affect several sources.
    SharedSetting,
    /// A shared setting was applied, perhaps without a change.
    SharedApplied,
    SharedDeleted,
}

impl Kind {
    fn of(record: &Audit) -> Option<Self> {
        Some(match record.action.as_str() {
            "backup.finish" => Self::Backup,
            "test-restore.finish" | "drill-restore.finish" => Self::Test,
            "restore.finish" | "undo.finish" => Self::Restore,
            "restore.local.finish" => Self::LocalRestore,
            "masked-copy.finish" => Self::MaskedCopy,
            "masked-copy.local.finish" => Self::LocalMaskedCopy,
            // The other actions have no effect if they are refused.
            _ if record.outcome != OK => return None,
            "backup.copy" => Self::Copy,
            "source.put" | "source.register" | "source.take-over" => Self::SourceApplied,
            POLICY_SOURCES => Self::PolicySources,
            "source.delete" => Self::SourceDeleted,
            "policy.put" | "store.put" | "group.put" | "plan.put" => Self::SharedApplied,
            "policy.delete" | "store.delete" | "group.delete" | "plan.delete" => Self::SharedDeleted,
            // Every other action on these objects is a change, unless it is known to leave the settings alone.
            action => match action.split_once('.')? {
                ("source", "accept" | "deadline" | "observe-member" | "succeed")
                | ("store", "contested" | "damage" | "note" | "prune" | "scrub" | "take-over" | "undelete")
                | ("group", "give-up" | "run" | "take-over")
                | (
                    "plan",
                    "approve" | "check" | "drill" | "end" | "resume" | "run" | "step" | "stop" | "undo",
                ) => {
                    return None;
                }
                ("source", _) => Self::SourceChanged,
                ("policy" | "store" | "group" | "plan", _) => Self::SharedSetting,
                _ => return None,
            },
        })
    }
}

pub(super) struct Ledger {
    period: Range<UnixMillis>,
    /// The sources that existed during the period, even if nothing happened to them.
    sources: BTreeMap<SourceRef, Activity>,
    /// For each source and store, the object of the newest record of a copy.
    last_copies: BTreeMap<(SourceRef, String), String>,
    /// The kind and name of each shared setting that exists.
    shared: BTreeSet<(String, String)>,
    events: Vec<Event>,
    event_bytes: usize,
    /// The number of events beyond [`EVENT_BYTES_MAX`].
    unlisted: u64,
}

impl Ledger {
    pub(super) fn new(period: Range<UnixMillis>) -> Self {
        Self {
            period,
            sources: BTreeMap::new(),
            last_copies: BTreeMap::new(),
            shared: BTreeSet::new(),
            events: Vec::new(),
            event_bytes: 0,
            unlisted: 0,
        }
    }

    pub(super) fn push(&mut self, record: Audit) {
        let Some(mut kind) = Kind::of(&record).filter(|_| record.at < self.period.end) else {
            return;
        };
        let source = self.source_of(kind, &record.object);
        if let (Kind::Copy, Some(source)) = (kind, &source)
            && self.is_repeated_copy(source, &record.object)
        {
            return;
        }
        match kind {
            // Only the first one is listed, because a later change has its own record. The first one can change the
            // policy of a new group's members.
            Kind::SharedApplied if !self.shared.insert(shared_key(&record)) => return,
            Kind::SharedDeleted => {
                self.shared.remove(&shared_key(&record));
            }
            // The preceding record lists the change itself.
            Kind::PolicySources => {
                if self.period.contains(&record.at) {
                    for name in record.object.split(' ').flat_map(str::parse::<SourceRef>) {
                        count(self.sources.entry(name).or_default(), kind, &record);
                    }
                }
                return;
            }
            _ => {}
        }
        // A host's repeated registration is recorded only if it changes the source.
        let is_known = source
            .as_ref()
            .is_some_and(|source| self.sources.contains_key(source));
        if is_known && record.action == "source.register" {
            kind = Kind::SourceChanged;
        }
        if record.at < self.period.start {
            match (kind, source) {
                (Kind::SourceDeleted, Some(source)) => drop(self.sources.remove(&source)),
                (Kind::SourceApplied, Some(source)) => {
                    self.sources.entry(source).or_default();
                }
                _ => {}
            }
            return;
        }
        if let Some(source) = &source {
            count(self.sources.entry(source.clone()).or_default(), kind, &record);
        }
        let is_routine = matches!(kind, Kind::Backup | Kind::Test | Kind::Copy | Kind::SourceApplied);
        if !is_routine || record.outcome != OK {
            self.list(source, record);
        }
    }

    /// States how many events are not listed, if any.
    pub(super) fn omission(&self) -> Option<String> {
        (self.unlisted > 0).then(|| {
            format!(
                "the last {} events are counted, but not listed; request shorter periods",
                self.unlisted
            )
        })
    }

    pub(super) fn finish(mut self) -> (Vec<Activity>, Vec<Event>) {
        self.events.sort_by(|left, right| left.at.cmp(&right.at));
        let sources = self.sources.into_iter().map(|(source, activity)| Activity {
            source: source.to_string(),
            ..activity
        });
        (sources.collect(), self.events)
    }

    /// Whether the same copy was recorded again after a crash. Its object ends with the name of the store.
    fn is_repeated_copy(&mut self, source: &SourceRef, object: &str) -> bool {
        let store = object.rsplit(' ').next().unwrap_or_default();
        let last = (self.last_copies).insert((source.clone(), store.to_owned()), object.to_owned());
        last.as_deref() == Some(object)
    }

    /// The object of a record about a source starts with `SOURCE` or `SOURCE@SNAPSHOT`.
    fn source_of(&self, kind: Kind, object: &str) -> Option<SourceRef> {
        let mut words = object
            .split([' ', '@'])
            .map(|word| word.parse::<SourceRef>().ok());
        match kind {
            Kind::PolicySources | Kind::SharedSetting | Kind::SharedApplied | Kind::SharedDeleted => None,
            // A client names the source anywhere, as in `export of SOURCE`. Its claim must not create a source.
            Kind::LocalRestore | Kind::LocalMaskedCopy => {
                words.flatten().find(|source| self.sources.contains_key(source))
            }
            _ => words.next().flatten(),
        }
    }

    fn list(&mut self, source: Option<SourceRef>, record: Audit) {
        let texts = [&record.actor, &record.action, &record.object, &record.outcome];
        self.event_bytes += size_of::<Event>() + texts.iter().map(|text| text.len()).sum::<usize>();
        if self.event_bytes > EVENT_BYTES_MAX {
            self.unlisted += 1;
            return;
        }
        self.events.push(Event {
            at: exact_time(record.at),
            source: source.as_ref().map(ToString::to_string),
            actor: record.actor,
            action: record.action,
            object: record.object,
            outcome: record.outcome,
        });
    }
}

fn shared_key(record: &Audit) -> (String, String) {
    let kind = record.action.split('.').next().unwrap_or_default();
    (kind.to_owned(), record.object.clone())
}

fn count(activity: &mut Activity, kind: Kind, record: &Audit) {
    let is_ok = record.outcome == OK;
    let add = |tally: &mut Tally| {
        tally.ok += u64::from(is_ok);
        tally.failed += u64::from(!is_ok);
    };
    match kind {
        Kind::Backup => {
            add(&mut activity.backups);
            let finished = is_ok.then(|| exact_time(record.at));
            activity.last_backup = activity.last_backup.take().max(finished);
        }
        Kind::Test => add(&mut activity.tests),
        Kind::Restore | Kind::LocalRestore => add(&mut activity.restores),
        Kind::MaskedCopy | Kind::LocalMaskedCopy => add(&mut activity.masked_copies),
        Kind::Copy => activity.copies += 1,
        Kind::SourceChanged | Kind::SourceDeleted | Kind::PolicySources => activity.changes += 1,
        Kind::SourceApplied | Kind::SharedSetting | Kind::SharedApplied | Kind::SharedDeleted => {}
    }
}
