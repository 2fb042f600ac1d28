//! The period that `--since` and `--until` select.

use crate::{cli::PeriodArgs, commands::backup::snapshot::parse_time_option};
use holdfast_core::{Result, UnixMillis, fault::invalid};

/// A period that includes its start and excludes its end. The default is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Period {
    pub(crate) since: Option<UnixMillis>,
    pub(crate) until: Option<UnixMillis>,
}

impl Period {
    pub(crate) fn parse(args: &PeriodArgs) -> Result<Self> {
        let parse = |option, text: Option<&str>| {
            text.map(|text| parse_time_option(option, from_midnight(text)))
                .transpose()
        };
        Self::new(
            parse("--since", args.since.as_deref())?,
            parse("--until", args.until.as_deref())?,
        )
    }

    fn new(since: Option<UnixMillis>, until: Option<UnixMillis>) -> Result<Self> {
        if since.zip(until).is_some_and(|(since, until)| since >= until) {
            return Err(invalid("--since must be earlier than --until"));
        }
        Ok(Self { since, until })
    }

    pub(crate) fn contains(self, time: UnixMillis) -> bool {
        self.since.is_none_or(|since| since <= time) && self.until.is_none_or(|until| time < until)
    }
}

/// As a bound of a period, a day means its start. Elsewhere, it means the current time of day.
fn from_midnight(text: &str) -> &str {
    match text.trim().to_lowercase().as_str() {
        "today" => "today 00:00",
        "yesterday" => "yesterday 00:00",
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_without_a_time_starts_at_midnight() {
        assert_eq!(from_midnight(" Today"), "today 00:00");
        assert_eq!(from_midnight("yesterday"), "yesterday 00:00");
        for text in ["now", "yesterday 14:00", "1 day ago"] {
            assert_eq!(from_midnight(text), text);
        }
    }

    #[test]
    fn a_period_includes_its_start_and_excludes_its_end() {
        let period = Period::new(Some(10), Some(20)).unwrap();
        assert_eq!(
            [9, 10, 19, 20].map(|time| period.contains(time)),
            [false, true, true, false]
        );
        assert!(Period::default().contains(0));
        assert!(Period::new(Some(10), Some(10)).is_err());
    }
}
