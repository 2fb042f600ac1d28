//! Reads and verifies the audit objects in a store with the recovery kit.
//!
//! Each segment names its predecessor, so a log is found by following the chain back from its last segment. A store
//! has several logs after a takeover, and after a rollback or a forced failover made a log diverge.

use super::summary::Summary;
use holdfast_core::{
    ErrorKind, Fault, HasKind as _, Result, count_of,
    fault::{corrupt, findings, invalid},
    limits, message,
};
use holdfast_net::{
    audit::Head,
    audit_copy::{Id, OBJECTS_MAX, Object, SEGMENT_RECORDS, Segment, Settings},
    catalog_copy::COPY_MAX,
    kit::RecoveryKit,
};
use holdfast_store::{Area, ObjectKind, ObjectName, Store};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{sync::mpsc, task::JoinSet};

/// How often the store is read if a running controller replaces objects in the meantime.
const ATTEMPTS_MAX: usize = 5;
/// Number of segments that are requested at once, which hides the latency of a bucket.
const READ_AHEAD: usize = 32;
/// A larger segment is not read ahead.
const READ_AHEAD_BYTES_MAX: usize = 1 << 20;

/// The audit objects that the kit's cluster wrote to a store.
pub(crate) struct StoredAudit {
    store: Arc<dyn Store>,
    kit: RecoveryKit,
    /// The kit's own cluster first, then newest first.
    pub(super) logs: Vec<StoredLog>,
    /// The newest settings of each log.
    settings: Vec<Object>,
    /// Objects that are missing, damaged or forged.
    problems: BTreeSet<String>,
    /// Whether a listed object was deleted before it was read.
    has_changed: bool,
}

pub(super) struct StoredLog {
    pub summary: Summary,
    /// The segments before `last`, oldest first.
    earlier: Vec<Id>,
    /// The records after the last full segment. Kept in memory, because a running controller replaces their objects.
    last: Segment,
    /// Whether the segments reach back to record 1.
    is_complete: bool,
}

impl StoredAudit {
    /// Verifies all current objects, and prints a warning for each problem.
    pub(crate) async fn open(store: Arc<dyn Store>, kit: RecoveryKit) -> Result<Self> {
        let mut audit = Self {
            store,
            kit,
            logs: Vec::new(),
            settings: Vec::new(),
            problems: BTreeSet::new(),
            has_changed: false,
        };
        for _ in 0..ATTEMPTS_MAX {
            (audit.logs, audit.settings, audit.problems, audit.has_changed) = Default::default();
            audit.scan().await?;
            if !audit.has_changed {
                break;
            }
        }
        for problem in audit.problems.iter().take(limits::LISTED_PROBLEMS_MAX) {
            message!("warning: {problem}");
        }
        Ok(audit)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.logs.is_empty() && self.settings.is_empty()
    }

    /// The newest settings of each log.
    pub(crate) fn settings<T: serde::de::DeserializeOwned>(&self) -> Result<Vec<Settings<T>>> {
        let files = self.settings.iter().filter_map(|object| match object {
            Object::Settings(file) => Some(file),
            Object::Segment(_) => None,
        });
        // The parser's message could quote a secret.
        let unreadable = |_| corrupt("this version cannot read the store's settings; upgrade holdfastctl");
        files
            .map(|file| serde_json::from_str(file).map_err(unreadable))
            .collect()
    }

    /// Fails if any object could not be used.
    pub(crate) fn require_intact(&self) -> Result<()> {
        if self.problems.is_empty() {
            return Ok(());
        }
        let text = format!(
            "the store's copy of the audit log and the users has {}",
            count_of(self.problems.len(), "problem")
        );
        Err(findings(text).with_hint("repeat the command with another store"))
    }

    pub(super) fn kit(&self) -> &RecoveryKit {
        &self.kit
    }

    /// Returns the segment at `index` of a log; `None` after the last.
    pub(super) async fn segment(&self, log: &StoredLog, index: usize) -> Result<Option<Segment>> {
        let Some(id) = log.earlier.get(index) else {
            return Ok((index == log.earlier.len()).then(|| log.last.clone()));
        };
        let name = ObjectName::audit(id.0);
        let bytes = self.store.get(&name, COPY_MAX).await?;
        match Object::open(*id, &bytes, &self.kit) {
            Ok(Object::Segment(segment)) => Ok(Some(segment)),
            _ => Err(corrupt(format!("{name} changed while it was being read"))),
        }
    }

