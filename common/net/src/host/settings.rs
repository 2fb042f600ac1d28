//! Loads TOML configuration files in any supported text encoding, with error messages that suggest a correction.

use crate::{
    error::{NetError, Result},
    host::durable,
};
use holdfast_core::{nearest_in, text};
use serde::de::DeserializeOwned;
use std::path::Path;

/// Maximum size of a configuration file, about a thousand times the usual size.
const FILE_MAX: usize = 1 << 20;

/// Reads a configuration file.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<T> {
    load_with(path, |text| toml::from_str(text))
}

/// Like [`load`], with a function that parses the text.
pub fn load_with<T>(path: &Path, parser: impl Fn(&str) -> Result<T, toml::de::Error>) -> Result<T> {
    let text = durable::read_text(path, FILE_MAX)?;
    parse(&text, parser).map_err(|message| NetError::Invalid(format!("{}: {message}", path.display())))
}

/// Parses TOML. The error message points out a typographic character or suggests a similar key, where possible.
fn parse<T>(text: &str, parser: impl Fn(&str) -> Result<T, toml::de::Error>) -> Result<T, String> {
    let error = match parser(text) {
        Ok(settings) => return Ok(settings),
        Err(error) => error,
    };
    let at = error.span().map_or(text.len(), |span| span.start);
    let line = text::line_at(text.as_bytes().get(..at).unwrap_or_default());
    let message = describe_error(&error, text);
    Err(match (text::misprint_at(text, line), nearest_in(&message)) {
        (Some(misprint), _) => format!("{message}; {misprint}: retype it"),
        (None, Some(known)) => format!("{message}; did you mean `{known}`?"),
        (None, None) => message,
    })
}

/// Describes a parse error and its position. The library's own message quotes the whole line and any value of the wrong
/// type, and both may contain a password or a secret URL.
fn describe_error(error: &toml::de::Error, text: &str) -> String {
    let mut message = String::new();
    if let Some(before) = error.span().and_then(|span| text.get(..span.start)) {
        let column = 1 + before.chars().rev().take_while(|char| *char != '\n').count();
        message = format!("line {}, column {column}: ", text::line_at(before.as_bytes()));
        // Name the setting if the error is at the start of its value.
        let line = before.rsplit('\n').next().unwrap_or_default();
        let is_name = |char: char| char.is_ascii_alphanumeric() || "_-.".contains(char);
        if let Some((name, "")) = line
            .split_once('=')
            .map(|(name, rest)| (name.trim(), rest.trim()))
            && !name.is_empty()
            && name.chars().all(is_name)
        {
            message.push_str(&format!("{name}: "));
        }
    }
    message.push_str(&without_quoted_values(error.message().trim_end()));
    message
}

/// Removes the values that the library quotes as `string "…"`, each up to its closing, unescaped quote.
fn without_quoted_values(library_message: &str) -> String {
    let mut parts = library_message.split("string \"");
    let mut message = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let mut is_escaped = false;
        let end = part.find(|char| {
            let is_closing_quote = char == '"' && !is_escaped;
            is_escaped = char == '\\' && !is_escaped;
            is_closing_quote
        });
        message.push_str("string");
        message.push_str(end.map_or("", |end| &part[end + 1..]));
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Settings {
        name: String,
        #[serde(default)]
        allow: Vec<String>,
    }

    #[test]
    fn errors_give_the_line_and_a_correction() {
        let good = "name = 'a'\r\nallow = [\"/srv\"]\r\n";
        assert_eq!(
            parse::<Settings>(good, |text| toml::from_str(text))
                .unwrap()
                .allow,
            ["/srv"]
        );
        for (text, expected) in [
            (
                "name = 'a'\nalow = []\n",
                &["line 2", "did you mean `allow`?"][..],
            ),
            ("name\u{a0}= 'a'\n", &["line 1", "no-break space"]),
            (
                "name = 'ä–ö'\nallow = [“/srv”]\n",
                &["line 2", "quotation mark (U+201C)", "plain \""],
            ),
            ("name = 'a'\nallow = [/srv]\n", &["line 2"]),
            (
                "name = 'a'\n allow = 'https://a/hid\"den'\n",
                &["line 2, column 10: allow: invalid type: string, expected a sequence"],
            ),
            ("name = 'a'\nallow = ['hidden'\n", &["line "]),
        ] {
            let message = parse::<Settings>(text, |text| toml::from_str(text)).unwrap_err();
            assert!(
                expected.iter().all(|expected| message.contains(expected)),
                "{message}"
            );
            assert!(!message.contains("hid") && !message.contains("den"), "{message}");
        }
    }
}
