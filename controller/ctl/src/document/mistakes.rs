//! Explains common mistakes in YAML documents, for which the parser's own messages are unhelpful.
//!
//! Glob patterns often start with characters that are special in YAML. Editors and other programs also replace typed
//! characters with look-alikes (*misprints*), such as typographic quotes and no-break spaces.

use super::{SourceDocument, SourceSpec};
use holdfast_core::{Fault, Result, fault::invalid, nearest_in, text};
use serde::Deserialize as _;
use serde_norway::Value;
use std::ops::Range;

/// Characters that have a special meaning at the start of an unquoted YAML value.
const INDICATORS: &[char] = &[
    '*', '&', '!', '%', '@', '`', '|', '>', '#', '?', '[', ']', '{', '}', ',',
];

/// Converts a parser error to a fault that names the cause and the fix, if they can be determined.
pub(super) fn explain(text: &str, error: &serde_norway::Error) -> Fault {
    let error_line = error.location().map_or(0, |at| at.line());
    let find =
        |is_faulty: fn(&str) -> bool| text::lines_near(text, error_line).find(|(_, line)| is_faulty(line));
    if let Some((line, _)) = find(|line| line.trim_start_matches(' ').starts_with('\t')) {
        return invalid(format!(
            "line {line} is indented with a tab, which YAML does not allow"
        ))
        .with_hint("indent with spaces");
    }
    if let Some(misprint) = text::misprint_at(text, error_line) {
        return invalid(format!("{error}; {misprint}")).with_hint("retype that character");
    }
    if let Some((line, _)) =
        find(|line| !unquoted_values(line).is_empty()).filter(|(line, _)| *line == error_line)
    {
        return needs_quotes(text, line);
    }
    // A document of an unknown kind is parsed as a source, so the parser knows only that kind.
    let message = error.to_string().replace(
        "expected `Source`",
        "expected one of `Source`, `Group`, `Policy`, `Store`, `RecoveryPlan`",
    );
    // The parser names a Rust type, which means nothing to the user.
    if let Some((before, after)) = message.split_once("expected struct ") {
        let position = after.find(' ').map_or("", |at| &after[at..]);
        return invalid(format!("{before}expected a mapping of settings{position}")).with_hint(
            "write the settings as `key: value` lines; a command source's command line belongs in agent.toml",
        );
    }
    match nearest_in(&message) {
        Some(known) => invalid(&message).with_hint(format!("did you mean `{known}`?")),
        None => invalid(message),
    }
}

/// Builds the error for an unquoted value on the 1-based `line`.
fn needs_quotes(text: &str, line: usize) -> Fault {
    let content = text.lines().nth(line - 1).unwrap_or_default();
    let value = unquoted_values(content)
        .into_iter()
        .next()
        .unwrap_or(0..content.len());
    let value = &content[value];
    invalid(format!(
        "line {line}: {value} needs quotes, because YAML gives it a special meaning"
    ))
    .with_hint(format!("put it in quotes: {}", quote(value)))
}

/// Refuses YAML tags, which no document uses. YAML would read `- !keep this` as the string "this".
pub(super) fn refuse_tags(text: &str) -> Result<()> {
    let mut parts =
        serde_norway::Deserializer::from_str(text).map_while(|part| Value::deserialize(part).ok());
    if !text.contains('!') || !parts.any(|part| has_tag(&part)) {
        return Ok(());
    }
    match first_line_with_indicator(text, '!') {
        Some(line) => Err(needs_quotes(text, line)),
        None => {
            Err(invalid("a value starts with `!`, which YAML reads as a tag").with_hint("put it in quotes"))
        }
    }
}

/// Returns the 1-based number of the first line with an unquoted item that starts with `indicator`.
fn first_line_with_indicator(text: &str, indicator: char) -> Option<usize> {
    let has_item = |line: &str| {
        unquoted_values(line)
            .into_iter()
            .any(|item| line[item].starts_with(indicator))
    };
    text.lines().position(has_item).map(|line| line + 1)
}

/// Refuses a source kind, or a setting such as `on_change`, that is written without a value. It would be ignored,
/// although the user meant to enable it.
pub(super) fn refuse_empty_keys(text: &str) -> Result<()> {
    let parts = serde_norway::Deserializer::from_str(text).map_while(|part| Value::deserialize(part).ok());
    for document in parts.filter(|document| document["kind"].as_str() == Some("Source")) {
        for level in [&document, &document["spec"]] {
            let kinds = holdfast_specs::all().map(|kind| (level, kind.name, kind.document.example));
            let settings = holdfast_specs::all().flat_map(|kind| {
                let settings = kind.document.settings.iter();
                settings.filter_map(move |setting| Some((&level[kind.name], setting.name, setting.example?)))
            });
            for (parent, key, example) in kinds.chain(settings) {
                if parent.get(key).is_some_and(Value::is_null) {
                    let name = document["name"].as_str().unwrap_or_default().escape_debug();
                    return Err(
                        invalid(format!("source {name}: `{key}` has no value")).with_hint(format!(
                            "write, for example, `{key}: {example}`, or remove the key"
                        )),
                    );
                }
            }
        }
    }
    Ok(())
}

fn has_tag(value: &Value) -> bool {
    match value {
        Value::Tagged(_) => true,
        Value::Sequence(items) => items.iter().any(has_tag),
        Value::Mapping(fields) => fields.values().any(has_tag),
        _ => false,
    }
}

