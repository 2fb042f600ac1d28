//! Renders a message as text: a subject line that suits a phone, and a body truncated to the service's limit.
//!
//! Untrusted text (names, paths, errors) is reduced to one line, so that it cannot forge a line of the message or a
//! mail header. `chat.rs` escapes the markup of each service.
//!
//! The *subject line* is the title of the whole message. The *subject* of a problem is what it affects, such as a
//! source or a store.

use crate::message::{Explanation, Message, Problem};
use holdfast_core::{count_of, timestamp};
use std::collections::HashMap;

/// Maximum length of a subject line in characters, which is more than a phone shows.
const SUBJECT_LINE_MAX: usize = 150;

/// A service's size limit (`max`), and how much each character counts towards it (`cost`).
#[derive(Clone, Copy)]
pub(crate) struct TextBudget {
    pub(crate) max: usize,
    pub(crate) cost: fn(char) -> usize,
    /// Maximum number of subjects listed for one shared problem.
    pub(crate) subjects_max: usize,
}

impl TextBudget {
    /// A limit on the number of characters of one text.
    pub(crate) fn of_chars(max: usize) -> Self {
        Self {
            max,
            cost: |_| 1,
            subjects_max: 0,
        }
    }

    fn with_max(self, max: usize) -> Self {
        Self { max, ..self }
    }

    fn cost_of(&self, text: &str) -> usize {
        text.chars().map(self.cost).sum()
    }

    /// Truncates text to the budget, ending it with an ellipsis if anything was removed.
    pub(crate) fn truncate(&self, text: &str) -> String {
        if self.cost_of(text) <= self.max {
            return text.to_owned();
        }
        let mut left = self.max.saturating_sub((self.cost)('…'));
        let mut end = text.len();
        for (at, char) in text.char_indices() {
            let cost = (self.cost)(char);
            if cost > left {
                end = at;
                break;
            }
            left -= cost;
        }
        format!("{}…", text[..end].trim_end())
    }
}

/// A message rendered as text.
pub(crate) struct RenderedMessage {
    /// The subject line.
    pub(crate) subject: String,
    /// The list of problems; empty if the message has only a report.
    pub(crate) body: String,
    /// The report, which may have aligned columns; usually empty.
    pub(crate) report: String,
}

impl RenderedMessage {
    /// Renders a message. The body and the report share the budget. If there is a report, the body gets at most two
    /// thirds.
    pub(crate) fn new(message: &Message, budget: TextBudget) -> Self {
        let report = message.report.as_deref().map(sanitize_lines).unwrap_or_default();
        let body_max = if report.is_empty() {
            budget.max
        } else {
            budget.max / 3 * 2
        };
        let body = body(message, budget.with_max(body_max));
        let used = budget.cost_of(&body) + budget.cost_of("\n\n");
        let report_budget = budget.with_max(budget.max.saturating_sub(used));
        Self {
            subject: subject_line(message, |group| group.short_headline()),
            report: report_budget.truncate(&report),
            body,
        }
    }

    /// The body followed by the report.
    pub(crate) fn text(&self) -> String {
        match (self.body.as_str(), self.report.as_str()) {
            ("", text) | (text, "") => text.to_owned(),
            (body, report) => format!("{body}\n\n{report}"),
        }
    }
}