    /// Encodes the settings for a takeover.
    pub(crate) fn encode_settings(&self) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for settings in &self.settings {
            serde_json::to_writer(&mut bytes, settings).map_err(invalid)?;
        }
        Ok(bytes)
    }

    /// The number of records that [`Self::send_segments`] sends.
    pub(crate) fn records(&self) -> u64 {
        let complete = self.logs.iter().filter(|log| log.is_complete);
        complete.map(|log| log.summary.head.sequence).sum()
    }

    /// Sends each segment of the complete logs as a line of JSON, in parts of at most `part_bytes`.
    pub(crate) async fn send_segments(&self, parts: mpsc::Sender<Vec<u8>>, part_bytes: usize) -> Result<()> {
        for log in self.logs.iter().rev().filter(|log| log.is_complete) {
            let mut index = 0;
            while let Some(segment) = self.segment(log, index).await? {
                let mut line = serde_json::to_vec(&Object::Segment(segment)).map_err(invalid)?;
                line.push(b'\n');
                for part in line.chunks(part_bytes) {
                    if parts.send(part.to_vec()).await.is_err() {
                        return Err(invalid("the controller stopped reading the audit log"));
                    }
                }
                index += 1;
            }
        }
        Ok(())
    }

    async fn scan(&mut self) -> Result<()> {
        let listed = self.list().await?;
        let mut unvisited = listed.clone();
        // A longer log is read first, which removes the superseded objects of that log from `unvisited`.
        let mut settings = BTreeSet::new();
        for id in listed.iter().rev().filter(|id| id.is_segment()) {
            if unvisited.remove(id)
                && let Some(Object::Segment(last)) = self.read(*id).await?
            {
                settings.extend(self.follow(last, &listed, &mut unvisited).await?);
            }
        }
        // Settings are written before the records, so they may be ahead of every log.
        settings.extend(unvisited.into_iter().filter(|id| id.is_settings()));
        if settings.is_empty() && !self.logs.is_empty() {
            self.problems
                .insert("the copy of the users and approval rules is missing".into());
        }
        for id in settings {
            let object = self.read(id).await?;
            self.settings.extend(object);
        }
        let cluster = self.kit.cluster;
        self.logs
            .sort_by_key(|log| (log.summary.cluster != cluster, Reverse(log.summary.last_at)));
        Ok(())
    }

    /// Adds the log that ends with `last`, and returns its newest settings object.
    async fn follow(
        &mut self,
        mut last: Segment,
        listed: &BTreeSet<Id>,
        unvisited: &mut BTreeSet<Id>,
    ) -> Result<Option<Id>> {
        let writer = self.kit.cluster;
        let (mut segment, mut earlier, mut settings) = (last.clone(), Vec::new(), None);
        let mut ahead = BTreeMap::new();
        let is_complete = loop {
            for head in segment.records.iter().rev().map(Head::at) {
                unvisited.remove(&Id::segment(writer, head));
                let id = Id::settings(writer, head);
                unvisited.remove(&id);
                settings = settings.or(listed.get(&id).copied());
            }
            if segment.previous.sequence == 0 {
                break true;
            }
            let id = Id::segment(writer, segment.previous);
            let previous = if listed.contains(&id) {
                if !ahead.contains_key(&id) {
                    ahead = self.read_ahead(listed, id).await;
                }
                let bytes = ahead.remove(&id).flatten();
                match bytes.and_then(|bytes| Object::open(id, &bytes, &self.kit).ok()) {
                    Some(object) => Some(object),
                    None => self.read(id).await?,
                }
            } else {
                None
            };
            match previous {
                Some(Object::Segment(previous)) if previous.head() == segment.previous => segment = previous,
                _ => {
                    let (cluster, next) = (segment.cluster, segment.previous.sequence + 1);
                    self.problems.insert(format!(
                        "the audit log of cluster {cluster} has a gap before record {next}"
                    ));
                    break false;
                }
            }
            if earlier.is_empty() && ((segment.records.len() + last.records.len()) as u64) <= SEGMENT_RECORDS
            {
                last.previous = segment.previous;
                last.records = [segment.records.as_slice(), last.records.as_slice()].concat();
            } else {
                earlier.push(id);
            }
        };
        earlier.reverse();
        let summary = Summary {
            name: "the store's audit log".into(),
            cluster: last.cluster,
            head: last.head(),
            last_at: last.records.last().map_or(0, |record| record.at),
            signature: Some(last.signature.clone()),
        };
        self.logs.push(StoredLog {
            summary,
            earlier,
            last,
            is_complete,
        });
        Ok(settings)
    }

    /// Fetches the object `newest` and those before it. `None` marks a failure, which [`Self::read`] then explains.
    async fn read_ahead(&self, listed: &BTreeSet<Id>, newest: Id) -> BTreeMap<Id, Option<Vec<u8>>> {
        let mut reads = JoinSet::new();
        for &id in listed.range(..=newest).rev().take(READ_AHEAD) {
            let store = Arc::clone(&self.store);
            reads.spawn(async move {
                let name = ObjectName::audit(id.0);
                let bytes = store.get(&name, READ_AHEAD_BYTES_MAX).await;
                (id, bytes.ok().map(Vec::from))
            });
        }
        reads.join_all().await.into_iter().collect()
    }

    async fn list(&mut self) -> Result<BTreeSet<Id>> {
        let (mut ids, mut after, mut count) = (BTreeSet::new(), None, 0);
        while count < OBJECTS_MAX {
            let page = self
                .store
                .list(Area::Audit, after.as_ref(), limits::LIST_PAGE)
                .await?;
            let Some(last) = page.last() else { return Ok(ids) };
            after = Some(last.name.clone());
            count += page.len();
            ids.extend(page.iter().filter_map(|listed| match listed.name.kind()? {
                ObjectKind::Audit(id) => Some(Id(id)).filter(|id| id.is_written_by(self.kit.cluster)),
                _ => None,
            }));
        }
        self.problems.insert(format!(
            "the directory audit/ reaches the limit of {OBJECTS_MAX} objects, so the rest was not read"
        ));
        Ok(ids)
    }

    /// Reads and verifies an object. One that cannot be used is noted as a problem.
    async fn read(&mut self, id: Id) -> Result<Option<Object>> {
        let name = ObjectName::audit(id.0);
        let reason = match self.store.get(&name, COPY_MAX).await {
            Ok(bytes) => match Object::open(id, &bytes, &self.kit) {
                Ok(object) => return Ok(Some(object)),
                Err(error) => format!("is damaged or forged: {error}"),
            },
            Err(error) if error.is_outage() => return Err(Fault::from(error)),
            Err(error) => {
                self.has_changed |= error.kind() == ErrorKind::NotFound;
                format!("cannot be read: {error}")
            }
        };
        self.problems.insert(format!("{name} {reason}"));
        Ok(None)
    }
}
