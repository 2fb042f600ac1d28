//! The parts of `status` and the console that describe test restores and single-disk copies.

use super::Status;
use crate::output::count_of;
use std::collections::BTreeMap;

impl Status {
    /// Returns the clause that qualifies "protected" in the headline: what lacks a source, whether sources are tested,
    /// and whether their only copy is on one disk.
    pub(crate) fn qualification(&self) -> String {
        let (tested, untested) = (self.sources_tested, self.sources_untested);
        let mut caveats = Vec::from_iter(self.discovery.as_ref().and_then(super::Discovery::caveat));
        if untested > 0 {
            let verb = if untested == 1 { "is" } else { "are" };
            caveats.push(format!(
                "{untested} of {} {verb} untested",
                count_of(tested + untested, "source")
            ));
        }
        let is_bucket = self.stores.iter().any(|store| store.is_bucket);
        let place = if is_bucket { "in one bucket" } else { "on one disk" };
        match self.sources_on_one_disk {
            0 => {}
            count if count == self.sources => caveats.push(format!("the only copy is {place}")),
            count => caveats.push(format!(
                "the only copy of {} is {place}",
                count_of(count, "source")
            )),
        }
        if self.alerts.iter().any(super::Alert::is_unconfirmed_kit) {
            caveats.push("the recovery kit has no confirmed copy".into());
        }
        let mut text = match tested {
            1.. if untested == 0 && self.is_all_protected() => " and tested".into(),
            1.. if untested == 0 => format!(", {tested} tested"),
            _ => String::new(),
        };
        if !caveats.is_empty() {
            text.push_str(&format!(", but {}", join_clauses(&caveats)));
        }
        text
    }

    /// Why sources are untested: one line for each reason.
    pub(super) fn untested_lines(&self, is_wide: bool) -> String {
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for source in &self.protection {
            if let Some(reason) = &source.untested_reason {
                by_reason.entry(reason).or_default().push(&source.source);
            }
        }
        let line = |(reason, sources): (&str, Vec<&str>)| {
            let sources = if is_wide {
                sources.join(", ")
            } else {
                count_of(sources.len(), "source")
            };
            format!("untested   {sources}: {}\n", holdfast_core::escape(reason))
        };
        by_reason.into_iter().map(line).collect()
    }
}

fn join_clauses(clauses: &[String]) -> String {
    match clauses {
        [first @ .., last] if first.len() > 1 => format!("{}, and {last}", first.join(", ")),
        _ => clauses.join(" and "),
    }
}

#[cfg(test)]
mod tests {
    use super::super::headline;
    use holdfast_proto::v1;

    #[test]
    fn three_clauses_are_separated_by_commas() {
        let clauses = ["a", "b", "c"].map(String::from);
        assert_eq!(super::join_clauses(&clauses[..1]), "a");
        assert_eq!(super::join_clauses(&clauses[..2]), "a and b");
        assert_eq!(super::join_clauses(&clauses), "a, b, and c");
    }

    #[test]
    fn the_headline_names_untested_sources_and_single_disks() {
        for (tested, on_one_disk, expected) in [
            (2, 0, " and tested"),
            (2, 1, " and tested, but the only copy of 1 source is on one disk"),
            (1, 0, ", but 1 of 2 sources is untested"),
            (
                0,
                2,
                ", but 2 of 2 sources are untested and the only copy is on one disk",
            ),
        ] {
            let wire = v1::StatusResponse {
                cluster: vec![1; 16].into(),
                sources: 2,
                sources_by_state: [("protected".into(), 2)].into(),
                sources_tested: tested,
                sources_untested: 2 - tested,
                sources_on_one_disk: on_one_disk,
                ..v1::StatusResponse::default()
            };
            assert_eq!(
                headline(&wire.try_into().unwrap()),
                format!("everything is protected{expected}")
            );
        }
    }
}
