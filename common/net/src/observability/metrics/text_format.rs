//! Converts OpenMetrics to the Prometheus text format, version 0.0.4, which every collector reads.
//!
//! That format uses different names in the descriptions of counters and infos, and has neither `UNIT` lines nor an
//! `EOF` marker.

/// Converts OpenMetrics text to the Prometheus text format.
pub(super) fn from_open_metrics(text: &str) -> String {
    let mut converted = String::with_capacity(text.len());
    // A `HELP` line is held back, because its name depends on the `TYPE` line that follows.
    let mut help = None;
    for line in text.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            help = described.split_once(' ');
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                kind => ("", kind),
            };
            if let Some((_, help)) = help.take() {
                converted.push_str(&format!("# HELP {name}{suffix} {help}\n"));
            }
            converted.push_str(&format!("# TYPE {name}{suffix} {kind}\n"));
        } else if !line.starts_with("# UNIT ") && line != "# EOF" {
            converted.push_str(line);
            converted.push('\n');
        }
    }
    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_use_the_sample_names() {
        let open = "# HELP a_seconds Time spent.\n# TYPE a_seconds counter\n# UNIT a_seconds seconds\na_seconds_total{b=\"c\"} 2\n\
                    # HELP d Now.\n# TYPE d gauge\nd 1\n# EOF\n";
        let expected = "# HELP a_seconds_total Time spent.\n# TYPE a_seconds_total counter\na_seconds_total{b=\"c\"} 2\n\
                        # HELP d Now.\n# TYPE d gauge\nd 1\n";
        assert_eq!(from_open_metrics(open), expected);
    }
}
