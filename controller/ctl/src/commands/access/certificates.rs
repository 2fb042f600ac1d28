//! What ends one day, and what is to be done before: told a month ahead.

use crate::{context::Context, output};
use holdfast_core::{UnixMillis, unix_millis};
use holdfast_net::{NetError, pki::ends_at};
use holdfast_proto::v1;
use serde::Serialize;

const DAY: UnixMillis = 24 * 3600 * 1000;
/// Time to find the recovery kit.
const TELL_BEFORE: UnixMillis = 30 * DAY;
/// A controller looks each minute whether its own certificate is due.
const RENEWAL_LATE: UnixMillis = DAY;
const RENEW: &str = "holdfastctl admin renew --kit FILE";

/// A certificate that somebody relies on.
#[derive(Debug, Serialize)]
pub(crate) struct Certificate {
    /// `admin`, `user`, `controller`, `issuing-ca` or `root-ca`.
    kind: String,
    name: String,
    ends_at: Option<String>,
    /// What is wrong; nothing as a rule.
    pub(crate) problem: Option<String>,
    /// What helps.
    pub(crate) next: Option<String>,
    #[serde(skip)]
    pub(crate) detail: String,
}

impl Certificate {
    fn new(kind: &str, name: &str, end: UnixMillis, now: UnixMillis) -> Self {
        let days = end.saturating_sub(now) / DAY;
        let detail = if end <= now {
            format!("expired at {}", output::short_time(end))
        } else {
            format!("valid for {}", output::count_of(days, "day"))
        };
        let detail = match kind {
            "admin" | "user" => format!("{kind}/{name}, {detail}"),
            _ => detail,
        };
        Self {
            kind: kind.into(),
            name: name.into(),
            ends_at: output::time(end),
            problem: None,
            next: None,
            detail,
        }
    }

    fn needs(mut self, problem: String, next: &str) -> Self {
        self.problem = Some(problem);
        self.next = Some(next.into());
        self
    }

    /// What it is called.
    pub(crate) fn title(&self) -> String {
        match self.kind.as_str() {
            "admin" | "user" => "certificate".into(),
            "controller" => format!("certificate of controller {}", self.name),
            "issuing-ca" => "controllers' CA".into(),
            "root-ca" => "root CA".into(),
            other => format!("certificate of {other} {}", self.name),
        }
    }

    /// The problem as a warning in one line.
    pub(crate) fn warning(&self) -> Option<String> {
        let (problem, next) = (self.problem.as_ref()?, self.next.as_ref()?);
        Some(format!("{}: {problem}; next: {next}", self.title()))
    }
}

/// Those that the admin's own files show.
pub(crate) fn of_context(context: &Context, now: UnixMillis) -> Result<Vec<Certificate>, NetError> {
    let name = context.tls.identity().name.as_str();
    let own = Certificate::new(
        context.tls.identity().role.as_str(),
        name,
        unix_millis(context.tls.expires_at()?),
        now,
    );
    let root = Certificate::new("root-ca", "", unix_millis(ends_at(&context.root)?), now);
    Ok(vec![
        if unix_millis(context.tls.expires_at()?) <= now + TELL_BEFORE {
            let problem = format!(
                "{}; no command can reach the cluster once it has expired",
                own.detail
            );
            own.needs(
                problem,
                if context.is_user() {
                    "ask an administrator for new credentials"
                } else {
                    RENEW
                },
            )
        } else {
            own
        },
        // Whoever trusts a root does not look at its date: nothing stops on that day.
        root,
    ])
}

/// Those that a controller tells of.
pub(crate) fn of_controller(told: Vec<v1::CertificateStatus>, now: UnixMillis) -> Vec<Certificate> {
    let look = |told: v1::CertificateStatus| {
        let v1::CertificateStatus {
            kind,
            name,
            ends_at,
            renewal_due_at,
        } = told;
        let certificate = Certificate::new(&kind, &name, ends_at, now);
        if kind == "issuing-ca" && ends_at <= now + TELL_BEFORE {
            let problem = format!("{}; no host can connect once it has expired", certificate.detail);
            certificate.needs(problem, RENEW)
        } else if renewal_due_at > 0 && renewal_due_at + RENEWAL_LATE <= now {
            let problem = format!("{}; automatic renewal is overdue", certificate.detail);
            certificate.needs(
                problem,
                "check that controller's log, then restart it: systemctl restart holdfast-controller",
            )
        } else {
            certificate
        }
    };
    told.into_iter().map(look).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_ahead_it_is_said_what_helps() {
        let dir = tempfile::tempdir().unwrap();
        let context = crate::context::tests::context(dir.path());
        let end = unix_millis(context.tls.expires_at().unwrap());
        let own = |now| of_context(&context, now).unwrap().swap_remove(0);
        assert!(own(end - 31 * DAY).warning().is_none());
        assert!(own(end - 29 * DAY).warning().unwrap().contains("admin renew"));
        assert!(own(end + DAY).warning().unwrap().contains("expired at"));

        let told = |kind: &str, renewal_due_at| v1::CertificateStatus {
            kind: kind.into(),
            name: "ctl1".into(),
            ends_at: 90 * DAY,
            renewal_due_at,
        };
        let all = |now| of_controller(vec![told("issuing-ca", 0), told("controller", 60 * DAY)], now);
        assert!(all(59 * DAY).iter().all(|one| one.warning().is_none()));
        let late: Vec<String> = all(62 * DAY).iter().filter_map(Certificate::warning).collect();
        assert!(
            late[0].contains("admin renew") && late[1].contains("renewal is overdue"),
            "{late:?}"
        );
    }
}
