//! The measurements of each case, and their table.

use crate::bench::{measure::Cost, report::median};
use serde::Serialize;

const HEADER: &str = "| time ÷ peer's | case | input | link | Holdfast s, median (min–max) | CPU s | peak MiB \
    | peer | peer s | peer CPU s | peer peak MiB |\n\
    | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |";
/// The names under which Holdfast's processes are measured.
const PROCESSES: [&str; 5] = ["holdfastctl", "holdfast-agent", "console", "agent", "controller"];
/// The cells of a tool that was not measured.
const NO_FIGURES: &str = "– | – | –";

/// The rounds of one case, at one size and over one link.
#[derive(Debug, Default, Serialize)]
pub(super) struct Outcome {
    pub case: String,
    pub input: String,
    pub link: &'static str,
    pub peer: Option<&'static str>,
    pub holdfast_rounds: Vec<Cost>,
    pub peer_rounds: Vec<Cost>,
    /// The programs for lack of which the peer, or the whole case, was omitted.
    pub missing: Vec<&'static str>,
    /// Why the rounds stopped: a command failed, or a result differed from its source.
    pub failure: Option<String>,
}

impl Outcome {
    /// Its row in the table.
    pub fn row(&self) -> String {
        let verdict = match self.ratio() {
            _ if self.failure.is_some() => "FAILED".to_owned(),
            Some(ratio) => format!("{ratio:.2}"),
            None if self.missing.is_empty() => "–".to_owned(),
            None => format!("missing: {}", self.missing.join(", ")),
        };
        let own = &self.holdfast_rounds;
        let own_peaks: Vec<String> = PROCESSES
            .into_iter()
            .filter_map(|name| {
                let peak = own.iter().filter_map(|cost| cost.peak_rss.get(name)).max()?;
                Some(format!("{name} {}", peak >> 20))
            })
            .collect();
        let peer_peak = self
            .peer_rounds
            .iter()
            .flat_map(|cost| cost.peak_rss.values())
            .max();
        let peer_mib = peer_peak.map_or(0, |peak| peak >> 20);
        format!(
            "| {verdict} | {} | {} | {} | {} | {} | {} |",
            self.case,
            self.input,
            self.link,
            figures(own, &own_peaks.join(", ")),
            self.peer.unwrap_or("–"),
            figures(&self.peer_rounds, &peer_mib.to_string()),
        )
    }

    /// Holdfast's time divided by the peer's.
    fn ratio(&self) -> Option<f64> {
        Some(wall(&self.holdfast_rounds)? / wall(&self.peer_rounds)?)
    }
}

/// Renders a Markdown table: the failures, then the worst ratios, and then the slowest cases without a ratio.
pub(super) fn table(outcomes: &[Outcome]) -> String {
    let ratio = |outcome: &Outcome| outcome.ratio().unwrap_or_default();
    let time = |outcome: &Outcome| wall(&outcome.holdfast_rounds).unwrap_or_default();
    let mut sorted: Vec<&Outcome> = outcomes.iter().collect();
    sorted.sort_by(|&a, &b| {
        let by_failure = b.failure.is_some().cmp(&a.failure.is_some());
        by_failure
            .then(ratio(b).total_cmp(&ratio(a)))
            .then(time(b).total_cmp(&time(a)))
    });
    let rows: Vec<String> = sorted.into_iter().map(Outcome::row).collect();
    format!("{HEADER}\n{}\n", rows.join("\n"))
}

fn wall(rounds: &[Cost]) -> Option<f64> {
    (!rounds.is_empty()).then(|| median(rounds.iter().map(|cost| cost.wall_s).collect()))
}

/// The cells for one tool's time, CPU time and memory.
fn figures(rounds: &[Cost], peaks: &str) -> String {
    let Some(time) = wall(rounds) else {
        return NO_FIGURES.to_owned();
    };
    let low = rounds.iter().map(|cost| cost.wall_s).fold(time, f64::min);
    let high = rounds.iter().map(|cost| cost.wall_s).fold(time, f64::max);
    let cpu = median(rounds.iter().map(|cost| cost.cpu_s).collect());
    format!("{time:.3} ({low:.3}–{high:.3}) | {cpu:.2} | {peaks}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(case: &str, own: &[f64], peer: &[f64]) -> Outcome {
        let cost = |&wall_s: &f64| Cost {
            wall_s,
            ..Cost::default()
        };
        Outcome {
            case: case.into(),
            holdfast_rounds: own.iter().map(cost).collect(),
            peer_rounds: peer.iter().map(cost).collect(),
            ..Outcome::default()
        }
    }

    #[test]
    fn failures_and_the_worst_ratios_come_first() {
        let text = table(&[
            Outcome {
                missing: vec!["restic"],
                ..outcome("alone", &[60.0], &[])
            },
            outcome("fast", &[10.0], &[20.0]),
            outcome("slow", &[1.0, 3.0, 9.0], &[1.0]),
            Outcome {
                failure: Some("differs".into()),
                ..outcome("wrong", &[], &[])
            },
        ]);
        let rows: Vec<&str> = text.lines().skip(2).collect();
        let starts = [
            "| FAILED | wrong |",
            "| 3.00 | slow |",
            "| 0.50 | fast |",
            "| missing: restic | alone |",
        ];
        assert_eq!(rows.len(), starts.len());
        for (row, start) in rows.into_iter().zip(starts) {
            assert!(row.starts_with(start), "{text}");
        }
    }
}
