//! Reads the cluster's audit log from its oldest record, one page at a time.
//!
//! The controller lists the newest records first. A first pass collects the page tokens, and the pages are then read in reverse.

use crate::{
    cluster::{Cluster, Control},
    error::{Result, fault},
};
use holdfast_core::ErrorKind;
use holdfast_net::audit::{Head, Record};
use holdfast_proto::v1;

/// Maximum number of pages, each of up to 1,000 records.
const PAGES_MAX: usize = 1_000_000;
/// Maximum length of a page token.
const TOKEN_MAX: usize = 64;

pub(super) struct LiveLog<'a> {
    cluster: &'a Cluster,
    /// The newest record when the log was opened. Later ones are not read.
    pub(super) head: Head,
    /// The first page, with the newest records. It is kept in memory, because fetching it again would return different
    /// records once the log has grown.
    newest: Vec<Record>,
    /// The tokens of the unread pages, newest first.
    tokens: Vec<String>,
    /// The unread records of the current page, newest first.
    page: Vec<Record>,
}

impl<'a> LiveLog<'a> {
    pub(super) async fn open(cluster: &'a Cluster) -> Result<Self> {
        let (newest, mut next) = fetch_page(cluster, "").await?;
        let mut tokens = Vec::new();
        while !next.is_empty() {
            if tokens.len() == PAGES_MAX || next.len() > TOKEN_MAX {
                return Err(fault(ErrorKind::TooLarge, "the audit log is too long to be read"));
            }
            let following = fetch_page(cluster, &next).await?.1;
            tokens.push(std::mem::replace(&mut next, following));
        }
        let head = newest.first().map(|record| Head {
            sequence: record.sequence,
            hash: record.hash,
        });
        Ok(Self {
            cluster,
            head: head.unwrap_or_default(),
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

/// Returns the records of one page, newest first, and the token of the next page (empty at the end).
async fn fetch_page(cluster: &Cluster, after: &str) -> Result<(Vec<Record>, String)> {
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
    Ok((records.collect(), response.next))
}
