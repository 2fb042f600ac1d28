//! The problems in the output of `status`.

use super::{Certificate, Status};
use crate::commands::access::custody::{CONFIRM, UNCONFIRMED};
use holdfast_client::row;
use holdfast_core::escape;
use holdfast_proto::v1;
use serde::Serialize;

/// Without `-o wide`, the problems after this many are shown in one line each.
const EXPLAINED_MAX: usize = 10;
const CRITICAL: &str = "critical";
const WARNING: &str = "warning";

/// One of the status's warnings, with its severity and its explanation.
#[derive(Debug, Serialize)]
pub(super) struct Alert {
    severity: String,
    text: String,
    #[serde(flatten)]
    explanation: Explanation,
}

row! {
    /// A problem in the parts that a person needs to act on it.
    #[derive(Debug, Serialize)]
    struct Explanation {
        /// Identifies the kind of problem.
        code: String,
        subject: Option<String>,
        title: String,
        cause: String,
        next_step: String,
        /// Whatever the warning's text adds to the other fields.
        detail: Option<String>,
    }
    from v1::WarningExplanation
}

impl Alert {
    /// Combines each warning with its severity and its explanation.
    pub(super) fn all(
        warnings: &[String],
        severities: &[String],
        explanations: &[v1::WarningExplanation],
    ) -> Vec<Self> {
        let parts = warnings.iter().zip(severities).zip(explanations);
        parts
            .map(|((text, severity), explanation)| Self {
                severity: severity.clone(),
                text: text.clone(),
                explanation: explanation.clone().into(),
            })
            .collect()
    }

    /// Whether this is the problem `code` of `subject`.
    pub(super) fn is(&self, code: &str, subject: &str) -> bool {
        self.explanation.code == code && self.explanation.subject.as_deref() == Some(subject)
    }

    /// The alert for a certificate that has a problem.
    pub(super) fn of_certificate(certificate: &Certificate) -> Option<Self> {
        let next = certificate.next.clone()?;
        let is_command = next.starts_with("holdfastctl ");
        Some(Self {
            severity: WARNING.into(),
            text: certificate.warning()?,
            explanation: Explanation {
                code: "certificate_expires".into(),
                subject: Some(certificate.title()),
                title: "Certificate needs renewal".into(),
                cause: certificate.problem.clone()?,
                next_step: if is_command { format!("run `{next}`") } else { next },
                detail: None,
            },
        })
    }

    pub(super) fn of_unconfirmed_kit() -> Self {
        Self {
            severity: WARNING.into(),
            text: format!("{UNCONFIRMED}; {CONFIRM}"),
            explanation: Explanation {
                code: "kit_unconfirmed".into(),
                subject: None,
                title: "Recovery kit has no confirmed copy".into(),
                cause: UNCONFIRMED.into(),
                next_step: CONFIRM.into(),
                detail: None,
            },
        }
    }

    pub(super) fn is_unconfirmed_kit(&self) -> bool {
        self.explanation.code == "kit_unconfirmed"
    }

    /// The alert for an unfinished instant restore on this machine.
    pub(super) fn of_instant_restore(restore: &v1::InstantRestore) -> Self {
        let (severity, title) = if restore.is_failing {
            (CRITICAL, "Instant restore has stopped")
        } else {
            ("info", "Instant restore is unfinished")
        };
        let (subject, cause, next_step) = ("this machine", escape(&restore.text), escape(&restore.remedy));
        Self {
            severity: severity.into(),
            text: format!("{subject}: {cause}; {next_step}"),
            explanation: Explanation {
                code: "instant_restore".into(),
                subject: Some(subject.into()),
                title: title.into(),
                cause,
                next_step,
                detail: None,
            },
        }
    }

    /// Whether it is more than information.
    pub(super) fn is_problem(&self) -> bool {
        [CRITICAL, WARNING].contains(&self.severity.as_str())
    }

    /// The problem in a few words, for the first line of `status`.
    pub(super) fn summary(&self) -> String {
        let Explanation { subject, title, .. } = &self.explanation;
        let subject = subject.as_ref().map(|subject| format!(" ({subject})"));
        escape(&format!("{title}{}", subject.unwrap_or_default()))
    }

