//! Checks certificates for expiry, and warns a month ahead with instructions for renewing them.

use crate::{context::Context, output};
use holdfast_core::{UnixMillis, unix_millis};
use holdfast_net::{NetError, pki::ends_at};
use holdfast_proto::v1;
use serde::Serialize;

const DAY: UnixMillis = 24 * 3600 * 1000;
/// How long before expiry to warn. It leaves time to fetch the recovery kit.
const EXPIRY_WARNING_PERIOD: UnixMillis = 30 * DAY;
/// How long an automatic renewal may be overdue before it is reported. A controller checks every minute whether its
/// certificate is due for renewal.
const RENEWAL_GRACE_PERIOD: UnixMillis = DAY;
const RENEW_COMMAND: &str = "holdfastctl admin renew --kit FILE";

/// The status of a certificate that the cluster depends on.
#[derive(Debug, Serialize)]
pub(crate) struct Certificate {
    /// `admin`, `user`, `controller`, `issuing-ca` or `root-ca`.
    kind: String,
    name: String,
    ends_at: Option<String>,
    /// The problem with the certificate, if any.
    pub(crate) problem: Option<String>,
    /// The suggested remedy.
    pub(crate) next: Option<String>,
    /// The remaining validity, as text for messages.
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

    fn with_problem(mut self, problem: String, next: &str) -> Self {
        self.problem = Some(problem);
        self.next = Some(next.into());
        self
    }

    /// The certificate's name in messages.
    pub(crate) fn title(&self) -> String {
        match self.kind.as_str() {
            "admin" | "user" => "certificate".into(),
            "controller" => format!("certificate of controller {}", self.name),
            "issuing-ca" => "controllers' CA".into(),
            "root-ca" => "root CA".into(),
            other => format!("certificate of {other} {}", self.name),
        }
    }

    /// Formats the problem as a one-line warning.
    pub(crate) fn warning(&self) -> Option<String> {
        let (problem, next) = (self.problem.as_ref()?, self.next.as_ref()?);
        Some(format!("{}: {problem}; next: {next}", self.title()))
    }
}

/// Returns the status of the certificates in the administrator's context.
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
        if unix_millis(context.tls.expires_at()?) <= now + EXPIRY_WARNING_PERIOD {
            let problem = format!(
                "{}; no command can reach the cluster once it has expired",
                own.detail
            );
            own.with_problem(
                problem,
                if context.is_user() {
                    "ask an administrator for new credentials"
                } else {
                    RENEW_COMMAND
                },
            )
        } else {
            own
        },
        // Peers do not check the expiry of a trusted root, so it needs no warning.
        root,
    ])
}

/// Returns the status of the certificates that a controller reported.
pub(crate) fn of_controller(reported: Vec<v1::CertificateStatus>, now: UnixMillis) -> Vec<Certificate> {
    let assess = |reported: v1::CertificateStatus| {
        let v1::CertificateStatus {
            kind,
            name,
            ends_at,
            renewal_due_at,
        } = reported;
        let certificate = Certificate::new(&kind, &name, ends_at, now);
        if kind == "issuing-ca" && ends_at <= now + EXPIRY_WARNING_PERIOD {
            let problem = format!("{}; no host can connect once it has expired", certificate.detail);
            certificate.with_problem(problem, RENEW_COMMAND)
        } else if renewal_due_at > 0 && renewal_due_at + RENEWAL_GRACE_PERIOD <= now {
            let problem = format!("{}; automatic renewal is overdue", certificate.detail);
            certificate.with_problem(
                problem,
                "check that controller's log, then restart it: systemctl restart holdfast-controller",
            )
        } else {
            certificate
        }
    };
    reported.into_iter().map(assess).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_a_month_before_expiry_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let context = crate::context::tests::context(dir.path());
        let end = unix_millis(context.tls.expires_at().unwrap());
        let own = |now| of_context(&context, now).unwrap().swap_remove(0);
        assert!(own(end - 31 * DAY).warning().is_none());
        assert!(own(end - 29 * DAY).warning().unwrap().contains("admin renew"));
        assert!(own(end + DAY).warning().unwrap().contains("expired at"));

        let reported = |kind: &str, renewal_due_at| v1::CertificateStatus {
            kind: kind.into(),
            name: "ctl1".into(),
            ends_at: 90 * DAY,
            renewal_due_at,
        };
        let all = |now| {
            of_controller(
                vec![reported("issuing-ca", 0), reported("controller", 60 * DAY)],
                now,
            )
        };
        assert!(
            all(59 * DAY)
                .iter()
                .all(|certificate| certificate.warning().is_none())
        );
        let late: Vec<String> = all(62 * DAY).iter().filter_map(Certificate::warning).collect();
        assert!(
            late[0].contains("admin renew") && late[1].contains("renewal is overdue"),
            "{late:?}"
        );
    }
}
