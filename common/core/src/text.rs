//! Decodes user-supplied text files, and diagnoses other encodings, byte-order marks and characters that word
//! processors or web pages substitute.

use std::borrow::Cow;

/// Why bytes are not valid text, and how to fix that. The content is never quoted, because it may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The bytes are not valid UTF-8.
    #[error(
        "line {line} is not UTF-8: the file was saved in another encoding, such as Windows-1252; save it as UTF-8"
    )]
    NotUtf8 {
        /// The line number, starting at 1.
        line: usize,
    },
    /// The file has a UTF-16 byte-order mark, but is not valid UTF-16.
    #[error("line {line} is invalid UTF-16: save the file as UTF-8")]
    NotUtf16 {
        /// The line number, starting at 1.
        line: usize,
    },
    /// The file has NUL bytes: it is unmarked UTF-16, UTF-32 or binary.
    #[error("line {line} contains NUL bytes: the file is binary, UTF-16 or UTF-32; save it as UTF-8")]
    Zeros {
        /// The line number, starting at 1.
        line: usize,
    },
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark. Marks are removed from the start of every line, because files may
/// have been concatenated.
///
/// # Errors
/// If the bytes are in another encoding. The error gives the line.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let line = line_at(valid.as_bytes());
        return Err(if encoding == encoding_rs::UTF_8 {
            TextError::NotUtf8 { line }
        } else {
            TextError::NotUtf16 { line }
        });
    }
    // Little-endian UTF-32 has the byte-order mark of UTF-16, and is rejected here.
    match text.find('\0') {
        Some(zero) => Err(TextError::Zeros {
            line: line_at(&text.as_bytes()[..zero]),
        }),
        None => Ok(without_byte_order_marks(text)),
    }
}

fn without_byte_order_marks(text: Cow<'_, str>) -> Cow<'_, str> {
    const MARK: char = '\u{feff}';
    match text {
        Cow::Borrowed(text) if !text.contains(MARK) => Cow::Borrowed(text),
        text => {
            let (mut text, mut at_line_start) = (text.into_owned(), true);
            text.retain(|char| {
                let is_mark = at_line_start && char == MARK;
                at_line_start = is_mark || char == '\n';
                !is_mark
            });
            Cow::Owned(text)
        }
    }
}

/// The number of the line, starting at 1, at the end of the prefix `before`.
pub fn line_at(before: &[u8]) -> usize {
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

/// Whether a character is white space or invisible, and thus not part of a value that a user copied.
pub fn is_blank(char: char) -> bool {
    let is_invisible = matches!(char, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    char.is_whitespace() || char.is_control() || is_invisible
}

/// A typographic character that a program substituted for the one that the user typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Misprint {
    /// The line number, starting at 1.
    pub line: usize,
    /// The substituted character.
    pub char: char,
    /// A description of the character, such as "a dash".
    pub name: &'static str,
    /// The text that the user typed.
    pub meant: &'static str,
}

impl std::fmt::Display for Misprint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            line,
            char,
            name,
            meant,
        } = self;
        let code = u32::from(*char);
        let meant = match *meant {
            " " => "an ordinary space".into(),
            "" => "nothing".into(),
            meant => format!("a plain {meant}"),
        };
        write!(f, "line {line} has {name} (U+{code:04X}) where {meant} should be")
    }
}

/// For a character that word processors, mail clients and web pages substitute, returns its description and the text
/// that it replaces.
fn substitution(char: char) -> Option<(&'static str, &'static str)> {
    Some(match char {
        '\u{a0}' | '\u{2007}' | '\u{202f}' => ("a no-break space", " "),
        '\u{2000}'..='\u{2006}' | '\u{2008}'..='\u{200a}' | '\u{205f}' | '\u{3000}' => {
            ("a typographic space", " ")
        }
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => ("an invisible character", ""),
        '“' | '”' | '„' | '‟' | '«' | '»' | '″' => ("a typographic quotation mark", "\""),
        '‘' | '’' | '‚' | '‛' | '′' => ("a typographic quotation mark", "'"),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a dash", "-"),
        _ => return None,
    })
}

