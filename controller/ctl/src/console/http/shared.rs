//! The shared console: the checks of its credentials, and the identity that the proxy asserts for each request.
//!
//! The console trusts the proxy's headers, so only the proxy may be able to connect to its socket. All people share one
//! user's credentials. The controller records the person's name beside that user's, and grants nothing because of it.

use super::{access::Person, page::Visitor, session::random_secret};
use crate::{
    cli::{PublicUrl, SharedArgs},
    cluster::{Cluster, Control},
};
use axum::http::{HeaderMap, HeaderName, header};
use holdfast_core::{
    ErrorKind, Fault, Result,
    fault::{denied, invalid, unsupported},
};
use holdfast_proto::{PERSON_NAME_MAX, is_person_name, v1};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};
use std::path::PathBuf;

/// The ASCII characters that are percent-encoded in a person's name, like all other bytes outside ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
const CREATE_USER: &str = "create a user without --keys, and pass its directory with --config-dir: holdfastctl user \
                           create console --role operator --out DIR";

pub(in crate::console) struct Shared {
    pub(in crate::console) socket: PathBuf,
    pub(in crate::console) url: PublicUrl,
    user_header: HeaderName,
    groups_header: HeaderName,
    operator_groups: Vec<String>,
    /// Empty to admit everyone.
    viewer_groups: Vec<String>,
    /// Whether the console's user may read the audit log.
    is_auditor: bool,
    /// The key from which each person's CSRF token is derived.
    csrf_key: blake3::Hash,
}

impl Shared {
    /// Fails if the credentials allow more than a shared console may do, or less than `args` needs.
    pub(in crate::console) async fn new(cluster: &Cluster, args: SharedArgs) -> Result<Self> {
        let (Some(socket), Some(url)) = (args.socket, args.url) else {
            return Err(invalid("--shared needs --socket and --url"));
        };
        let role = check_credentials(cluster, !args.operator_group.is_empty()).await?;
        Ok(Self {
            socket,
            url,
            user_header: args.user_header,
            groups_header: args.groups_header,
            operator_groups: args.operator_group,
            viewer_groups: args.viewer_group,
            is_auditor: role == "auditor",
            csrf_key: blake3::hash(random_secret()?.as_bytes()),
        })
    }

    /// Requires the public URL's `Host`, and its `Origin`, which only a read may omit.
    pub(in crate::console) fn check_origin(&self, headers: &HeaderMap, is_read: bool) -> Result<()> {
        let PublicUrl { origin, host } = &self.url;
        let offered_host = headers.get(header::HOST);
        if !offered_host.is_some_and(|offered| offered.as_bytes().eq_ignore_ascii_case(host.as_bytes())) {
            return Err(denied(format!("The console answers only at {origin}."))
                .with_hint("If you used that address, configure the proxy to preserve the Host header."));
        }
        match headers.get(header::ORIGIN) {
            None if is_read => Ok(()),
            Some(offered) if offered.as_bytes() == origin.as_bytes() => Ok(()),
            _ => Err(denied("The request did not come from a page of this console.")),
        }
    }

    /// Reads the person and their groups from the proxy's headers.
    pub(in crate::console) fn identify(&self, headers: &HeaderMap) -> Result<Visitor> {
        let name = self.name_in(headers).ok_or_else(|| {
            let hint = format!(
                "The proxy must send one name of at most {PERSON_NAME_MAX} characters in the header {}.",
                self.user_header
            );
            Fault::new(
                ErrorKind::Unauthenticated,
                "The request does not identify a person.",
            )
            .with_hint(hint)
        })?;
        let is_member = |groups: &[String]| {
            let lines = headers.get_all(&self.groups_header).iter();
            lines
                .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
                .any(|found| groups.iter().any(|group| group.as_bytes() == found.trim_ascii()))
        };
        let can_operate = is_member(&self.operator_groups);
        if !(can_operate || self.viewer_groups.is_empty() || is_member(&self.viewer_groups)) {
            return Err(
                denied(format!("{name} is not in a group that may use this console."))
                    .with_hint("Ask an administrator to add you to one, and sign in again."),
            );
        }
        Ok(Visitor {
            base: String::new(),
            csrf: blake3::keyed_hash(self.csrf_key.as_bytes(), name.as_bytes()).to_string(),
            person: Some(Person {
                name,
                can_operate,
                can_audit: self.is_auditor,
            }),
        })
    }

    /// Returns `None` unless there is exactly one name. A second value, also after a comma, means that the proxy has
    /// kept one that the client sent.
    fn name_in(&self, headers: &HeaderMap) -> Option<String> {
        let mut values = headers.get_all(&self.user_header).iter();
        let name = percent_encode(values.next()?.as_bytes(), ENCODED).to_string();
        (values.next().is_none() && !name.contains(',') && is_person_name(&name)).then_some(name)
    }
}

/// Returns the role of the console's user.
async fn check_credentials(cluster: &Cluster, has_operators: bool) -> Result<String> {
    let context = &cluster.context;
    let actor = context.tls.identity().actor();
    if !context.is_user() || context.has_keys()? {
        let text = format!("a shared console must not hold vault keys, but {actor} has them");
        return Err(denied(text).with_hint(CREATE_USER));
    }
    let request = v1::ListRequest::default();
    let answer = cluster.call(Control::list_members, &request).await?;
    let role = answer.caller_role;
    if role.is_empty() {
        return Err(unsupported("the controllers do not support a shared console").with_hint("upgrade them"));
    }
    if !["viewer", "auditor", "operator"].contains(&role.as_str()) {
        let text = format!("a shared console must not have the role {role}, but {actor} has it");
        return Err(denied(text).with_hint(CREATE_USER));
    }
    if has_operators && role != "operator" {
        let text = format!("--operator-group needs the role operator, but {actor} has the role {role}");
        return Err(denied(text).with_hint(CREATE_USER));
    }
    Ok(role)
}
