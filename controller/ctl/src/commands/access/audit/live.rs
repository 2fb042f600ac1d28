//! Reads the cluster's audit log from its oldest record, one page at a time.
//!
//! The controller lists the newest records first. A first pass collects the page tokens, and the pages are then read in reverse.

use super::summary::{LogRow, Summary, unknown_log};
use crate::cluster::{Cluster, Control};
use holdfast_client::rows::id;
use holdfast_core::{ClusterId, ErrorKind, Fault, Result};
use holdfast_net::audit::{Head, Record};
use holdfast_proto::v1;

/// Maximum number of pages, each of up to 1,000 records.
const PAGES_MAX: usize = 1_000_000;
/// Maximum length of a page token.
const TOKEN_MAX: usize = 64;

pub(super) struct LiveLog<'a> {
    cluster: &'a Cluster,
    /// The log when it was opened. Later records are not read.
    pub(super) summary: Summary,
    /// The first page, with the newest records. It is kept in memory, because fetching it again would return different
    /// records once the log has grown.
    newest: Vec<Record>,
    /// The tokens of the unread pages, newest first.
    tokens: Vec<String>,
    /// The unread records of the current page, newest first.
    page: Vec<Record>,
}

impl<'a> LiveLog<'a> {
    pub(super) async fn open(cluster: &'a Cluster, log: u32) -> Result<Self> {
        let (recorded_by, token) = locate(cluster, log).await?;
        let (newest, mut next, signature) = fetch_page(cluster, &token).await?;
        let mut tokens = Vec::new();
        while !next.is_empty() {
            if tokens.len() == PAGES_MAX || next.len() > TOKEN_MAX {
                return Err(Fault::new(
                    ErrorKind::TooLarge,
                    "the audit log is too long to be read",
                ));
            }
            let following = fetch_page(cluster, &next).await?.1;
            tokens.push(std::mem::replace(&mut next, following));
        }
        let summary = Summary {
            name: "the cluster's audit log".into(),
            cluster: recorded_by,
            head: newest.first().map(Head::at).unwrap_or_default(),
            last_at: newest.first().map_or(0, |record| record.at),
            signature: Some(signature).filter(|signature| !signature.is_empty()),
        };
        Ok(Self {
            cluster,
            summary,
            newest,
            tokens,
            page: Vec::new(),
        })
    }

    pub(super) async fn next_record(&mut self) -> Result<Option<Record>> {
        while self.page.is_empty() {
            let Some(token) = self.tokens.pop() else {
                return Ok(self.newest.pop());
            };
            self.page = fetch_page(self.cluster, &token).await?.0;
        }
        Ok(self.page.pop())
    }
}

/// Lists the current log and the imported ones.
pub(super) async fn logs(cluster: &Cluster) -> Result<Vec<LogRow>> {
    let page = newest_record(cluster).await?;
    let (records, at) = page
        .records
        .first()
        .map_or((0, 0), |record| (record.sequence, record.at));
    let mut rows = vec![LogRow::new(0, cluster.context.cluster, records, at)];
    for log in page.earlier_logs {
        rows.push(LogRow::new(
            log.number,
            id(&log.cluster)?,
            log.records,
            log.last_at,
        ));
    }
    Ok(rows)
}

/// Returns the cluster that recorded a log, and the token of its first page.
pub(super) async fn locate(cluster: &Cluster, number: u32) -> Result<(ClusterId, String)> {
    if number == 0 {
        return Ok((cluster.context.cluster, String::new()));
    }
    let mut logs = newest_record(cluster).await?.earlier_logs.into_iter();
    let log = logs
        .find(|log| log.number == number)
        .ok_or_else(|| unknown_log(number))?;
    Ok((id(&log.cluster)?, log.token))
}

async fn newest_record(cluster: &Cluster) -> Result<v1::ListAuditResponse> {
    cluster
        .call(
            Control::list_audit,
            &v1::ListRequest {
                after: String::new(),
                limit: 1,
            },
        )
        .await
}

/// Returns the records of one page, newest first, the token of the next page (empty at the end), and the signature
/// that comes with the first page.
async fn fetch_page(cluster: &Cluster, after: &str) -> Result<(Vec<Record>, String, String)> {
    let request = v1::ListRequest {
        after: after.to_owned(),
        limit: 0,
    };
    let response = cluster.call(Control::list_audit, &request).await?;
    let records = response.records.into_iter().map(|wire| Record {
        // A hash of the wrong length becomes all zeros, which is then reported as a break in the chain.
        hash: wire.hash[..].try_into().unwrap_or_default(),
        sequence: wire.sequence,
        at: wire.at,
        actor: wire.actor,
        action: wire.action,
        object: wire.object,
        outcome: wire.outcome,
    });
    Ok((records.collect(), response.next, response.signature))
}
