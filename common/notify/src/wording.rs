//! Messages in words: a subject line for a phone, a text that is cut to what a service takes.
//!
//! What users and other programs chose (names, paths, errors) is text in one line here, so that it can neither pretend to be a line of ours
//! nor a mail header. What else it could mean to a service, `chat.rs` takes away.

use crate::message::{Message, Problem};
use holdfast_core::count_of;
use std::collections::HashMap;

/// Longest subject line, in characters: more than a phone shows.
const SUBJECT_MAX: usize = 150;

/// How much a service takes, and what each character costs of it.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    pub(crate) max: usize,
    pub(crate) cost: fn(char) -> usize,
    /// How many names stand before one problem that many things have.
    pub(crate) names: usize,
}

impl Room {
    fn price(&self, text: &str) -> usize {
        text.chars().map(self.cost).sum()
    }

    /// As much of a text as there is room for, with an ellipsis if that is not all.
    pub(crate) fn cut(&self, text: &str) -> String {
        if self.price(text) <= self.max {
            return text.to_owned();
        }
        let mut left = self.max.saturating_sub((self.cost)('…'));
        let mut fits = |char| {
            let rest = left.checked_sub((self.cost)(char));
            left = rest.unwrap_or_default();
            rest.is_some()
        };
        let end = text.char_indices().find(|(_, char)| !fits(*char));
        let end = end.map_or(text.len(), |(at, _)| at);
        format!("{}…", text[..end].trim_end())
    }
}

/// A message in words.
pub(crate) struct Letter {
    /// One line.
    pub(crate) subject: String,
    /// Problems; empty where there is only a report.
    pub(crate) body: String,
    /// The report, in which columns may stand below one another; mostly empty.
    pub(crate) report: String,
}

impl Letter {
    /// The room is for body and report together.
    pub(crate) fn new(message: &Message, room: Room) -> Self {
        let report = message.report.as_deref().map(lines).unwrap_or_default();
        let share = if report.is_empty() {
            room.max
        } else {
            room.max / 3 * 2
        };
        let body = body(message, Room { max: share, ..room });
        let left = room.max.saturating_sub(room.price(&body) + room.price("\n\n"));
        Self {
            subject: subject(message),
            report: Room { max: left, ..room }.cut(&report),
            body,
        }
    }

    /// Body and report.
    pub(crate) fn text(&self) -> String {
        match (self.body.as_str(), self.report.as_str()) {
            ("", text) | (text, "") => text.to_owned(),
            (body, report) => format!("{body}\n\n{report}"),
        }
    }
}

/// Characters that nobody sees and that change what others look like, or in which order they stand.
fn is_trick(char: char) -> bool {
    matches!(char, '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// A foreign text in one line.
pub(crate) fn line(text: &str) -> String {
    let plain = |char: char| if char.is_control() { ' ' } else { char };
    let text: String = text.chars().filter(|char| !is_trick(*char)).map(plain).collect();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A foreign text whose lines and columns stay.
fn lines(text: &str) -> String {
    let clean = |line: &str| {
        let plain = |char: char| if char.is_control() { ' ' } else { char };
        let line: String = line.chars().filter(|char| !is_trick(*char)).map(plain).collect();
        line.trim_end().to_owned()
    };
    let text: Vec<String> = text.lines().map(clean).collect();
    text.join("\n").trim_matches('\n').to_owned()
}

/// Problems that are the same for many things.
struct Group<'m> {
    problem: &'m Problem,
    subjects: Vec<String>,
    since: u64,
}

fn groups(problems: &[Problem]) -> Vec<Group<'_>> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    let mut known = HashMap::new();
    for problem in problems {
        let place = *known
            .entry((&problem.text, &problem.remedy))
            .or_insert(groups.len());
        if place == groups.len() {
            groups.push(Group {
                problem,
                subjects: Vec::new(),
                since: u64::MAX,
            });
        }
        let group = &mut groups[place];
        group.subjects.push(line(&problem.subject));
        if problem.since > 0 {
            group.since = group.since.min(problem.since);
        }
    }
    groups
}

impl Group<'_> {
    /// What has the problem, and what it is.
    fn headline(&self, names: usize) -> String {
        let shown = &self.subjects[..names.min(self.subjects.len())];
        let more = match self.subjects.len() - shown.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let text = line(&self.problem.text);
        format!("{}{more}: {}", shown.join(", "), text.trim_end_matches('.'))
    }

    fn entry(&self, room: &Room, is_solved: bool) -> String {
        // No text of one problem may take the place of all others.
        let room = Room {
            max: room.max / 4,
            ..*room
        };
        let mut entry = format!("• {}", room.cut(&self.headline(room.names)));
        if let Some(since) = date(self.since) {
            let began = if is_solved { "started" } else { "since" };
            entry.push_str(&format!(" ({began} {since})"));
        }
        let remedy = line(&self.problem.remedy);
        if !is_solved && !remedy.is_empty() {
            entry.push_str(&format!("\n  Next step: {}", room.cut(&remedy)));
        }
        entry.push('\n');
        entry
    }
}

