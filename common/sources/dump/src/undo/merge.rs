//! Combines sorted files of row changes in constant memory.
//!
//! A state is also stored as changes: the state before a step deletes all its rows, and the state after it inserts all its
//! rows. One operation therefore both compares two states and combines two steps.

use crate::{DumpError, Result};
use holdfast_core::ErrorKind;
use std::{
    cmp::Ordering,
    io::{BufRead, Write},
};

/// A null field in the text format of `COPY`.
pub(super) const NULL: &[u8] = b"\\N";
const TRUE: &[u8] = b"t";
pub(super) const FALSE: &[u8] = b"f";
/// The mark of a row that may have been deleted and inserted again.
pub(super) const DOUBTFUL: &[u8] = b"?";

/// One line in the text format of `COPY`. The fields are not decoded.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Change {
    /// The hash of the key, by which the files are sorted. Without a key, the hash of the row and its number among
    /// identical rows.
    pub identity: Vec<u8>,
    /// `t` if another transaction changed the row between two steps, one of the marks of `fates.rs`, or else `f`.
    pub dispute: Vec<u8>,
    /// The `ctid` of the old row. After `read::link`, it is the `new_place` of the row's last version, unless that is the
    /// new row.
    pub old_place: Vec<u8>,
    /// The old row as an array, or null.
    pub old: Vec<u8>,
    /// The step and the `ctid` of the new row.
    pub new_place: Vec<u8>,
    /// The transaction that wrote the new row.
    pub new_xmin: Vec<u8>,
    /// The new row as an array, or null.
    pub new: Vec<u8>,
}

/// The number of changes of each kind.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Counts {
    pub deleted: u64,
    pub updated: u64,
    pub inserted: u64,
}

impl Change {
    pub fn read(input: &mut impl BufRead) -> Result<Option<Self>> {
        if input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut field = |end: u8| {
            let mut field = Vec::new();
            input.read_until(end, &mut field)?;
            match field.pop() {
                // `psql` would run the lines after a NUL as commands.
                Some(last) if last == end && !field.contains(&b'\n') && !field.contains(&0) => Ok(field),
                _ => Err(invalid_row()),
            }
        };
        Ok(Some(Self {
            identity: field(b'\t')?,
            dispute: field(b'\t')?,
            old_place: field(b'\t')?,
            old: field(b'\t')?,
            new_place: field(b'\t')?,
            new_xmin: field(b'\t')?,
            new: field(b'\n')?,
        }))
    }

    pub fn write(&self, output: &mut impl Write) -> Result<()> {
        for field in [
            &self.identity,
            &self.dispute,
            &self.old_place,
            &self.old,
            &self.new_place,
            &self.new_xmin,
        ] {
            output.write_all(field)?;
            output.write_all(b"\t")?;
        }
        output.write_all(&self.new)?;
        Ok(output.write_all(b"\n")?)
    }

    /// Whether both rows are versions of the same one, and only the incident changed it.
    pub fn is_plain_update(&self) -> bool {
        self.dispute == FALSE && self.is_update()
    }

    /// Like [`Self::is_plain_update`], for a row that may have been deleted and inserted again since.
    pub fn is_doubtful_update(&self) -> bool {
        self.dispute == DOUBTFUL && self.is_update()
    }

    fn is_update(&self) -> bool {
        let is_replaced = self.old_place.contains(&b':') && self.old_place != self.new_place;
        self.old != NULL && self.new != NULL && !is_replaced
    }

    /// Keeps one of the two places that `read::link` wrote. An ordinary update needs no link, and its earlier place shows
    /// the order of a loop.
    fn choose_old_place(&mut self) {
        if let Some(space) = self.old_place.iter().position(|byte| *byte == b' ') {
            let earlier = self.old_place.split_off(space + 1);
            self.old_place.pop();
            if self.old_place == self.new_place {
                self.old_place = earlier;
            }
        }
    }

