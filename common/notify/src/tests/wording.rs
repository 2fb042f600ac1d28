//! Tests the rendering of subject lines and message bodies.

use super::{HOSTILE, hostile, message, oversized, problem};
use crate::{
    Explanation, Message, Problem, Severity,
    wording::{RenderedMessage, TextBudget, subject},
};

const BUDGET: TextBudget = TextBudget {
    max: 2000,
    cost: |_| 1,
    subjects_max: 3,
};

#[test]
fn subjects_summarise_the_message() {
    let one = || vec![problem("web1/uploads", "backup failed.")];
    let hosts = |count: usize| (0..count).map(|host| problem(&format!("h{host}"), "not connected"));
    let two = || vec![problem("a", "x"), problem("b", "y")];
    for (new, solved, open, expected) in [
        (one(), vec![], 4, "web1/uploads: backup failed"),
        (hosts(12).collect(), vec![], 0, "h0 and 11 more: not connected"),
        (two(), vec![], 0, "2 problems"),
        (two(), one(), 0, "2 problems, 1 resolved"),
        (one(), one(), 0, "1 problem, 1 resolved"),
        (vec![], one(), 0, "resolved: web1/uploads: backup failed"),
        (vec![], two(), 0, "2 problems resolved"),
        (vec![], vec![], 1, "1 problem remains"),
        (vec![], vec![], 0, "no problems"),
    ] {
        let message = Message {
            cluster: "prod".into(),
            new,
            solved,
            open,
            ..Message::default()
        };
        assert_eq!(subject(&message), format!("[prod] {expected}"));
    }
    let mut report = Message {
        report: Some("42 backups".into()),
        ..Message::default()
    };
    assert_eq!(subject(&report), "[holdfast] report: no problems");
    report.open = 2;
    assert_eq!(subject(&report), "[holdfast] report: 2 problems remain");
    report.is_test = true;
    assert_eq!(subject(&report), "[holdfast] test message");
}

#[test]
fn the_subject_names_the_highest_severity() {
    let mut message = message();
    message.new[0].severity = Some(Severity::Warning);
    assert!(subject(&message).starts_with("[prod] warning: web1/uploads: "));
    message.new.push(Problem {
        severity: Some(Severity::Critical),
        ..problem("a", "x")
    });
    assert_eq!(subject(&message), "[prod] critical: 2 problems");
}

#[test]
fn bodies_group_identical_problems_and_give_the_remedy() {
    let mut message = message();
    message.new.extend((1..6).map(|host| Problem {
        since: 0,
        ..problem(&format!("h{host}"), "not connected")
    }));
    message.solved.push(problem("db1/main", "WAL is late"));
    message.open = 2;
    message.report = Some("\nSource   Last\nweb1     today\n\n".into());
    let rendered = RenderedMessage::new(&message, BUDGET);
    let lines: Vec<&str> = rendered.body.lines().collect();
    assert!(
        lines[0].starts_with("• web1/uploads: backup failed: disk full (since 2026-09-"),
        "{lines:?}"
    );
    assert_eq!(lines[1], "  Next step: free some space");
    assert_eq!(lines[2], "• h1, h2, h3 and 2 more: not connected");
    assert_eq!(lines[4..6], ["", "Resolved:"]);
    assert!(
        lines[6].starts_with("• db1/main: WAL is late (started "),
        "{lines:?}"
    );
    assert_eq!(lines[7..], ["2 other problems remain."]);
    assert_eq!(rendered.report, "Source   Last\nweb1     today");
}

fn explain(problem: &mut Problem, cause: &str, detail: &str) {
    problem.explanation = Some(Explanation {
        title: "Backup failed".into(),
        cause: cause.into(),
        next_step: problem.remedy.clone(),
        detail: detail.into(),
    });
}

#[test]
fn an_explained_problem_has_a_title_and_keeps_its_text() {
    let mut message = message();
    message.new[0].since = 0;
    let (plain_subject, text) = (subject(&message), message.new[0].text.clone());
    explain(&mut message.new[0], "a disk is full", &text);
    let rendered = RenderedMessage::new(&message, BUDGET);
    assert_eq!(rendered.subject, "[prod] web1/uploads: Backup failed");
    assert_eq!(
        rendered.body.lines().collect::<Vec<_>>(),
        [
            "• Backup failed",
            "  Cause: web1/uploads: a disk is full",
            "  Next step: free some space",
            "  Detail: web1/uploads: backup failed: disk full",
        ]
    );
    assert_eq!(subject(&message), plain_subject);
    let document: serde_json::Value = serde_json::from_slice(&message.document("")).unwrap();
    assert_eq!(document["new"][0]["text"], text);
    assert_eq!(document["new"][0]["cause"], "a disk is full");

    message.new[0].subject.clear();
    explain(&mut message.new[0], &text, "");
    let rendered = RenderedMessage::new(&message, BUDGET);
    assert_eq!(rendered.subject, "[prod] Backup failed");
    assert_eq!(
        rendered.body,
        "• Backup failed\n  Cause: backup failed: disk full\n  Next step: free some space"
    );
}

#[test]
fn a_hostile_and_oversized_explanation_fits_into_its_own_lines() {
    let (mut message, long) = (hostile(), HOSTILE.repeat(100));
    message.new[0].remedy.clone_from(&long);
    explain(&mut message.new[0], &long, &long);
    let body = RenderedMessage::new(&message, BUDGET).body;
    let starts = ["• Backup failed", "  Cause: ", "  Next step: ", "  Detail: "];
    for (line, start) in body.lines().zip(starts) {
        assert!(line.starts_with(start), "{body}");
    }
    assert_eq!(body.lines().nth(5), Some("Resolved:"), "{body}");
}

#[test]
fn untrusted_text_cannot_forge_lines() {
    let rendered = RenderedMessage::new(&hostile(), BUDGET);
    let has_known_prefix = |line: &str| {
        line.is_empty()
            || ["• @everyone", "  Next step: ", "Resolved:", "1 other"]
                .iter()
                .any(|prefix| line.starts_with(prefix))
    };
    assert!(rendered.body.lines().all(has_known_prefix), "{}", rendered.body);
    assert!(
        !rendered.subject.contains(['\n', '\r', '\u{1b}', '\u{202e}']),
        "{}",
        rendered.subject
    );
    assert!(rendered.subject.starts_with("[prod] 1 problem, 1 resolved"));
    assert_eq!(rendered.report.lines().count(), HOSTILE.lines().count());
}

#[test]
fn omitted_problems_are_counted() {
    let rendered = RenderedMessage::new(&oversized(), BUDGET);
    let length = rendered.text().chars().count();
    assert!((1500..=BUDGET.max).contains(&length), "{length}");
    let is_overflow_line = |line: &&str| line.starts_with("• and ");
    let listed = rendered
        .body
        .lines()
        .filter(|line| line.starts_with("• host"))
        .count();
    let omitted: usize = rendered
        .body
        .lines()
        .filter(is_overflow_line)
        .map(|line| line.split(' ').nth(2).unwrap().parse::<usize>().unwrap())
        .sum();
    assert_eq!(listed + omitted, 1000, "{}", rendered.body);
    assert!(listed >= 2 && rendered.report.ends_with('…'));
    assert_eq!(rendered.subject.chars().count(), 150);
}
