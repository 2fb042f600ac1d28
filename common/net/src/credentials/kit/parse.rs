//! Parses a recovery kit that was typed, mailed or scanned. Insignificant differences are tolerated, and mistakes are
//! located.
//!
//! A kit consists of `key: value` entries, whose values may continue on further lines. The last entry, `check`, is the
//! *checksum* of all others. Optional comment lines hold the *line checks*, a short hash of each line, which show
//! which line was mistyped.

use holdfast_core::text::is_blank;
use zeroize::Zeroizing;

const FIRST_KEY: &str = "holdfast-recovery-kit";
const CHECK_KEY: &str = "check";
const KEYS: [&str; 9] = [
    FIRST_KEY,
    "cluster",
    "cluster-name",
    "recovery-key",
    "admin-public-key",
    "ca-fingerprint",
    "root-certificate",
    "root-key",
    CHECK_KEY,
];
/// The label of the comment lines that hold the per-line checks.
const LINE_CHECKS_LABEL: &str = "line-checks:";
/// Number of digits in the checksum, and in one line's check.
const CHECK_LEN: usize = 16;
const LINE_CHECK_LEN: usize = 4;
/// Capacity reserved for a value. It exceeds the longest one, the root certificate.
const VALUE_CAPACITY: usize = 1024;
/// Maximum number of characters that are searched for a single mistake; four times the size of a kit.
const SEARCHED_MAX: usize = 4096;
/// The characters that can occur in values.
const ALPHABET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/=-_.";

