//! Distinct types for WAL positions, timelines and system identifiers, so that they cannot be confused.

use holdfast_core::{ErrorKind, HasKind};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::{fmt, num::NonZeroU32, str::FromStr};

/// A WAL position: the byte offset since the cluster was created. Formatted as `X/X`, two 32-bit halves in hexadecimal.
///
/// Source: the documentation of the type `pg_lsn`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

impl Lsn {
    /// The invalid position, at which no WAL is ever written.
    pub const ZERO: Self = Self(0);

    /// Whether this is the invalid position.
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// Advances by `bytes`. Returns `None` on overflow.
    pub const fn checked_add(self, bytes: u64) -> Option<Self> {
        match self.0.checked_add(bytes) {
            Some(lsn) => Some(Self(lsn)),
            None => None,
        }
    }

    /// Moves back by `bytes`. Returns `None` on underflow.
    pub const fn checked_sub(self, bytes: u64) -> Option<Self> {
        match self.0.checked_sub(bytes) {
            Some(lsn) => Some(Self(lsn)),
            None => None,
        }
    }

    /// Returns the distance in bytes from `earlier`, or `None` if `earlier` is the later position.
    pub const fn bytes_since(self, earlier: Self) -> Option<u64> {
        self.0.checked_sub(earlier.0)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xffff_ffff)
    }
}

/// The *system identifier* that `initdb` assigns to a cluster. Standbys and copies share it. Formatted in decimal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SystemId(pub u64);

impl fmt::Display for SystemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A branch of a cluster's history. The first is 1, and each promotion starts a new one. Formatted in decimal, and as 8
/// hexadecimal digits in file names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TimelineId(NonZeroU32);

impl TimelineId {
    /// The timeline of a new cluster.
    pub const FIRST: Self = Self(NonZeroU32::MIN);

    /// Returns `None` for 0, which PostgreSQL uses for "no timeline".
    pub const fn new(number: u32) -> Option<Self> {
        match NonZeroU32::new(number) {
            Some(number) => Some(Self(number)),
            None => None,
        }
    }

    /// Returns the timeline number.
    pub const fn get(self) -> u32 {
        self.0.get()
    }
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The position of a record, and a part of its checksum. The checksum distinguishes it from the record at the same
/// position in another cluster, and reveals a mistyped position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mark {
    /// The start of the record.
    pub lsn: Lsn,
    /// The low bits of its CRC.
    pub check: u16,
}

impl FromStr for Lsn {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let half = |digits: &str| {
            let is_hex = digits.len() <= 8 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
            u64::from_str_radix(digits, 16).ok().filter(|_| is_hex)
        };
        let halves = text.split_once('/');
        halves
            .and_then(|(high, low)| Some(Self((half(high)? << 32) | half(low)?)))
            .ok_or_else(|| invalid_text("a WAL position", text, "use the form 16/B374D848"))
    }
}

impl FromStr for SystemId {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let id = decimal(text).map(Self);
        id.ok_or_else(|| invalid_text("a system identifier", text, "use decimal digits"))
    }
}

impl FromStr for TimelineId {
    type Err = InvalidText;

    fn from_str(text: &str) -> Result<Self, InvalidText> {
        let id = decimal(text).and_then(Self::new);
        id.ok_or_else(|| invalid_text("a timeline", text, "use a decimal number of at least 1"))
    }
}

/// Parses a number as PostgreSQL writes it, without a sign or leading zeros.
fn decimal<T: FromStr + ToString>(text: &str) -> Option<T> {
    text.parse().ok().filter(|number: &T| number.to_string() == text)
}

/// Text that is not a valid position or ID.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not {what}: {advice}")]
pub struct InvalidText {
    pub what: &'static str,
    pub text: String,
    pub advice: &'static str,
}

impl HasKind for InvalidText {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Invalid
    }
}

fn invalid_text(what: &'static str, text: &str, advice: &'static str) -> InvalidText {
    const QUOTED_MAX: usize = 80;
    InvalidText {
        what,
        text: text.chars().take(QUOTED_MAX).collect(),
        advice,
    }
}

