//! Converts objects to YAML that both Holdfast and `kubectl` read back unchanged.

use serde_json::Value;

/// A prefix that forces a string to be quoted, and is removed afterwards. The emitter has no option for quotes, but
/// uses them for a string with control characters.
const MARK: &str = "\u{1}\u{2}";
/// The opening quote and `MARK`, as the emitter writes them.
const EMITTED_MARK: &str = r#""\x01\x02"#;

/// Converts an object to YAML. Falls back to JSON, which is also valid YAML, if the text would not be read back
/// exactly.
pub(crate) fn to_text(object: &Value) -> String {
    serde_norway::to_string(&marked(object))
        .ok()
        .map(|text| text.replace(EMITTED_MARK, "\""))
        .filter(|text| parse(text.as_bytes()).as_ref() == Some(object))
        .unwrap_or_else(|| format!("{object:#}\n"))
}

/// Parses JSON or YAML. The parser's error is dropped, because it can quote values.
pub(crate) fn parse(text: &[u8]) -> Option<Value> {
    (serde_json::from_slice(text).ok()).or_else(|| serde_norway::from_slice(text).ok())
}

/// Prefixes `MARK` to the strings that YAML 1.1, which `kubectl` reads, would parse as another type. The recursion is
/// bounded, because the JSON parser limits the nesting of values.
fn marked(value: &Value) -> Value {
    let mark = |text: &String| {
        let is_word = ["y", "n", "yes", "no", "on", "off", "<<"]
            .iter()
            .any(|word| text.eq_ignore_ascii_case(word));
        let is_number = text.contains('_')
            && text
                .chars()
                .all(|c| c.is_ascii_hexdigit() || "_+-.xoXO".contains(c));
        let has_radix = matches!(
            text.trim_start_matches(['+', '-']).as_bytes(),
            [b'0', b'x' | b'X' | b'o' | b'O' | b'b' | b'B', ..]
        );
        if is_word || is_number || (has_radix && !text.contains(char::is_whitespace)) {
            format!("{MARK}{text}")
        } else {
            text.clone()
        }
    };
    match value {
        Value::String(text) => mark(text).into(),
        Value::Array(items) => items.iter().map(marked).collect(),
        Value::Object(map) => map
            .iter()
            .map(|(key, value)| (mark(key), marked(value)))
            .collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ambiguous_strings_are_quoted_and_every_value_is_read_back() {
        assert_eq!(
            to_text(&json!({"a": "yes", "b": "1_000", "c": "plain", "on": "0755"})),
            "\"on\": '0755'\na: \"yes\"\nb: \"1_000\"\nc: plain\n"
        );
        for text in ["0X1F", "-0O17", "+0B11", "0X_1F", "0_O7"] {
            assert_eq!(to_text(&json!({"a": text})), format!("a: \"{text}\"\n"));
        }
        for text in [
            "",
            "null",
            " a\n\tb \n\n",
            "\u{85}\u{feff}\0",
            "\u{1}\u{2}x",
            EMITTED_MARK,
        ] {
            let object = json!({"data": {"<<": text}, "size": u64::MAX, "ratio": 1.0});
            assert_eq!(parse(to_text(&object).as_bytes()), Some(object));
        }
    }
}