/// Whether a character is invisible and can change the appearance or the order of other characters.
fn is_invisible_format(char: char) -> bool {
    matches!(char, '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Reduces untrusted text to one line, without control or invisible characters.
pub(crate) fn sanitize_line(text: &str) -> String {
    strip_control_chars(text)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

/// Removes control and invisible characters from untrusted text, but keeps its lines and columns.
fn sanitize_lines(text: &str) -> String {
    let clean = |line| strip_control_chars(line).trim_end().to_owned();
    let text: Vec<String> = text.lines().map(clean).collect();
    text.join("\n").trim_matches('\n').to_owned()
}

/// Removes invisible characters, and replaces control characters with spaces.
fn strip_control_chars(text: &str) -> String {
    let visible = text.chars().filter(|char| !is_invisible_format(*char));
    visible
        .map(|char| if char.is_control() { ' ' } else { char })
        .collect()
}

/// Problems with the same text, remedy and explanation, merged across their subjects. `since` is the earliest known
/// start time, or `u64::MAX` if none is known.
struct ProblemGroup<'m> {
    problem: &'m Problem,
    subjects: Vec<String>,
    since: u64,
}

fn group_problems(problems: &[Problem]) -> Vec<ProblemGroup<'_>> {
    let mut groups: Vec<ProblemGroup<'_>> = Vec::new();
    let mut index_by_text = HashMap::new();
    for problem in problems {
        let index = *index_by_text
            .entry((&problem.text, &problem.remedy, &problem.explanation))
            .or_insert(groups.len());
        if index == groups.len() {
            groups.push(ProblemGroup {
                problem,
                subjects: Vec::new(),
                since: u64::MAX,
            });
        }
        let group = &mut groups[index];
        group.subjects.push(sanitize_line(&problem.subject));
        if problem.since > 0 {
            group.since = group.since.min(problem.since);
        }
    }
    groups
}

impl ProblemGroup<'_> {
    /// The affected subjects, followed by `text`.
    fn headline(&self, subjects_max: usize, text: &str) -> String {
        let shown = &self.subjects[..subjects_max.min(self.subjects.len())];
        let more = match self.subjects.len() - shown.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let text = sanitize_line(text);
        format!("{}{more}: {}", shown.join(", "), text.trim_end_matches('.'))
    }

    /// The first subject, if there is one, followed by the title.
    fn short_headline(&self) -> String {
        match &self.problem.explanation {
            Some(explanation) => self.about(1, &explanation.title),
            None => self.headline(1, &self.problem.text),
        }
    }

    /// Like `headline`, but without the colon if the problem has no subject.
    fn about(&self, subjects_max: usize, text: &str) -> String {
        let headline = self.headline(subjects_max, text);
        headline.strip_prefix(": ").unwrap_or(&headline).to_owned()
    }

    /// Renders the group as a list item, with its start time and, unless it is resolved, its next step.
    fn entry(&self, budget: &TextBudget, is_resolved: bool) -> String {
        // Limit each text, so that one problem cannot crowd out all others.
        let budget = budget.with_max(budget.max / 4);
        let (heading, lines) = match &self.problem.explanation {
            Some(explanation) => (
                sanitize_line(&explanation.title),
                self.explained_lines(explanation, budget.subjects_max),
            ),
            None => (
                self.headline(budget.subjects_max, &self.problem.text),
                vec![("Next step", sanitize_line(&self.problem.remedy))],
            ),
        };
        let mut entry = format!("• {}", budget.truncate(&heading));
        if let Some(since) = date(self.since) {
            let began = if is_resolved { "started" } else { "since" };
            entry.push_str(&format!(" ({began} {since})"));
        }
        for (label, text) in lines {
            if !is_resolved && !text.is_empty() {
                entry.push_str(&format!("\n  {label}: {}", budget.truncate(&text)));
            }
        }
        entry.push('\n');
        entry
    }

    /// The labels and texts below a title. The problem's own text always follows its subjects, because users' filters
    /// search for that.
    fn explained_lines(&self, explanation: &Explanation, subjects_max: usize) -> Vec<(&'static str, String)> {
        let detail = if explanation.cause == self.problem.text {
            sanitize_line(&explanation.detail)
        } else {
            self.about(subjects_max, &explanation.detail)
        };
        vec![
            ("Cause", self.about(subjects_max, &explanation.cause)),
            ("Next step", sanitize_line(&explanation.next_step)),
            ("Detail", detail),
        ]
    }
}

/// Formats a time in the local time zone, with the zone's abbreviation. Returns `None` for a time that is out of range,
/// such as `u64::MAX`.
fn date(millis: u64) -> Option<String> {
    let date = timestamp(millis)?.to_zoned_datetime(jiff::tz::TimeZone::system());
    Some(date.strftime("%Y-%m-%d %H:%M %Z").to_string())
}

/// Renders the `subject` field of the JSON document. It has a problem's text instead of its title, because programs may
/// parse it.
pub(crate) fn subject(message: &Message) -> String {
    subject_line(message, |group| group.headline(1, &group.problem.text))
}

