//! Finds the reasons, apart from the old primary, why a standby should not be promoted.

use super::replica::Replica;
use crate::{
    config::StandbyConfig,
    restore::{self as postgres, StandbyGap, StandbyPosition},
    source::will_confirm,
};
use holdfast_core::{Fault, Result, fault};
use holdfast_engine::{job_context::JobContext, restore_job::journal, sources};
use holdfast_proto::v1::CheckFinding;
use std::time::Duration;

/// Timeout for the comparison with the archive, so that a store that was lost with the primary cannot block the
/// promotion.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The result of examining a standby.
pub struct Obstacles {
    /// Reasons to refuse the promotion unless it is forced.
    pub reasons: Vec<CheckFinding>,
    /// Set if the archive could not be compared with the standby.
    pub archive_warning: Option<CheckFinding>,
    /// By how many milliseconds the primary's clock was ahead when it last archived WAL; 0 if unknown.
    pub clock_lead: u64,
}

impl Obstacles {
    /// Examines the standby. Fails if even a forced promotion must be refused.
    pub async fn find(context: &JobContext, section: &StandbyConfig, replica: &Replica) -> Result<Self> {
        refuse_unpromotable(section, replica)?;
        let compared = compare_with_retries(context, section).await;
        let unchecked = compared.as_ref().err().map(|error| {
            finding(
                format!(
                    "the standby was not compared with the archive, which may have newer commits: {error}"
                ),
                String::new(),
            )
        });
        let (gap, source) = (compared.unwrap_or_default(), &section.source);
        let mut found = Vec::new();
        if let Some(missing_until_ms) = gap.missing_until {
            let time = holdfast_core::timestamp(missing_until_ms);
            found.push(finding(
                format!(
                    "the archive of {source} has commits that the standby lacks, up to {}",
                    time.unwrap_or_default()
                ),
                "to recover them, restore the source instead".into(),
            ));
        }
        if let Some(timeline) = gap.taken_timeline {
            found.push(finding(
                format!(
                    "another promoted server has archived timeline {timeline}, so this standby's WAL is rejected \
                     after its promotion"
                ),
                format!("rebuild the standby first, or run `holdfastctl journal reset {source}` afterwards"),
            ));
        }
        let names = &replica.standby_names;
        if !names.is_empty() && !will_confirm(context, source, &section.data_dir, names).await {
            found.push(finding(
                "synchronous_standby_names is set, so commits after the promotion wait until a standby connects"
                    .into(),
                format!(
                    "list only the agent there and let this host's agent stream the server as a member of {source} \
                     with `streaming: sync`, or clear the setting on this server and reload it"
                ),
            ));
        }
        Ok(Self {
            reasons: found,
            archive_warning: unchecked,
            clock_lead: gap.clock_lead,
        })
    }

    /// All obstacles in one message; `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let texts = self
            .reasons
            .iter()
            .map(|found| format!("{}; {}", found.why, found.fix));
        texts.reduce(|all, next| format!("{all}. Also, {next}"))
    }
}

/// Fails if the server is already a primary, or if its WAL replay is paused.
fn refuse_unpromotable(section: &StandbyConfig, replica: &Replica) -> Result<()> {
    let message = if !replica.is_standby {
        format!(
            "the server in {} is already a primary, so its data may be of any age; rebuild the standby or, if this \
             failover promoted it, skip the step",
            section.data_dir.display()
        )
    } else if replica.is_paused {
        "WAL replay is paused on the standby, so a promotion may shut it down; if its log reports insufficient \
         parameter settings, raise them and restart it, otherwise run SELECT pg_wal_replay_resume()"
            .into()
    } else {
        return Ok(());
    };
    Err(fault::conflict(message))
}

/// Retries transient errors until [`ARCHIVE_TIMEOUT`], because giving up permits the promotion. Then returns the last one.
async fn compare_with_retries(context: &JobContext, section: &StandbyConfig) -> Result<StandbyGap> {
    let mut last_error = fault::timeout("timed out");
    let attempts = async {
        loop {
            match compare_with_archive(context, section).await {
                Err(error) if error.kind.is_transient() && !context.is_cancelled() => {
                    tracing::warn!(%error, "cannot compare the standby with the archive; will retry");
                    last_error = error;
                }
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    let finished = tokio::time::timeout(ARCHIVE_TIMEOUT, attempts).await;
    finished.unwrap_or(Err(last_error))
}

async fn compare_with_archive(context: &JobContext, section: &StandbyConfig) -> Result<StandbyGap> {
    let journal = journal::current(context, &section.source).await?;
    // Query the standby after listing the archive. Otherwise, WAL that is streamed and archived between the two steps
    // would count as missing.
    let replica = Replica::query(section).await?;
    let (Some(segment_size), Some(received)) = (replica.segment_size, replica.wal_end) else {
        return Err(fault::invalid("the standby reported no WAL position"));
    };
    let position = StandbyPosition {
        dir: section.data_dir.clone(),
        segment_size,
        received,
        replayed_until: replica
            .last_commit_at
            .unwrap_or_default()
            .max(replica.checkpoint_at),
    };
    postgres::standby_gap(journal, position)
        .await
        .map_err(Fault::from)
}

fn finding(why: String, fix: String) -> CheckFinding {
    sources::finding("promotion", why, fix)
}
