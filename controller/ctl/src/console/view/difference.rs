//! The difference between the settings before and after an operation that waits for approval.

use serde_json::Value;
use similar::{Algorithm, DiffOp, DiffTag};
use std::time::{Duration, Instant};

/// After this time, the comparison settles for a longer difference, which is still correct.
const TIME_LIMIT: Duration = Duration::from_millis(50);

/// Returns the settings as lines of YAML that start with `+`, `-` or a space, or none if the details of the request
/// have no `before` and `after`.
pub(in crate::console) fn of_details(details: &Value) -> Vec<String> {
    let yaml = |key: &str| match details.get(key)? {
        Value::Null => Some(String::new()),
        settings => serde_norway::to_string(settings).ok(),
    };
    let (Some(before), Some(after)) = (yaml("before"), yaml("after")) else {
        return Vec::new();
    };
    let old: Vec<&str> = before.lines().collect();
    let new: Vec<&str> = after.lines().collect();
    let deadline = Some(Instant::now() + TIME_LIMIT);
    let operations = similar::capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);
    let mut lines = Vec::new();
    for (tag, old_range, new_range) in operations.iter().map(DiffOp::as_tag_tuple) {
        if tag == DiffTag::Equal {
            lines.extend(old[old_range].iter().map(|line| format!("  {line}")));
        } else {
            lines.extend(old[old_range].iter().map(|line| format!("- {line}")));
            lines.extend(new[new_range].iter().map(|line| format!("+ {line}")));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_changed_settings_are_marked() {
        let keep = |last: u32| json!({"keep": {"daily": 7, "last": last}});
        assert_eq!(
            of_details(&json!({"before": keep(50), "after": keep(1)})),
            ["  keep:", "    daily: 7", "-   last: 50", "+   last: 1"]
        );
        assert_eq!(
            of_details(&json!({"before": null, "after": {"last": 1}})),
            ["+ last: 1"]
        );
        assert!(of_details(&json!({"target": "/srv"})).is_empty());
    }
}
