//! Text files as people save them: in another encoding, with a byte-order mark, through a word processor or a web page.

use std::borrow::Cow;

/// Most lines that are tried one by one in the search for a misprint: those next to the error.
const LINES_TRIED: usize = 16;

/// Why bytes are no text, and what to do about it. Nothing of the content is quoted: it may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// Bytes that UTF-8 does not have.
    #[error(
        "line {line} is not UTF-8: the file was saved in another encoding, such as Windows-1252; save it as UTF-8"
    )]
    NotUtf8 {
        /// Beginning with 1.
        line: usize,
    },
    /// Marked as UTF-16, and then is not.
    #[error("line {line} is invalid UTF-16: save the file as UTF-8")]
    NotUtf16 {
        /// Beginning with 1.
        line: usize,
    },
    /// UTF-16 or UTF-32 that does not say so, or no text at all.
    #[error("line {line} contains NUL bytes: the file is binary, UTF-16 or UTF-32; save it as UTF-8")]
    Zeros {
        /// Beginning with 1.
        line: usize,
    },
}

/// The text that bytes hold: UTF-8, or UTF-16 with its byte-order mark. Marks are no part of the text, also where files were put
/// together and one stands at the beginning of a later line.
///
/// # Errors
/// When they are in another encoding: with the line.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let text = match bytes {
        // Little-endian UTF-32 begins like UTF-16, and its zeros are found below.
        [0xff, 0xfe, rest @ ..] => Cow::Owned(utf16(rest, u16::from_le_bytes)?),
        [0xfe, 0xff, rest @ ..] => Cow::Owned(utf16(rest, u16::from_be_bytes)?),
        _ => Cow::Borrowed(std::str::from_utf8(bytes).map_err(|error| TextError::NotUtf8 {
            line: line_at(&bytes[..error.valid_up_to()]),
        })?),
    };
    match text.find('\0') {
        Some(zero) => Err(TextError::Zeros {
            line: line_at(&text.as_bytes()[..zero]),
        }),
        None => Ok(without_marks(text)),
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (units, rest) = bytes.as_chunks::<2>();
    // All that it may need at once: a copy that is left behind while it grows could hold a secret.
    let mut text = String::with_capacity(units.len() * 3);
    for char in char::decode_utf16(units.iter().copied().map(unit)) {
        text.push(char.map_err(|_| TextError::NotUtf16 {
            line: line_at(text.as_bytes()),
        })?);
    }
    if rest.is_empty() {
        Ok(text)
    } else {
        Err(TextError::NotUtf16 {
            line: line_at(text.as_bytes()),
        })
    }
}

fn without_marks(text: Cow<'_, str>) -> Cow<'_, str> {
    const MARK: char = '\u{feff}';
    match text {
        Cow::Borrowed(text) if !text.contains(MARK) => Cow::Borrowed(text),
        text => {
            let (mut text, mut begins) = (text.into_owned(), true);
            text.retain(|char| {
                let is_mark = begins && char == MARK;
                begins = is_mark || char == '\n';
                !is_mark
            });
            Cow::Owned(text)
        }
    }
}

/// The line, beginning with 1, in which what follows these bytes stands.
#[must_use]
pub fn line_at(before: &[u8]) -> usize {
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

/// Whether a character is white space, or nothing to look at: none of it belongs to what people copy.
#[must_use]
pub fn is_blank(char: char) -> bool {
    let is_invisible = matches!(char, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    char.is_whitespace() || char.is_control() || is_invisible
}

/// A character that a program put in the place of one that was typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Misprint {
    /// Beginning with 1.
    pub line: usize,
    /// The character.
    pub char: char,
    /// What it is called.
    pub name: &'static str,
    /// What was typed.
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

/// What a character is called that word processors, mail and web pages put in the place of another, and of which.
fn mistaken(char: char) -> Option<(&'static str, &'static str)> {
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

/// The first character of a text that is not what was typed.
#[must_use]
pub fn misprint_in(text: &str) -> Option<Misprint> {
    text.char_indices().find_map(|(at, char)| {
        mistaken(char).map(|(name, meant)| Misprint {
            line: line_at(&text.as_bytes()[..at]),
            char,
            name,
            meant,
        })
    })
}

/// The misprint for which a text cannot be read, if it is one: names and comments may have such characters and mean them.
/// `fails_at` is as for [`guilty_line`].
pub fn misprint(text: &str, fails_at: impl Fn(&str) -> Option<usize>) -> Option<Misprint> {
    let typed = |line: &str| {
        misprint_in(line)?;
        let typed = line.chars().map(|char| match mistaken(char) {
            Some((_, meant)) => meant.to_owned(),
            None => char.to_string(),
        });
        Some(typed.collect())
    };
    let line = guilty_line(text, fails_at, typed)?;
    let found = misprint_in(text.split('\n').nth(line - 1)?)?;
    Some(Misprint { line, ..found })
}

/// The line, beginning with 1, for which a text cannot be read, when mending it in some way lets more of the text be read.
/// `fails_at` tries to read a text, and gives the line of its first error. `mend` gives the mended line where there is anything to mend.
pub fn guilty_line(
    text: &str,
    fails_at: impl Fn(&str) -> Option<usize>,
    mend: impl Fn(&str) -> Option<String>,
) -> Option<usize> {
    let first = fails_at(text)?;
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let is_guilty = |suspect: usize, mended: &str| {
        let mended = [&lines[..suspect], &[mended], &lines[suspect + 1..]].concat();
        fails_at(&mended.concat()).is_none_or(|line| line > first)
    };
    let mut suspects: Vec<(usize, String)> = lines
        .iter()
        .enumerate()
        .filter_map(|(number, line)| Some((number, mend(line)?)))
        .collect();
    // A parser stops at the guilty line or behind it.
    suspects.sort_by_key(|(number, _)| (*number >= first, number.abs_diff(first)));
    suspects.truncate(LINES_TRIED);
    let guilty = suspects
        .into_iter()
        .find(|(suspect, mended)| is_guilty(*suspect, mended))?;
    Some(guilty.0 + 1)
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
    fn however_a_text_is_saved_it_is_the_same_text() {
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
        // What stands within a line was meant.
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

    /// Reads lines `NAME "TEXT"`.
    fn fails_at(text: &str) -> Option<usize> {
        let is_good = |line: &str| {
            let mut parts = line.split(' ');
            let value = parts.nth(1).unwrap_or_default();
            value.len() > 1 && value.starts_with('"') && value.ends_with('"') && parts.next().is_none()
        };
        text.lines().position(|line| !is_good(line)).map(|line| line + 1)
    }

    #[test]
    fn the_misprint_that_matters_is_found_among_those_that_do_not() {
        let found = misprint("a \"x–y\"\nb \"p\u{a0}q\"\nc\u{a0}\"z\"\n", fails_at).unwrap();
        assert_eq!((found.line, found.char), (3, '\u{a0}'));
        assert!(found.to_string().contains("no-break space (U+00A0)"), "{found}");
        let found = misprint("a \"x\"\nb “y”\nc \n", fails_at).unwrap();
        assert_eq!((found.line, found.meant), (2, "\""));
        // Another mistake is not theirs.
        assert_eq!(misprint("a \"x–y\"\nb\n", fails_at), None);
        assert_eq!(misprint("a \"x–y\"\n", fails_at), None);
    }
}