/// Serialises as a string in text formats, because JSON numbers above 2^53 lose precision, and as a number in binary
/// formats.
macro_rules! serialize_as_text {
    ($name:ident) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                if s.is_human_readable() {
                    s.collect_str(self)
                } else {
                    s.serialize_u64(self.0)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                if d.is_human_readable() {
                    String::deserialize(d)?.parse().map_err(D::Error::custom)
                } else {
                    u64::deserialize(d).map(Self)
                }
            }
        }
    };
}

serialize_as_text!(Lsn);
serialize_as_text!(SystemId);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn positions_round_trip_through_text(number: u64) {
            let lsn = Lsn(number);
            prop_assert_eq!(lsn.to_string().parse::<Lsn>().unwrap(), lsn);
            prop_assert_eq!(lsn.to_string().to_lowercase().parse::<Lsn>().unwrap(), lsn);
            prop_assert_eq!(SystemId(number).to_string().parse::<SystemId>().unwrap(), SystemId(number));
        }

        #[test]
        fn positions_order_like_their_bytes(a: u64, b: u64) {
            prop_assert_eq!(Lsn(a).cmp(&Lsn(b)), a.cmp(&b));
            prop_assert_eq!(Lsn(a).bytes_since(Lsn(b)).is_some(), a >= b);
            if let Some(bytes) = Lsn(a).bytes_since(Lsn(b)) {
                prop_assert_eq!(Lsn(b).checked_add(bytes), Some(Lsn(a)));
                prop_assert_eq!(Lsn(a).checked_sub(bytes), Some(Lsn(b)));
            }
        }

        #[test]
        fn any_text_is_read_without_panic(text: String) {
            let _ = text.parse::<Lsn>();
            let _ = text.parse::<SystemId>();
            let _ = text.parse::<TimelineId>();
        }
    }

    #[test]
    fn positions_are_formatted_like_postgres() {
        assert_eq!(Lsn(0x16_b374_d848).to_string(), "16/B374D848");
        assert_eq!(Lsn(0x300_0028).to_string(), "0/3000028");
        assert_eq!("00000000/03000028".parse(), Ok(Lsn(0x300_0028)));
        assert_eq!(Lsn(u64::MAX).to_string(), "FFFFFFFF/FFFFFFFF");
        assert_eq!(Lsn(u64::MAX).checked_add(1), None);
    }

    #[test]
    fn invalid_positions_are_rejected() {
        for text in [
            "",
            "/",
            "0/",
            "/0",
            "0",
            "0/0/0",
            "+1/0",
            "-1/0",
            "0x1/0",
            " 0/1",
            "0/1 ",
            "123456789/0",
            "g/0",
        ] {
            assert!(text.parse::<Lsn>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn timeline_zero_and_non_canonical_numbers_are_rejected() {
        assert_eq!(TimelineId::new(0), None);
        assert_eq!("1".parse(), Ok(TimelineId::FIRST));
        assert_eq!("4294967295".parse(), Ok(TimelineId::new(u32::MAX).unwrap()));
        // PostgreSQL would read 010 as octal 8.
        for text in ["0", "010", "+1", "-1", "1 ", "4294967296", "0x1", "latest", ""] {
            assert!(text.parse::<TimelineId>().is_err(), "{text:?}");
        }
        assert!("18446744073709551616".parse::<SystemId>().is_err());
    }

    #[test]
    fn json_keeps_every_digit_of_an_identifier() {
        let id = SystemId(7_712_793_015_254_939_039);
        let json = serde_json::to_string(&(id, Lsn(0x300_0028), TimelineId::FIRST)).unwrap();
        assert_eq!(json, r#"["7712793015254939039","0/3000028",1]"#);
        let back: (SystemId, Lsn, TimelineId) = serde_json::from_str(&json).unwrap();
        assert_eq!(back, (id, Lsn(0x300_0028), TimelineId::FIRST));
        assert!(serde_json::from_str::<TimelineId>("0").is_err());
    }
}