/// Renders a subject line: the cluster, the highest severity and a summary. `describe` renders a single problem.
fn subject_line(message: &Message, describe: fn(&ProblemGroup<'_>) -> String) -> String {
    let cluster = match sanitize_line(&message.cluster) {
        name if name.is_empty() => "holdfast".to_owned(),
        name => name,
    };
    let budget = TextBudget::of_chars(SUBJECT_LINE_MAX);
    let severity = message
        .severity()
        .map(|severity| format!("{}: ", severity.as_str()));
    budget.truncate(&format!(
        "[{cluster}] {}{}",
        severity.unwrap_or_default(),
        summary(message, describe)
    ))
}

/// Describes a single problem, or counts several.
fn summary(message: &Message, describe: fn(&ProblemGroup<'_>) -> String) -> String {
    let (new, solved) = (group_problems(&message.new), group_problems(&message.solved));
    let remaining = match message.open {
        0 => None,
        1 => Some("1 problem remains".to_owned()),
        open => Some(format!("{open} problems remain")),
    };
    match (new.as_slice(), solved.as_slice()) {
        _ if message.is_test => "test message".into(),
        ([], []) if message.report.is_some() => {
            format!("report: {}", remaining.unwrap_or_else(|| "no problems".into()))
        }
        ([], []) => remaining.unwrap_or_else(|| "no problems".into()),
        ([one], []) => describe(one),
        ([], [one]) => format!("resolved: {}", describe(one)),
        (_, []) => count_of(message.new.len(), "problem"),
        ([], _) => format!("{} resolved", count_of(message.solved.len(), "problem")),
        _ => format!(
            "{}, {} resolved",
            count_of(message.new.len(), "problem"),
            message.solved.len()
        ),
    }
}

/// Lists as many problems as fit in the budget, followed by the footer.
fn body(message: &Message, budget: TextBudget) -> String {
    let footer = footer(message);
    let lists_max = budget.max.saturating_sub(budget.cost_of(&footer));
    // Reserve a quarter of the space for resolved problems, and leave the rest to new ones.
    let reserved = if message.solved.is_empty() {
        0
    } else {
        lists_max / 4
    };
    let new_budget = budget.with_max(lists_max - reserved);
    let mut text = section(&message.new, new_budget, false);
    let resolved_budget = budget.with_max(lists_max.saturating_sub(budget.cost_of(&text)));
    text.push_str(&section(&message.solved, resolved_budget, true));
    text.push_str(&footer);
    text.trim().to_owned()
}

/// The last line of the body, which counts the open problems that the message does not list. It may be empty.
fn footer(message: &Message) -> String {
    let (new, solved) = (&message.new, &message.solved);
    match message.open {
        _ if message.is_test => {
            "This is a test. Holdfast notifications for this cluster will arrive here.".into()
        }
        0 if new.is_empty() && !solved.is_empty() => "No problems remain.".into(),
        0 => String::new(),
        open => {
            let noun = if new.is_empty() && solved.is_empty() {
                "problem"
            } else {
                "other problem"
            };
            let verb = if open == 1 { "remains" } else { "remain" };
            format!("{} {verb}.", count_of(open, noun))
        }
    }
}

/// Lists new or resolved problems. Those that do not fit in the budget are counted in a last line.
fn section(problems: &[Problem], budget: TextBudget, is_resolved: bool) -> String {
    if problems.is_empty() {
        return String::new();
    }
    let mut text = if is_resolved { "\nResolved:\n" } else { "" }.to_owned();
    let overflow_line = |unlisted: usize| format!("• and {unlisted} more\n");
    let mut unlisted = problems.len();
    let mut budget_left = budget.max.saturating_sub(budget.cost_of(&text));
    for group in group_problems(problems) {
        let entry = group.entry(&budget, is_resolved);
        let unlisted_after = unlisted - group.subjects.len();
        let overflow_line_cost = if unlisted_after == 0 {
            0
        } else {
            budget.cost_of(&overflow_line(unlisted_after))
        };
        match budget_left.checked_sub(budget.cost_of(&entry)) {
            Some(rest) if rest >= overflow_line_cost => budget_left = rest,
            _ => break,
        }
        text.push_str(&entry);
        unlisted = unlisted_after;
    }
    if unlisted > 0 {
        text.push_str(&overflow_line(unlisted));
    }
    text
}
