//! Catalog queries that several pages share.

use crate::{
    cluster::{Cluster, Control},
    rows::JobRow,
};
use holdfast_core::{Result, SourceRef, UnixMillis};
use holdfast_proto::v1;

/// The test for the names of sources that a typed filter selects. A filter such as `web1/` or `web1/da` names a
/// complete host. Any other may occur anywhere in the name. Case is ignored.
pub(in crate::console) fn name_filter(text: &str) -> impl Fn(&str) -> bool + use<> {
    let text = text.trim().to_lowercase();
    let names_host = text.contains('/') && !text.starts_with('/');
    move |name: &str| {
        let position = name.to_lowercase().find(&text);
        position.is_some_and(|position| position == 0 || !names_host)
    }
}

/// The newest jobs, newest first.
pub(in crate::console) struct RecentJobs {
    pub(in crate::console) jobs: Vec<JobRow>,
    /// Set if the scan stopped at the page limit. Jobs created at or before this time may then be missing.
    pub(in crate::console) cut_at: Option<UnixMillis>,
}

/// Reads the jobs created since a time, of one source or of all, from at most `pages_max` pages.
pub(in crate::console) async fn recent_jobs(
    cluster: &Cluster,
    source: Option<&SourceRef>,
    since: UnixMillis,
    pages_max: usize,
) -> Result<RecentJobs> {
    let source_filter = source.map(crate::cluster::wire_source);
    let (mut jobs, mut after, mut oldest) = (Vec::new(), String::new(), UnixMillis::MAX);
    for _ in 0..pages_max {
        let request = v1::ListRequest { after, limit: 0 };
        let answer = cluster.call(Control::list_jobs, &request).await?;
        oldest = answer.jobs.last().map_or(oldest, |job| job.created_at);
        for job in answer.jobs {
            if job.created_at >= since && (source_filter.is_none() || job.source == source_filter) {
                jobs.push(JobRow::try_from(job)?);
            }
        }
        if answer.next.is_empty() || oldest < since {
            return Ok(RecentJobs { jobs, cut_at: None });
        }
        after = answer.next;
    }
    Ok(RecentJobs {
        jobs,
        cut_at: Some(oldest),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_filter_with_a_slash_names_a_complete_host() {
        for (text, expected) in [
            (" Web1/ ", [true, false]),
            ("web1/da", [true, false]),
            ("web1", [true, true]),
            ("/data", [true, true]),
            ("", [true, true]),
            ("old", [false, true]),
        ] {
            let found = ["web1/data", "oldweb1/data"].map(super::name_filter(text));
            assert_eq!(found, expected, "{text}");
        }
    }
}