    /// The net effect of this change and a later one to the same key, if there is any.
    fn then(mut self, later: Self) -> Option<Self> {
        let mut is_disputed = self.dispute == TRUE || later.dispute == TRUE;
        if self.new != later.old {
            match rebase(&self.old, &self.new, &later.old) {
                Some(old) => self.old = old,
                None => is_disputed = true,
            }
        }
        if is_disputed {
            self.dispute = TRUE.to_vec();
            if self.old == NULL && later.new == NULL {
                self.old = later.old;
            }
        }
        (is_disputed || self.old != later.new).then_some(Self {
            new_place: later.new_place,
            new_xmin: later.new_xmin,
            new: later.new,
            ..self
        })
    }
}

/// Writes the net effect of the changes in `earlier` and `later`.
pub(super) fn merge(
    mut earlier: impl BufRead,
    mut later: impl BufRead,
    output: &mut impl Write,
) -> Result<Counts> {
    let (mut left, mut right) = (Change::read(&mut earlier)?, Change::read(&mut later)?);
    let mut counts = Counts::default();
    loop {
        let order = match (&left, &right) {
            (None, None) => return Ok(counts),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(left), Some(right)) => left.identity.cmp(&right.identity),
        };
        let first = if order.is_le() {
            advance(&mut left, &mut earlier)?
        } else {
            None
        };
        let second = if order.is_ge() {
            advance(&mut right, &mut later)?
        } else {
            None
        };
        let net = match (first, second) {
            (Some(first), Some(second)) => first.then(second),
            (first, second) => first.or(second),
        };
        if let Some(mut change) = net {
            change.choose_old_place();
            match (change.old == NULL, change.new == NULL) {
                (true, _) => counts.inserted += 1,
                (_, true) => counts.deleted += 1,
                _ => counts.updated += 1,
            }
            change.write(output)?;
        }
    }
}

/// Returns the current change, and reads the next. Changes that are out of order would be missed by the comparison.
fn advance(current: &mut Option<Change>, input: &mut impl BufRead) -> Result<Option<Change>> {
    let previous = std::mem::replace(current, Change::read(input)?);
    match (&previous, &*current) {
        (Some(previous), Some(next)) if previous.identity > next.identity => Err(invalid_row()),
        _ => Ok(previous),
    }
}

pub(super) fn invalid_row() -> DumpError {
    DumpError::new(ErrorKind::Corrupt, "the scratch server sent an invalid row")
}

/// Applies another transaction's change from `new` to `seen` to the row `old`. Returns `None` if a row is missing, or if
/// that transaction changed a column in which `old` and `new` differ.
fn rebase(old: &[u8], new: &[u8], seen: &[u8]) -> Option<Vec<u8>> {
    let columns = elements(old)?
        .into_iter()
        .zip(elements(new)?)
        .zip(elements(seen)?);
    let rebased = columns.map(|((old, new), seen)| {
        if old == new {
            Some(seen)
        } else {
            (new == seen).then_some(old)
        }
    });
    let joined = rebased.collect::<Option<Vec<_>>>()?.join(&b',');
    Some([b"{", joined.as_slice(), b"}"].concat())
}

