//! The routes that the shared console offers, and to whom. Every other route is only in the personal console.

use Audience::{Auditors, Operators, Viewers};
use axum::http::Method;

/// A person whom the proxy has authenticated.
#[derive(Clone)]
pub(in crate::console) struct Person {
    /// A valid value of the field `on_behalf_of`.
    pub(in crate::console) name: String,
    pub(in crate::console) can_operate: bool,
    pub(in crate::console) can_audit: bool,
}

/// The links and buttons that a visitor is offered. The controller still checks every request.
#[derive(Clone, Copy)]
pub(in crate::console) struct Rights {
    pub(in crate::console) can_operate: bool,
    pub(in crate::console) can_audit: bool,
    pub(in crate::console) can_administer: bool,
}

impl Rights {
    pub(in crate::console) fn of_role(role: &str) -> Self {
        Self {
            can_operate: matches!(role, "admin" | "operator"),
            can_audit: matches!(role, "admin" | "auditor"),
            can_administer: role == "admin",
        }
    }

    pub(in crate::console) fn of_person(person: &Person) -> Self {
        Self {
            can_operate: person.can_operate,
            can_audit: person.can_audit,
            can_administer: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::console) enum Decision {
    Allowed,
    NeedsOperator,
    /// The route needs the person's own credentials.
    Personal,
}

#[derive(Clone, Copy)]
enum Audience {
    Viewers,
    /// All viewers, if the console's user is an auditor.
    Auditors,
    Operators,
}

/// The method, path and audience of each shared route. Paths are compared exactly, so an entry never covers another route.
///
/// A route belongs here only if it needs no keys, changes no settings, and restores or approves nothing. A handler that
/// changes the cluster must send `Page::on_behalf_of`.
const SHARED: &[(&str, &str, Audience)] = &[
    ("GET", "/", Viewers),
    ("GET", "/cluster", Viewers),
    ("GET", "/discovery", Viewers),
    ("GET", "/hosts", Viewers),
    ("GET", "/job", Viewers),
    ("GET", "/jobs", Viewers),
    ("GET", "/plan", Viewers),
    ("GET", "/plans", Viewers),
    ("GET", "/report", Viewers),
    ("GET", "/report/download", Viewers),
    ("GET", "/restores", Viewers),
    ("GET", "/run", Viewers),
    ("GET", "/settings", Viewers),
    ("GET", "/source", Viewers),
    ("GET", "/storage", Viewers),
    ("GET", "/zone", Viewers),
    ("POST", "/reload", Viewers),
    ("POST", "/theme", Viewers),
    ("POST", "/zone", Viewers),
    ("GET", "/audit", Auditors),
    ("POST", "/backup", Operators),
    ("POST", "/job/cancel", Operators),
    ("POST", "/test-restore", Operators),
];

pub(in crate::console) fn decide(person: &Person, method: &Method, path: &str) -> Decision {
    let method = match method.as_str() {
        "HEAD" => "GET",
        other => other,
    };
    let route = SHARED.iter().find(|route| route.0 == method && route.1 == path);
    match route.map(|route| route.2) {
        Some(Viewers) => Decision::Allowed,
        Some(Auditors) if person.can_audit => Decision::Allowed,
        Some(Operators) if person.can_operate => Decision::Allowed,
        Some(Operators) => Decision::NeedsOperator,
        Some(Auditors) | None => Decision::Personal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{
        body::Body,
        http::{Request, header},
    };
    use std::{collections::BTreeSet, sync::Arc};
    use tower::ServiceExt as _;

    /// The routes that were deliberately left out of `SHARED`.
    const PERSONAL: &[&str] = &[
        "GET /approvals",
        "GET /change/{id}",
        "GET /channels",
        "GET /channels/add",
        "GET /channels/remove",
        "GET /files",
        "GET /files/archive",
        "GET /files/download",
        "GET /files/growth",
        "GET /files/search",
        "GET /files/versions",
        "GET /hosts/add",
        "GET /hosts/recover",
        "GET /restore",
        "GET /restore/{id}",
        "GET /settings/{kind}",
        "GET /undo",
        "GET /undo/{id}",
        "POST /approvals/decide",
        "POST /change/{id}/apply",
        "POST /channels/add",
        "POST /channels/remove",
        "POST /channels/test",
        "POST /discovery",
        "POST /hosts/add",
        "POST /restore/preview",
        "POST /restore/{id}/cancel",
        "POST /restore/{id}/start",
        "POST /settings/{kind}",
        "POST /settings/{kind}/preview",
        "POST /settings/{kind}/yaml",
        "POST /undo/preview",
        "POST /undo/{id}/cancel",
        "POST /undo/{id}/start",
    ];

    fn person(can_operate: bool, can_audit: bool) -> Person {
        Person {
            name: "ann".into(),
            can_operate,
            can_audit,
        }
    }

    /// Lists the router's routes as `METHOD PATH`. axum reveals the paths only in its `Debug` output, and their methods
    /// only in the response to an unsupported one.
    async fn all_routes() -> BTreeSet<String> {
        let router = crate::console::pages::routes(Arc::default(), Arc::default());
        let description = format!("{router:?}");
        let paths = description
            .split('"')
            .filter(|text| text.starts_with('/') && !text.contains("fallback"));
        let mut routes = BTreeSet::new();
        for path in paths {
            let request = Request::options(path.replace(['{', '}'], "")).body(Body::empty());
            let response = router.clone().oneshot(request.unwrap()).await.unwrap();
            let methods = response.headers()[header::ALLOW].to_str().unwrap().split(',');
            routes.extend(
                methods
                    .filter(|method| *method != "HEAD")
                    .map(|method| format!("{method} {path}")),
            );
        }
        routes
    }

    #[tokio::test]
    async fn every_route_is_either_shared_or_personal() {
        let shared = SHARED.iter().map(|(method, path, _)| format!("{method} {path}"));
        let personal = PERSONAL.iter().map(ToString::to_string);
        let (classified, routes): (BTreeSet<String>, _) =
            (shared.chain(personal).collect(), all_routes().await);
        let differences: Vec<_> = routes.symmetric_difference(&classified).collect();
        assert!(
            differences.is_empty(),
            "update SHARED or PERSONAL: {differences:?}"
        );
    }

    #[test]
    fn personal_and_unknown_routes_are_refused_to_everyone() {
        let unknown = [
            "GET /new",
            "POST /jobs",
            "PUT /backup",
            "GET /jobs/",
            "GET //jobs",
        ];
        for route in PERSONAL.iter().chain(&unknown) {
            let (method, path) = route.split_once(' ').unwrap();
            let decision = decide(&person(true, true), &method.parse().unwrap(), path);
            assert_eq!(decision, Decision::Personal, "{route}");
        }
    }

    #[test]
    fn a_viewer_changes_only_the_preferences_of_the_browser() {
        for &(method, path, _) in SHARED {
            let decision = decide(&person(false, false), &method.parse().unwrap(), path);
            let expected = match (method, path) {
                ("GET", "/audit") => Decision::Personal,
                ("GET", _) | (_, "/reload" | "/theme" | "/zone") => Decision::Allowed,
                _ => Decision::NeedsOperator,
            };
            assert_eq!(decision, expected, "{method} {path}");
        }
    }
}