/// Finds the first substituted character in a text.
pub fn misprint_in(text: &str) -> Option<Misprint> {
    text.char_indices().find_map(|(at, char)| {
        substitution(char).map(|(name, meant)| Misprint {
            line: line_at(&text.as_bytes()[..at]),
            char,
            name,
            meant,
        })
    })
}

/// Finds a substituted character that may have caused a parser to fail at `error_line`. Those in comments and between plain
/// quotes are intentional.
pub fn misprint_at(text: &str, error_line: usize) -> Option<Misprint> {
    lines_near(text, error_line).find_map(|(line, content)| {
        let unquoted: String = content.split(['"', '\'']).step_by(2).collect();
        let found = misprint_in(unquoted.split('#').next()?)?;
        Some(Misprint { line, ..found })
    })
}

/// The numbered lines that may have caused an error at `error_line`, nearest first. A parser stops at the faulty line or
/// shortly after it.
pub fn lines_near(text: &str, error_line: usize) -> impl Iterator<Item = (usize, &str)> {
    const LINES_BEFORE: usize = 2;
    let numbers = (error_line.saturating_sub(LINES_BEFORE).max(1)..=error_line).rev();
    numbers.filter_map(|number| Some((number, text.lines().nth(number - 1)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "kind: Source\nname: büro\n";

    fn utf16(text: &str, mark: [u8; 2], bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        let units = text.encode_utf16().flat_map(bytes);
        mark.into_iter().chain(units).collect()
    }

    #[test]
    fn every_supported_encoding_decodes_to_the_same_text() {
        assert_eq!(decode(TEXT.as_bytes()).unwrap(), TEXT);
        assert!(matches!(decode(TEXT.as_bytes()).unwrap(), Cow::Borrowed(_)));
        assert_eq!(decode(format!("\u{feff}{TEXT}").as_bytes()).unwrap(), TEXT);
        let joined = format!("\u{feff}{TEXT}\u{feff}{TEXT}");
        assert_eq!(decode(joined.as_bytes()).unwrap(), format!("{TEXT}{TEXT}"));
        assert_eq!(
            decode(&utf16(TEXT, [0xff, 0xfe], u16::to_le_bytes)).unwrap(),
            TEXT
        );
        assert_eq!(
            decode(&utf16(TEXT, [0xfe, 0xff], u16::to_be_bytes)).unwrap(),
            TEXT
        );
        // A mark within a line is intentional.
        assert_eq!(decode("a\u{feff}b".as_bytes()).unwrap(), "a\u{feff}b");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        assert_eq!(decode(b"a\nb\xfcro"), Err(TextError::NotUtf8 { line: 2 }));
        let unmarked = &utf16(TEXT, [0xff, 0xfe], u16::to_le_bytes)[2..];
        assert_eq!(decode(&unmarked[..20]), Err(TextError::Zeros { line: 1 }));
        let utf32: Vec<u8> = "\u{feff}ab"
            .chars()
            .flat_map(|c| u32::from(c).to_le_bytes())
            .collect();
        assert_eq!(decode(&utf32), Err(TextError::Zeros { line: 1 }));
        let cut = utf16(TEXT, [0xff, 0xfe], u16::to_le_bytes);
        assert_eq!(
            decode(&cut[..cut.len() - 1]),
            Err(TextError::NotUtf16 { line: 2 })
        );
        assert_eq!(
            decode(&[0xff, 0xfe, 0, 0xd8, b'a', 0]),
            Err(TextError::NotUtf16 { line: 1 })
        );
    }

    #[test]
    fn a_misprint_is_searched_only_near_the_error_and_outside_quotes_and_comments() {
        let text = "a = “x”\nb = 'y – z' # 1–2\nc = 3\nd = 4\n";
        let line = |error_line| misprint_at(text, error_line).map(|misprint| misprint.line);
        assert_eq!([1, 3, 4].map(line), [Some(1), Some(1), None]);
    }
}
