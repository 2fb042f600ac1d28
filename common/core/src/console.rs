//! What programs say to the people who run them.
//!
//! Nobody may be listening: a job's log is on a full disk, the terminal was closed, `head` has seen enough. The macros of the
//! standard library panic then, in the middle of whatever the program does. What goes through here is lost at worst.

use std::{
    fmt,
    io::{self, Write as _},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Escapes control characters and bidirectional overrides, so that foreign text cannot control a terminal or forge a line.
#[must_use]
pub fn escape(text: &str) -> String {
    escape_except(text, &[])
}

/// Like [`escape`], but keeps line breaks and tabs.
#[must_use]
pub fn escape_lines(text: &str) -> String {
    escape_except(text, &['\n', '\t'])
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        let is_unsafe = c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if is_unsafe && !kept.contains(&c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Writes one line to standard error: [`message!`](crate::message!) without its macro.
pub fn message(text: fmt::Arguments<'_>) {
    // In one write, so that lines of several threads stay whole.
    let _ = io::stderr().write_all(escape_lines(&format!("{text}\n")).as_bytes());
}

/// Writes to standard output what a program did or found, as it is. That stands whether it can be read or not, so a disk that is
/// full is told on standard error, once, and changes nothing else. Not for data that was asked for: without it such a call failed.
pub fn report(text: &str) {
    static IS_TOLD: AtomicBool = AtomicBool::new(false);
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe && !IS_TOLD.swap(true, Relaxed) => {
            message(format_args!(
                "warning: cannot write to standard output ({error}); completed actions are not affected"
            ));
        }
        _ => {}
    }
}

/// Writes one line to standard error, formatted as by `format!`. Where nobody reads it, it is lost, and nothing else happens.
#[macro_export]
macro_rules! message {
    ($($text:tt)*) => {
        $crate::message(::std::format_args!($($text)*))
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_once() {
        let text = "é\x1b\n\u{202e}";
        assert_eq!(escape(text), r"é\u{1b}\n\u{202e}");
        assert_eq!(escape(&escape(text)), escape(text));
        assert_eq!(escape_lines(text), "é\\u{1b}\n\\u{202e}");
    }
}
