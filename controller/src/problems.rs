//! Explains problems for `status` and alerts: each has a title, a short cause and one next step.

pub(crate) mod cause;
pub(crate) mod kinds;

use holdfast_notify::Explanation;
use kinds::Kind;

/// Explains the problem that has the message `text` and the advice `remedy`. Without a `cause`, one is derived from
/// `text`.
///
/// The detail has whatever the cause and the next step omit, because users search the output for it.
pub(crate) fn explain(kind: &Kind, text: &str, remedy: &str, cause: Option<&str>) -> Explanation {
    let cause = cause.map_or_else(|| cause::of_message(text), str::to_owned);
    let detail = match (cause == text, remedy) {
        (true, _) => other_advice(remedy, kind.next_step()),
        (false, "") => text.to_owned(),
        (false, _) => format!("{text}; {remedy}"),
    };
    Explanation {
        title: kind.title().to_owned(),
        cause,
        next_step: kind.next_step().to_owned(),
        detail,
    }
}

/// The clauses of `remedy` that `next_step` does not repeat. Remedies often omit the name of the program.
fn other_advice(remedy: &str, next_step: &str) -> String {
    const SEPARATORS: [char; 3] = [';', '.', ' '];
    let words = |text: &str| {
        text.replace("holdfastctl ", "")
            .replace(['`', ':'], "")
            .to_lowercase()
    };
    let next_step = words(next_step);
    let others: String = remedy
        .split_inclusive("; ")
        .flat_map(|part| part.split_inclusive(". "))
        .filter(|clause| !next_step.contains(&words(clause.trim_end_matches(SEPARATORS))))
        .collect();
    others.trim_end_matches(SEPARATORS).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detail_has_only_what_the_cause_and_the_next_step_omit() {
        let detail = |kind: Kind, remedy, cause| explain(&kind, "it failed", remedy, cause).detail;
        assert_eq!(detail(kinds::no_snapshot("web1/a"), "", None), "");
        assert_eq!(
            detail(kinds::no_snapshot("web1/a"), "run `backup run web1/a`", None),
            ""
        );
        let remedy = "snapshot 1 is retained. When the data is restored, or if the change is intended, run \
                      `retention accept web1/a`; ask why";
        assert_eq!(
            detail(kinds::suspect_backup("web1/a"), remedy, None),
            "snapshot 1 is retained. ask why"
        );
        assert_eq!(
            detail(
                kinds::backup_failed("web1/a"),
                "try again",
                Some("a disk is full")
            ),
            "it failed; try again"
        );
    }
}
