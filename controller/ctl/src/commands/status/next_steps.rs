//! The steps that remain to set a cluster up, with which `status` and `setup` end.

use holdfast_proto::v1;

/// Returns the steps in the order in which they should be taken.
pub(super) fn of(status: &v1::StatusResponse) -> Vec<String> {
    let mut steps = Vec::new();
    if status.sources == 0 {
        if status.agents <= 1 {
            steps.push("add a host: holdfastctl token create HOST --allow-protect --out HOST.token");
        }
        steps.push("on each host, protect its data: holdfast-agent protect postgres|redis|files|git");
        if status.copies.is_empty() {
            steps.push("keep a copy elsewhere: holdfastctl store add offsite LOCATION --offsite");
        }
    } else if let Some(part) = status.rule.iter().find(|part| !part.is_met) {
        steps.push(&part.next_step);
    }
    if status.lacks_channels {
        steps.push("get notified of problems: holdfastctl notify add --help");
    }
    steps.into_iter().map(str::to_owned).collect()
}

pub(crate) fn lines(steps: &[String]) -> String {
    steps.iter().map(|step| format!("next step  {step}\n")).collect()
}