/// Splits an array. `COPY` has doubled its backslashes, and has escaped control characters with single ones.
pub(super) fn elements(array: &[u8]) -> Option<Vec<&[u8]>> {
    let text = array.strip_prefix(b"{")?.strip_suffix(b"}")?;
    let (mut elements, mut start, mut position, mut is_quoted) = (Vec::new(), 0, 0, false);
    while position < text.len() {
        position += match text[position..] {
            [b'\\', b'\\', b'\\', b'\\', ..] => 4,
            [b'\\', b'\\', ..] => 3,
            [b'"', ..] => {
                is_quoted = !is_quoted;
                1
            }
            [b',', ..] if !is_quoted => {
                elements.push(&text[start..position]);
                start = position + 1;
                1
            }
            _ => 1,
        };
    }
    elements.push(&text[start..]);
    Some(elements)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lines from an identity, the old row and the new row. `-` stands for a missing row.
    fn lines(changes: &[(&str, &str, &str)]) -> String {
        let row = |row: &str| {
            if row == "-" {
                "\\N".to_owned()
            } else {
                row.to_owned()
            }
        };
        let line = |&(identity, old, new): &(&str, &str, &str)| {
            format!("{identity}\tf\t\\N\t{}\t\\N\t\\N\t{}\n", row(old), row(new))
        };
        changes.iter().map(line).collect()
    }

    fn merged(earlier: &str, later: &str) -> Result<(String, Counts)> {
        let mut output = Vec::new();
        let counts = merge(earlier.as_bytes(), later.as_bytes(), &mut output)?;
        Ok((String::from_utf8(output).unwrap(), counts))
    }

    #[test]
    fn two_states_yield_only_their_differences() {
        let before = lines(&[("a", "{1}", "-"), ("b", "{2,NULL}", "-"), ("d", "{4}", "-")]);
        let after = lines(&[("b", "-", "{2,\"\"}"), ("c", "-", "{3}"), ("d", "-", "{4}")]);
        let (output, counts) = merged(&before, &after).unwrap();
        assert_eq!(
            output,
            lines(&[
                ("a", "{1}", "-"),
                ("b", "{2,NULL}", "{2,\"\"}"),
                ("c", "-", "{3}")
            ])
        );
        assert_eq!((counts.deleted, counts.updated, counts.inserted), (1, 1, 1));
    }

    #[test]
    fn steps_cancel_and_retain_the_columns_that_others_changed_between_them() {
        let first = lines(&[
            ("a", "-", "{1}"),
            ("b", "{x}", "{y}"),
            ("c", "{old,1}", "{new,1}"),
        ]);
        let second = lines(&[("a", "{1}", "-"), ("b", "{y}", "{x}"), ("c", "{new,2}", "-")]);
        assert_eq!(
            merged(&first, &second).unwrap().0,
            lines(&[("c", "{old,2}", "-")])
        );
    }

    #[test]
    fn a_deleted_or_disputed_row_is_neither_plain_nor_doubtful() {
        for (dispute, expected) in [
            (b"f", [true, false]),
            (b"?", [false, true]),
            (b"d", [false, false]),
            (b"t", [false, false]),
        ] {
            let change = Change {
                dispute: dispute.to_vec(),
                old: b"{1,a}".to_vec(),
                new: b"{1,b}".to_vec(),
                ..Change::default()
            };
            assert_eq!([change.is_plain_update(), change.is_doubtful_update()], expected);
        }
    }

    #[test]
    fn a_change_by_another_transaction_between_two_steps_is_disputed() {
        let first = lines(&[("a", "{1}", "{2}"), ("b", "{1}", "-"), ("c", "-", "{1}")]);
        let second = lines(&[("a", "{3}", "{1}"), ("b", "{2}", "-"), ("c", "{2}", "-")]);
        let expected = lines(&[("a", "{1}", "{1}"), ("b", "{1}", "-"), ("c", "{2}", "-")]);
        assert_eq!(
            merged(&first, &second).unwrap().0,
            expected.replace("\tf\t", "\tt\t")
        );
    }

    #[test]
    fn arrays_are_split_outside_quotes() {
        let expected = [r#""a,b""#, r#""\\",""#, r#""\\\\""#, r#""\n\\"""#, "NULL"];
        let array = format!("{{{}}}", expected.join(","));
        assert_eq!(elements(array.as_bytes()).unwrap(), expected.map(str::as_bytes));
    }

    #[test]
    fn damaged_and_unsorted_input_is_rejected() {
        let unsorted = lines(&[("b", "{1}", "-"), ("a", "{2}", "-")]);
        for input in [
            &unsorted[..],
            &unsorted[..12],
            "a\n\\.\n\tf\t\t\t\t\t\n",
            "a\0\tf\t\t\t\t\t\n",
        ] {
            assert!(merged(input, "").is_err(), "{input:?}");
        }
    }
}