/// A date as this machine's people write it, with its zone.
fn date(millis: u64) -> Option<String> {
    let date = jiff::Timestamp::from_millisecond(i64::try_from(millis).ok()?).ok()?;
    let date = date.to_zoned(jiff::tz::TimeZone::system());
    Some(date.strftime("%Y-%m-%d %H:%M %Z").to_string())
}

/// The line by which people decide whether to read on.
pub(crate) fn subject(message: &Message) -> String {
    let cluster = match line(&message.cluster) {
        name if name.is_empty() => "holdfast".to_owned(),
        name => name,
    };
    let room = Room {
        max: SUBJECT_MAX,
        cost: |_| 1,
        names: 1,
    };
    let severity = message
        .severity()
        .map(|severity| format!("{}: ", severity.as_str()));
    room.cut(&format!(
        "[{cluster}] {}{}",
        severity.unwrap_or_default(),
        gist(message)
    ))
}

fn gist(message: &Message) -> String {
    let (new, solved) = (groups(&message.new), groups(&message.solved));
    let goes_on = match message.open {
        0 => None,
        1 => Some("1 problem remains".to_owned()),
        open => Some(format!("{open} problems remain")),
    };
    match (new.as_slice(), solved.as_slice()) {
        _ if message.is_test => "test message".into(),
        ([], []) if message.report.is_some() => {
            format!("report: {}", goes_on.unwrap_or_else(|| "no problems".into()))
        }
        ([], []) => goes_on.unwrap_or_else(|| "no problems".into()),
        ([one], []) => one.headline(1),
        ([], [one]) => format!("resolved: {}", one.headline(1)),
        (_, []) => count_of(message.new.len(), "problem"),
        ([], _) => format!("{} resolved", count_of(message.solved.len(), "problem")),
        _ => format!(
            "{}, {} resolved",
            count_of(message.new.len(), "problem"),
            message.solved.len()
        ),
    }
}

/// All problems, as many as there is room for.
fn body(message: &Message, room: Room) -> String {
    let (new, solved) = (&message.new, &message.solved);
    let end = match message.open {
        _ if message.is_test => {
            "This is a test. Holdfast notifications for this cluster will arrive here.".into()
        }
        0 if new.is_empty() && !solved.is_empty() => "No problems remain.".into(),
        0 => String::new(),
        open => {
            let other = if new.is_empty() && solved.is_empty() {
                "problem"
            } else {
                "other problem"
            };
            let verb = if open == 1 { "remains" } else { "remain" };
            format!("{} {verb}.", count_of(open, other))
        }
    };
    let left = room.max.saturating_sub(room.price(&end));
    // What is over leaves most of the room to what is not.
    let over = if solved.is_empty() { 0 } else { left / 4 };
    let mut text = section(
        new,
        Room {
            max: left - over,
            ..room
        },
        false,
    );
    let left = left.saturating_sub(room.price(&text));
    text.push_str(&section(solved, Room { max: left, ..room }, true));
    text.push_str(&end);
    text.trim().to_owned()
}

fn section(problems: &[Problem], room: Room, is_solved: bool) -> String {
    if problems.is_empty() {
        return String::new();
    }
    let mut text = if is_solved { "\nResolved:\n" } else { "" }.to_owned();
    let more = |left: usize| format!("• and {left} more\n");
    let mut left = problems.len();
    let mut room_left = room.max.saturating_sub(room.price(&text));
    for group in groups(problems) {
        let entry = group.entry(&room, is_solved);
        let after = left - group.subjects.len();
        let last_line = if after == 0 { 0 } else { room.price(&more(after)) };
        match room_left.checked_sub(room.price(&entry)) {
            Some(rest) if rest >= last_line => room_left = rest,
            _ => break,
        }
        text.push_str(&entry);
        left = after;
    }
    if left > 0 {
        text.push_str(&more(left));
    }
    text
}
