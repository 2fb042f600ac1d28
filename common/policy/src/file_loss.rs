//! Backups that lost most of their files: a disk that is not mounted looks like that.

use holdfast_core::UnixMillis;

/// A source that has so many times fewer files than before has probably lost them.
const LOST_FACTOR: u64 = 10;
/// A state with few files that lasts this long is meant; one without any never is.
const FEW_ARE_MEANT_AFTER_MS: u64 = 7 * 24 * 3600 * 1000;

/// Whether most files are gone.
#[must_use]
pub fn lost_most(before: u64, now: u64) -> bool {
    now.saturating_mul(LOST_FACTOR) < before
}

/// What was there when nothing was missing, from one backup to the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Known {
    /// Files of the last backup that had not lost most of them; none before the first.
    pub files: Option<u64>,
    /// Since when they are missing; none while they are not.
    pub lost_since: Option<UnixMillis>,
}

impl Known {
    /// Takes note of the next backup; its files are not known of some. Returns whether it has lost most of them.
    pub fn note(&mut self, at: UnixMillis, files: Option<u64>) -> bool {
        if let (Some(before), Some(files)) = (self.files, files)
            && lost_most(before, files)
        {
            let since = *self.lost_since.get_or_insert(at);
            if files == 0 || at.saturating_sub(since) < FEW_ARE_MEANT_AFTER_MS {
                return true;
            }
        }
        self.accept(files);
        false
    }

    /// Takes these files for what there is, however few.
    pub fn accept(&mut self, files: Option<u64>) {
        *self = Self {
            files: files.or(self.files),
            lost_since: None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3600 * 1000;

    #[test]
    fn an_empty_directory_never_becomes_what_is_there_and_few_files_do_after_a_week() {
        let mut known = Known::default();
        assert!(!known.note(0, Some(4000)));
        for day in 1..40 {
            assert!(known.note(day * DAY, Some(0)), "day {day}");
        }
        assert!(!known.note(40 * DAY, Some(3900)));
        let lost: Vec<bool> = (41..50).map(|day| known.note(day * DAY, Some(12))).collect();
        assert_eq!(lost, [true, true, true, true, true, true, true, false, false]);
        assert!(!known.note(60 * DAY, None));
        assert_eq!(known.files, Some(12));
    }
}
