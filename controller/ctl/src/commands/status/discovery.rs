//! The part of `status` that counts the servers and file systems that no source covers.

use crate::output::count_of;
use holdfast_client::row;
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// The counts of [`v1::DiscoverySummary`] in their stable JSON form.
    #[derive(Debug, Serialize)]
    pub(crate) struct Discovery {
        pub(crate) servers: u64,
        pub(crate) file_systems: u64,
        link_targets: u64,
        ignored: u64,
        hosts_scanned: u64,
        hosts_not_scanned: u64,
        hosts_incomplete: u64,
    }
    from v1::DiscoverySummary
}

impl Discovery {
    /// Why the headline must not claim that everything is protected.
    pub(super) fn caveat(&self) -> Option<String> {
        self.uncovered().or_else(|| self.incomplete())
    }

    /// The line in the text output; empty if the cluster has no hosts.
    pub(super) fn line(&self) -> String {
        let is_clear = self.hosts_scanned > 0 && self.caveat().is_none();
        let parts = [
            is_clear.then(|| format!("nothing uncovered on {}", count_of(self.hosts_scanned, "host"))),
            self.uncovered(),
            (self.ignored > 0).then(|| format!("{} ignored", self.ignored)),
            self.incomplete(),
            (self.hosts_not_scanned > 0)
                .then(|| format!("{} not scanned", count_of(self.hosts_not_scanned, "host"))),
            self.caveat().map(|_| "details: holdfastctl discover".into()),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        if parts.is_empty() {
            return String::new();
        }
        format!("discovery  {}\n", parts.join("; "))
    }

    fn uncovered(&self) -> Option<String> {
        let counts = [
            (self.servers, "server"),
            (self.file_systems, "file system"),
            (self.link_targets, "linked path"),
        ];
        let total = counts
            .iter()
            .fold(0, |sum: u64, (count, _)| sum.saturating_add(*count));
        let counts = counts.into_iter().filter(|(count, _)| *count > 0);
        let counts: Vec<String> = counts.map(|(count, noun)| count_of(count, noun)).collect();
        let verb = if total == 1 { "has" } else { "have" };
        (!counts.is_empty()).then(|| format!("{} {verb} no source", counts.join(" and ")))
    }

    fn incomplete(&self) -> Option<String> {
        (self.hosts_incomplete > 0).then(|| {
            format!(
                "the scan of {} is incomplete",
                count_of(self.hosts_incomplete, "host")
            )
        })
    }
}
