//! Warnings and notes, which the library passes to its caller instead of printing them.

use parking_lot::Mutex;
use serde::Serialize;
use std::fmt;

/// Maximum number of distinct notices that are recorded. Later ones still reach the listener.
const RECORDED_MAX: usize = 256;

/// Information that the user needs although the operation continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "level", content = "text", rename_all = "lowercase")]
pub enum Notice {
    /// The result may differ from what the user expects.
    Warning(String),
    /// Explains a decision.
    Note(String),
    /// Explains which snapshot was chosen.
    #[serde(rename = "note")]
    Choice(String),
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Warning(text) => write!(f, "warning: {text}"),
            Self::Note(text) | Self::Choice(text) => write!(f, "note: {text}"),
        }
    }
}

/// Records notices, and passes each to an optional listener when it occurs.
#[derive(Default)]
pub struct Notices {
    listener: Option<fn(&Notice)>,
    recorded: Mutex<Vec<Notice>>,
}

impl Notices {
    /// Creates an empty recorder with a listener.
    pub fn new(listener: fn(&Notice)) -> Self {
        Self {
            listener: Some(listener),
            recorded: Mutex::default(),
        }
    }

    /// Reports a warning.
    pub fn warn(&self, text: String) {
        self.report(Notice::Warning(text));
    }

    /// Reports a note.
    pub fn note(&self, text: String) {
        self.report(Notice::Note(text));
    }

    /// Reports a notice unless it was reported before.
    pub fn once(&self, notice: Notice) {
        let is_new = !self.recorded.lock().contains(&notice);
        if is_new {
            self.report(notice);
        }
    }

    /// The distinct notices so far, oldest first.
    pub fn recorded(&self) -> Vec<Notice> {
        self.recorded.lock().clone()
    }

    fn report(&self, notice: Notice) {
        if let Some(listener) = self.listener {
            listener(&notice);
        }
        let mut recorded = self.recorded.lock();
        if recorded.len() < RECORDED_MAX && !recorded.contains(&notice) {
            recorded.push(notice);
        }
    }
}
