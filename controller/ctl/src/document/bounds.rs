//! Limits on nesting and alias expansion. The deserialiser has none that apply before it spends time and memory.

use holdfast_core::{Result, fault::invalid};
use saphyr_parser::{Event, Parser};
use std::collections::HashMap;

/// Maximum nesting depth. Valid documents need fewer than ten levels.
const DEPTH_MAX: usize = 32;
/// Maximum size after aliases are expanded, in bytes.
const EXPANDED_MAX: usize = 32 << 20;
/// Size charged for each node, in addition to its text.
const NODE_SIZE: usize = 32;
/// A text that `saphyr_parser` rejects cannot be measured. It is still passed to the deserialiser if it has at most
/// this many opening brackets and aliases, which bounds its depth and expansion.
const UNMEASURED_MAX: usize = 512;

pub(super) fn check(text: &str) -> Result<()> {
    // `open` holds the anchor and the starting size of each open collection. `anchors` maps each anchor to its expanded
    // size.
    let (mut open, mut anchors, mut size) = (Vec::new(), HashMap::new(), 0);
    for event in Parser::new_from_str(text) {
        let (event, span) = match event {
            Ok(event) => event,
            // Leave the text to the deserialiser, which explains syntax errors better and tolerates some.
            Err(_) if text.matches(['[', '{', '*']).count() <= UNMEASURED_MAX => return Ok(()),
            Err(error) => return Err(invalid(format!("invalid YAML: {error}"))),
        };
        size += NODE_SIZE;
        match event {
            Event::Scalar(value, _, anchor, _) => {
                size += value.len();
                anchors.insert(anchor, value.len());
            }
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => open.push((anchor, size)),
            Event::SequenceEnd | Event::MappingEnd => {
                anchors.extend(open.pop().map(|(anchor, start)| (anchor, size - start)))
            }
            // An anchor is unknown while it is still open. An alias to it would expand without end, so it is charged
            // the maximum.
            Event::Alias(anchor) => size += anchors.get(&anchor).unwrap_or(&EXPANDED_MAX),
            _ => {}
        }
        let line = span.start.line();
        if open.len() > DEPTH_MAX {
            return Err(invalid(format!(
                "line {line}: nesting exceeds {DEPTH_MAX} levels"
            )));
        }
        if size > EXPANDED_MAX {
            return Err(invalid(format!(
                "line {line}: aliases expand to more than {} MiB",
                EXPANDED_MAX >> 20
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_nesting_and_large_expansions_are_refused() {
        let aliases = |count| format!("[&a [{}]{}]", "x".repeat(100_000), ",*a".repeat(count));
        assert!(check(&aliases(10)).is_ok());
        for text in [
            aliases(400),
            "[".repeat(100_000),
            "- ".repeat(40),
            "&a [*a]".into(),
        ] {
            assert!(check(&text).is_err(), "{text:.40}");
        }
    }
}
