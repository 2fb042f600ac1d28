//! Collects the findings of a test restore and the outcome of each check. All findings are counted, but only the first
//! ones are listed.

use holdfast_core::Code;
use holdfast_proto::v1::{CheckFinding, TestCheck};

/// Maximum number of listed findings. The first ones show what is wrong, and the full list might not fit in a job
/// record.
const LISTED_MAX: usize = 16;

/// The findings and check results so far.
#[derive(Debug, Default)]
pub struct Findings {
    /// The total number of findings.
    pub count: u64,
    /// The first findings.
    pub listed: Vec<CheckFinding>,
    /// The outcome of each check, including those that could not be run.
    pub checks: Vec<TestCheck>,
}

impl Findings {
    /// Adds a finding: the affected object (`what`), its problem (`why`) and the remedy (`fix`).
    pub fn add(&mut self, what: impl Into<String>, why: impl Into<String>, fix: impl Into<String>) {
        self.add_coded(Code::Problem, what, why, fix);
    }

    /// Adds a finding that is not about the snapshot's data.
    pub fn add_coded(
        &mut self,
        code: Code,
        what: impl Into<String>,
        why: impl Into<String>,
        fix: impl Into<String>,
    ) {
        self.count += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed
                .push(CheckFinding::about(code, what, why).with_fix(fix));
        }
    }

    /// Counts findings without listing them.
    pub fn add_unlisted(&mut self, count: u64) {
        self.count += count;
    }

    /// Records a completed check. `count_before` is the number of findings when the check started; the check is `ok` if
    /// it added none.
    pub fn checked(&mut self, name: &str, count_before: u64, detail: impl Into<String>) {
        let state = if self.count == count_before {
            "ok"
        } else {
            "findings"
        };
        self.push_check(name, state, detail.into());
    }

    /// Records a check that could not be run or completed. Its findings so far still count.
    pub fn not_run(&mut self, name: &str, why: impl Into<String>) {
        self.push_check(name, "not-run", why.into());
    }

    fn push_check(&mut self, name: &str, state: &str, detail: String) {
        self.checks.push(TestCheck {
            name: name.into(),
            state: state.into(),
            detail,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_findings_are_counted_and_the_first_are_listed() {
        let mut findings = Findings::default();
        findings.checked("first", 0, "nothing");
        for number in 0..100 {
            findings.add(format!("index {number}"), "why", "");
        }
        findings.add_unlisted(3);
        findings.checked("second", 0, "something");
        findings.not_run("third", "no program");
        assert_eq!((findings.count, findings.listed.len()), (103, LISTED_MAX));
        let states: Vec<&str> = findings.checks.iter().map(|check| check.state.as_str()).collect();
        assert_eq!(states, ["ok", "findings", "not-run"]);
    }
}