/// Refuses unquoted roots and patterns that begin or end with a look-alike character.
pub(super) fn refuse_misprints(text: &str, document: &SourceDocument) -> Result<()> {
    let Ok(SourceSpec::Files(files)) = document.spec() else {
        return Ok(());
    };
    for value in files.roots.iter().chain(&files.exclude) {
        // YAML reads `- #recycle` as an empty item followed by a comment.
        if value.is_empty()
            && let Some(line) = first_line_with_indicator(text, '#')
        {
            return Err(needs_quotes(text, line));
        }
        let ends = [value.chars().next(), value.chars().next_back()];
        let ends: String = ends.into_iter().flatten().collect();
        let Some(misprint) = text::misprint_in(&ends) else {
            continue;
        };
        let is_quoted = ['"', '\'']
            .iter()
            .any(|mark| text.contains(&format!("{mark}{value}{mark}")));
        if is_quoted {
            continue;
        }
        let at = text.find(value.as_str()).unwrap_or_default();
        let line = text::line_at(&text.as_bytes()[..at]);
        return Err(
            invalid(text::Misprint { line, ..misprint }.to_string()).with_hint(format!(
                "retype that character or, if it is part of the name, put the name in quotes: {}",
                quote(value)
            )),
        );
    }
    Ok(())
}

fn quote(value: &str) -> String {
    serde_json::Value::from(value).to_string()
}

/// Returns the byte ranges of the unquoted list items or values in `line` that start with a special character.
fn unquoted_values(line: &str) -> Vec<Range<usize>> {
    let body = line.trim_end();
    let unindented = body.trim_start();
    if unindented.starts_with('#') {
        return Vec::new();
    }
    // An item of a block list.
    if let Some(item) = unindented.strip_prefix("- ") {
        let item = item.trim_start();
        let start = body.len() - item.len();
        // A comment starts at a `#` that follows a space.
        let len = item.find(" #").filter(|at| *at > 0).unwrap_or(item.len());
        let item = item[..len].trim_end();
        let is_mapping = item.starts_with(['{', '[']) && item.contains(": ");
        let special = (item.starts_with(INDICATORS) && !is_mapping).then(|| start..start + item.len());
        return special.into_iter().collect();
    }
    // A value on the same line as its key, such as a schedule.
    if let Some(at) = body.find(": ") {
        let value = body[at + 2..].trim_start();
        if value.starts_with(['*', '@', '%', '`']) {
            let start = body.len() - value.len();
            let value = &value[..value.find(" #").unwrap_or(value.len())];
            return std::iter::once(start..start + value.trim_end().len()).collect();
        }
    }
    unquoted_in_brackets(body)
}

/// Like `unquoted_values`, for the items of an inline list (`[…]`).
fn unquoted_in_brackets(line: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut offset = line.find('[').map_or(line.len(), |at| at + 1);
    while offset < line.len() {
        let len = line[offset..].find([',', ']']).unwrap_or(line.len() - offset);
        let item = &line[offset..offset + len];
        let start = offset + item.len() - item.trim_start().len();
        let item = item.trim();
        // An item that starts with `[` or `{` is a nested collection, and needs no quotes.
        if item.starts_with(INDICATORS) && !item.starts_with(['[', '{']) {
            found.push(start..start + item.len());
        }
        offset += len + 1;
        // At the end of a list, continue with the next list on the line.
        if line.as_bytes().get(offset - 1) == Some(&b']') {
            offset = line[offset.min(line.len())..]
                .find('[')
                .map_or(line.len(), |at| offset + at + 1);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::parse;

    fn document(exclude: &str) -> String {
        format!("kind: Source\nname: web1/a\nfiles:\n  roots:\n    - /srv\n  exclude:\n{exclude}\n")
    }

    #[test]
    fn unquoted_patterns_get_a_quoting_hint() {
        for pattern in [
            "*.tmp",
            "**/cache",
            "!keep",
            "!keep this",
            "@eaDir",
            "#recycle",
            "%temp%",
            "[Tt]humbs.db",
            "{a,b}",
        ] {
            for text in [
                document(&format!("    - a\n    - {pattern}\n    - b")),
                document(&format!("    - a\n    - {pattern}   # why")),
            ] {
                let fault = parse(&text).unwrap_err();
                let hint = fault.hint.as_deref().unwrap_or_default();
                assert!(fault.message.contains("line 8"), "{pattern}: {fault}");
                assert!(
                    hint.contains(&format!("quotes: \"{pattern}\"")),
                    "{pattern}: {fault}: {hint}"
                );
            }
            let text = document(&format!("    - a\n    - '{pattern}'"));
            assert!(parse(&text).is_ok(), "{pattern}");
        }
        let text = document("").replace("exclude:", "exclude: [a, *.tmp, b]");
        let fault = parse(&text).unwrap_err();
        assert!(fault.message.contains("line 6: *.tmp needs quotes"), "{fault}");
        // Anchors are still accepted.
        let text = document("    - b").replace("exclude:\n", "exclude: &all\n") + "---\n";
        assert!(parse(&text).is_ok());
    }

    #[test]
    fn tabs_and_look_alike_characters_are_reported() {
        let good = document("    - cache");
        for (text, line, expected) in [
            (good.replace("  ", "\t"), 4, "tab"),
            (good.replace("name: ", "name:\u{a0}"), 2, "no-break space"),
            (good.replace("- cache", "- “*.tmp”"), 7, "quotation mark"),
            (good.replace("- /srv", "- /srv\u{a0}"), 5, "no-break space"),
            (good.replace("- cache", "– cache"), 7, "dash"),
        ] {
            let fault = parse(&text).unwrap_err();
            assert!(
                fault.message.contains(&format!("line {line} ")) && fault.message.contains(expected),
                "{fault}"
            );
        }
        assert!(parse(&good.replace('\n', "\r\n")).is_ok());
        // Such characters are allowed inside a name or in quotes.
        let named = good.replace("- cache", "- Müller’s – “new” list\n    - \"“quoted”\"");
        assert!(parse(&named).is_ok());
    }
}