    /// Every problem starts with the label `warning`, whatever its severity, because scripts search for that.
    fn lines(&self, is_explained: bool) -> String {
        if !is_explained {
            return format!("warning    {}\n", self.text);
        }
        let explanation = &self.explanation;
        let mut text = match self.severity.as_str() {
            WARNING => format!("warning    {}\n", escape(&explanation.title)),
            severity => format!("warning    {} ({severity})\n", escape(&explanation.title)),
        };
        let subject = explanation.subject.as_ref().map(|subject| format!("{subject}: "));
        let mut add_line = |label: &str, value: &str| {
            text.push_str(&format!("           {}{}\n", escape(label), escape(value)));
        };
        add_line(&subject.unwrap_or_default(), &explanation.cause);
        add_line("next: ", &explanation.next_step);
        if let Some(detail) = &explanation.detail {
            add_line("detail: ", detail);
        }
        text
    }
}

impl Status {
    /// Adds an alert that the controller does not know about. Critical alerts come first.
    pub(super) fn add_alert(&mut self, alert: Alert) {
        let is_critical = alert.severity == CRITICAL;
        let index = if is_critical { 0 } else { self.warnings.len() };
        self.warnings.insert(index, alert.text.clone());
        self.alerts.insert(index, alert);
        self.broken += u64::from(is_critical);
    }

    pub(super) fn alert_lines(&self, is_wide: bool) -> String {
        let alerts = self.alerts.iter().enumerate();
        alerts
            .map(|(index, alert)| alert.lines(is_wide || index < EXPLAINED_MAX))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::Parser as _;

    /// A status with `count` problems, of which the first is critical.
    fn status(count: usize) -> Status {
        let explanation = v1::WarningExplanation {
            code: "backup_failed".into(),
            subject: "web1/a".into(),
            title: "Backup failed".into(),
            cause: "a disk is full".into(),
            next_step: "add storage".into(),
            detail: "web1/a: write: full".into(),
        };
        let wire = v1::StatusResponse {
            cluster: vec![1; 16].into(),
            warnings: vec!["web1/a: write: full".into(); count],
            explanations: vec![explanation; count],
            severities: (0..count)
                .map(|index| if index == 0 { CRITICAL } else { WARNING }.into())
                .collect(),
            broken: 1,
            ..v1::StatusResponse::default()
        };
        wire.try_into().unwrap()
    }

    #[test]
    fn a_problem_has_a_title_a_cause_a_next_step_and_a_detail() {
        let one = status(1);
        let text = one.alert_lines(false);
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [
                "warning    Backup failed (critical)",
                "           web1/a: a disk is full",
                "           next: add storage",
                "           detail: web1/a: write: full",
            ]
        );
        assert_eq!(one.alerts[0].summary(), "Backup failed (web1/a)");
        assert_eq!(serde_json::json!(one.alerts)[0]["next_step"], "add storage");

        let many = status(EXPLAINED_MAX + 1);
        assert!(
            many.alert_lines(false)
                .ends_with("\nwarning    web1/a: write: full\n")
        );
        assert_eq!(
            many.alert_lines(true).matches("next: ").count(),
            EXPLAINED_MAX + 1
        );
    }

    #[test]
    fn every_command_that_the_controller_advises_parses() {
        let table = include_str!("../../../../src/problems/kinds.rs");
        let table = table.split_once("\nkinds! {").unwrap().1;
        let mut table = table.split_once("\n}").unwrap().0.replace("\\\n", "");
        let id = "01MB572GD8QYJEY9Q8JN8Q7E5A";
        for (placeholder, value) in [
            ("{source}", "web1/a"),
            ("{snapshot}", id),
            ("{job}", id),
            ("SNAPSHOT", id),
            ("HOST:PORT", "backup1:7443"),
        ] {
            table = table.replace(placeholder, value);
        }
        // The other placeholders are names or paths.
        let table = table
            .replace(['{', '}'], "")
            .to_lowercase()
            .replace(&id.to_lowercase(), id);
        let mut checked = 0;
        for command in table.split('`').filter(|text| text.starts_with("holdfastctl ")) {
            if let Err(error) = Cli::try_parse_from(command.split_whitespace()) {
                panic!("{command}: {error}");
            }
            checked += 1;
        }
        assert!(checked > 70, "only {checked} commands were found");
    }
}