/// Keys and values in order, without the checksum.
type Fields = Vec<(&'static str, Zeroizing<String>)>;

/// The parsed lines of a kit, from its first entry to its checksum.
#[derive(Default)]
pub(super) struct ParsedKit {
    lines: Vec<Line>,
    /// The value of the `check` entry, as it was typed.
    stated_checksum: String,
    line_checks: Vec<String>,
    /// The number of the first line with an unknown key.
    unknown_key_line: Option<usize>,
}

struct Line {
    /// The line number in the text, starting at 1.
    number: usize,
    key: &'static str,
    /// Whether the line continues the previous value.
    is_continuation: bool,
    value: Zeroizing<String>,
}

impl ParsedKit {
    /// Splits `text` into the lines of a kit. Ignores the `>` of quoted mail, and any text before the first key.
    pub(super) fn read(text: &str) -> Self {
        let mut parsed = Self::default();
        let mut current_key = None;
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim_matches(|char| is_blank(char) || char == '>');
            if let Some((_, checks)) = line.split_once(LINE_CHECKS_LABEL) {
                parsed.line_checks.extend(
                    checks
                        .split_whitespace()
                        .map(|check| canonical(CHECK_KEY, check).to_string()),
                );
                continue;
            }
            // Skip blank lines, comments and everything after the checksum.
            if line.is_empty() || line.starts_with('#') || !parsed.stated_checksum.is_empty() {
                continue;
            }
            let entry = line.split_once(':');
            if let Some((key, _)) = entry {
                let key = key.trim_matches(is_blank);
                let known_key = KEYS.into_iter().find(|known| known.eq_ignore_ascii_case(key));
                if current_key.is_none() {
                    // The kit has not begun yet. Only its first key begins it.
                    current_key = known_key.filter(|known| *known == FIRST_KEY);
                } else if known_key.is_some() {
                    current_key = known_key;
                } else if parsed.unknown_key_line.is_none() {
                    parsed.unknown_key_line = Some(number);
                }
            }
            let Some(key) = current_key else { continue };
            let value = canonical(key, entry.map_or(line, |(_, value)| value));
            if key == CHECK_KEY {
                parsed.stated_checksum.push_str(&value);
            } else {
                parsed.lines.push(Line {
                    number,
                    key,
                    is_continuation: entry.is_none(),
                    value,
                });
            }
        }
        parsed
    }

    /// Joins the lines of each value.
    pub(super) fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        for line in &self.lines {
            if !line.is_continuation {
                // Reserve space for a whole key, because buffers that are freed by reallocation are not zeroed.
                fields.push((line.key, Zeroizing::new(String::with_capacity(VALUE_CAPACITY))));
            }
            if let Some((_, value)) = fields.last_mut() {
                value.push_str(&line.value);
            }
        }
        fields
    }

    pub(super) fn checksum(&self) -> String {
        checksum(&self.fields())
    }

    /// The comment with the per-line checks, which follows the checksum.
    pub(super) fn line_checks(&self) -> String {
        let checks: Vec<String> = self.nonempty_lines().map(Line::check).collect();
        let rows = checks
            .chunks(10)
            .map(|row| format!("# {LINE_CHECKS_LABEL} {}\n", row.join(" ")));
        let head = "# Lines that begin with # are optional. If you type the ones below, errors identify each mistyped \
             line.\n";
        std::iter::once(head.to_owned()).chain(rows).collect()
    }

    /// Describes where the text differs from the printed kit; `None` if it matches.
    pub(super) fn mistake(&self) -> Option<String> {
        if let Some(number) = self.unknown_key_line {
            return Some(format!("in line {number}, the word before the colon is wrong"));
        }
        if self.stated_checksum.is_empty() {
            return Some("it ends before the `check:` line".into());
        }
        let checksum = self.checksum();
        if checksum == self.stated_checksum {
            return None;
        }
        let matching_digits = checksum
            .chars()
            .zip(self.stated_checksum.chars())
            .filter(|(a, b)| a == b);
        // A changed value yields an unrelated checksum. If most digits match, the mistake is in the checksum itself.
        if self.stated_checksum.len() != CHECK_LEN || matching_digits.count() > CHECK_LEN / 2 {
            return Some("the `check:` line is wrong".into());
        }
        let wrong_lines: Vec<&Line> = if self.line_checks.is_empty() {
            self.find_single_typo().into_iter().collect()
        } else {
            self.nonempty_lines()
                .filter(|line| !self.line_checks.contains(&line.check()))
                .collect()
        };
        let locations: Vec<String> = wrong_lines
            .iter()
            .map(|line| format!("line {} ({})", line.number, line.key))
            .collect();
        Some(if locations.is_empty() {
            "a line is missing or out of order, or several characters are wrong".into()
        } else {
            format!("there is a mistake in {}", locations.join(", "))
        })
    }

    fn nonempty_lines(&self) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(|line| !line.value.is_empty())
    }

    /// For a kit without per-line checks: finds the line in which inserting, deleting or replacing one character yields
    /// the checksum.
    fn find_single_typo(&self) -> Option<&Line> {
        if self.lines.iter().map(|line| line.value.len() + 1).sum::<usize>() > SEARCHED_MAX {
            return None;
        }
        let mut fields = self.fields();
        // The current line belongs to field `field_count - 1`, and starts at byte `offset` of its value.
        let (mut field_count, mut offset) = (0, 0);
        for line in &self.lines {
            if !line.is_continuation {
                (field_count, offset) = (field_count + 1, 0);
            }
            // Each edit is a position and the number of bytes to replace there. Zero bytes means an insertion.
            let edits = line.value.char_indices().map(|(at, char)| (at, char.len_utf8()));
            let edits = edits
                .flat_map(|(at, len)| [(at, len), (at, 0)])
                .chain([(line.value.len(), 0)]);
            for (at, len) in edits {
                let from = offset + at;
                // `split("")` yields each character and also the empty string, which tries a deletion.
                for replacement in ALPHABET.split("") {
                    fields[field_count - 1]
                        .1
                        .replace_range(from..from + len, replacement);
                    if checksum(&fields) == self.stated_checksum {
                        return Some(line);
                    }
                    // Undo the edit.
                    fields[field_count - 1]
                        .1
                        .replace_range(from..from + replacement.len(), &line.value[at..at + len]);
                }
            }
            offset += line.value.len();
        }
        None
    }
}

impl Line {
    fn check(&self) -> String {
        blake3::hash(self.value.as_bytes()).to_hex()[..LINE_CHECK_LEN].to_owned()
    }
}

/// Normalises a value to its printed form. Blanks are removed. Where the value's alphabet is unambiguous, the case is
/// corrected and look-alike letters become digits.
fn canonical(key: &str, value: &str) -> Zeroizing<String> {
    let mut normalised = Zeroizing::new(String::with_capacity(value.len()));
    normalised.extend(
        value
            .chars()
            .filter(|char| !is_blank(*char))
            .map(|char| match (key, char) {
                ("cluster-name" | "root-certificate" | "root-key", _) => char,
                (_, 'o' | 'O') => '0',
                ("recovery-key", _) => char.to_ascii_uppercase(),
                (_, 'i' | 'I' | 'l' | 'L') => '1',
                ("cluster", _) => char.to_ascii_uppercase(),
                _ => char.to_ascii_lowercase(),
            }),
    );
    normalised
}

fn checksum(fields: &Fields) -> String {
    let mut hasher = blake3::Hasher::new();
    for (key, value) in fields {
        for part in [key.as_bytes(), value.as_bytes()] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
    }
    hex::encode(&hasher.finalize().as_bytes()[..CHECK_LEN / 2])
}
