//! Reads an audit log in the same way from the cluster and from a store.

use super::{
    live::{self, LiveLog},
    stored::{StoredAudit, StoredLog},
    summary::{LogRow, Summary, unknown_log},
};
use crate::{
    cli::AuditStoreArgs,
    cluster::Cluster,
    commands::{connect, recover},
};
use holdfast_core::{Result, fault::not_found};
use holdfast_net::{audit::Record, kit::RecoveryKit, pki::Fingerprint};
use std::path::PathBuf;

pub(super) enum Source {
    Cluster(Box<Cluster>),
    Store(Box<StoredAudit>),
}

/// Returns the records of a log, oldest first.
pub(super) enum Reader<'a> {
    Live(Box<LiveLog<'a>>),
    Stored {
        audit: &'a StoredAudit,
        log: &'a StoredLog,
        next_segment: usize,
        records: std::vec::IntoIter<Record>,
    },
}

impl Source {
    pub(super) async fn open(config_dir: Option<PathBuf>, args: &AuditStoreArgs) -> Result<Self> {
        let (Some(from), Some(kit)) = (&args.from, &args.kit) else {
            return Ok(Self::Cluster(Box::new(connect(config_dir).await?)));
        };
        let kit = RecoveryKit::load(kit)?;
        let store = recover::open_location(from, args.credentials.as_deref(), args.locked, &kit).await?;
        let audit = StoredAudit::open(store, kit).await?;
        if audit.logs.is_empty() {
            audit.require_intact()?;
            let text = format!("the store has no audit log of cluster {}", audit.kit().cluster);
            return Err(
                not_found(text).with_hint("check the kit; audit logs are copied from cluster level 4")
            );
        }
        Ok(Self::Store(Box::new(audit)))
    }

    pub(super) async fn logs(&self) -> Result<Vec<LogRow>> {
        match self {
            Self::Cluster(cluster) => live::logs(cluster).await,
            Self::Store(audit) => {
                let logs = (0..).zip(audit.logs.iter().map(|log| &log.summary));
                Ok(logs
                    .map(|(number, log)| LogRow::new(number, log.cluster, log.head.sequence, log.last_at))
                    .collect())
            }
        }
    }

    pub(super) async fn read(&self, number: u32) -> Result<(Summary, Reader<'_>)> {
        match self {
            Self::Cluster(cluster) => {
                let log = LiveLog::open(cluster, number).await?;
                Ok((log.summary.clone(), Reader::Live(Box::new(log))))
            }
            Self::Store(audit) => {
                let log = audit
                    .logs
                    .get(number as usize)
                    .ok_or_else(|| unknown_log(number))?;
                Ok((
                    log.summary.clone(),
                    Reader::Stored {
                        audit,
                        log,
                        next_segment: 0,
                        records: Vec::new().into_iter(),
                    },
                ))
            }
        }
    }

    /// The root certificate to which signatures must chain.
    pub(super) fn root(&self) -> Fingerprint {
        match self {
            Self::Cluster(cluster) => Fingerprint::of(&cluster.context.root),
            Self::Store(audit) => audit.kit().ca_fingerprint(),
        }
    }

    /// Fails if a store has unusable audit objects, which may have held newer records.
    pub(super) fn require_intact(&self) -> Result<()> {
        match self {
            Self::Cluster(_) => Ok(()),
            Self::Store(audit) => audit.require_intact(),
        }
    }
}

impl Reader<'_> {
    pub(super) async fn next_record(&mut self) -> Result<Option<Record>> {
        match self {
            Self::Live(log) => log.next_record().await,
            Self::Stored {
                audit,
                log,
                next_segment,
                records,
            } => {
                if records.as_slice().is_empty()
                    && let Some(segment) = audit.segment(log, *next_segment).await?
                {
                    *next_segment += 1;
                    *records = segment.records.into_iter();
                }
                Ok(records.next())
            }
        }
    }
}
