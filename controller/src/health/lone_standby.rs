//! Distinguishes a standby that archives its WAL from a former primary whose stream has stopped.

use crate::catalog::model::Source;

/// Whether `protect` found the source's only server as a standby, and the journal has only WAL that it has archived since.
///
/// A server that was a standby on a timeline can have been streamed only on an earlier one, or after a promotion.
/// `streamed_timeline` is the newest branch that a stream has recorded.
pub(super) fn is_archiving_standby(source: &Source, streamed_timeline: Option<u32>) -> bool {
    let (Some(node), Some(journal)) = (&source.nodes.first, &source.journal) else {
        return false;
    };
    // The name of a WAL file begins with its timeline.
    let last_timeline = (journal.last_file.get(..8)).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    source.agents().count() == 1
        && !node.upstream.is_empty()
        && (journal.files == 0 || last_timeline >= Some(node.timeline))
        && streamed_timeline <= Some(node.timeline)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::model::{Journal, NodeIdentity};

    #[test]
    fn only_a_standby_that_was_not_streamed_is_archiving() {
        for (upstream, last_file, streamed, expected) in [
            ("db1:5432", "000000020000000000000004", None, true),
            // The standby has followed a failover between other servers.
            ("db1:5432", "000000030000000000000005", None, true),
            // It was promoted and streamed, and has become a standby again.
            ("db1:5432", "000000030000000000000005", Some(3), false),
            // It was streamed as the primary, and `protect` was repeated after a switchover.
            ("db1:5432", "000000010000000000000003", None, false),
            ("", "000000020000000000000004", None, false),
        ] {
            let mut source = Source::new("db2/postgres".parse().unwrap(), 0);
            source.nodes.first = Some(NodeIdentity {
                timeline: 2,
                upstream: upstream.into(),
                ..NodeIdentity::default()
            });
            source.journal = Some(Journal {
                files: 1,
                last_file: last_file.into(),
                ..Journal::new(1)
            });
            let found = is_archiving_standby(&source, streamed);
            assert_eq!(found, expected, "{upstream} {last_file} {streamed:?}");
        }
    }
}
