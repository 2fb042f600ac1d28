//! Commands that the annotations of a Pod request before and after the backup of its claims.

use super::PodRef;
use crate::{
    Client,
    client::Command,
    object::{items, text},
};
use holdfast_core::{ErrorKind, Result, escape, fault};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;

const PRE: &str = "holdfast/pre-backup";
const POST: &str = "holdfast/post-backup";
/// The annotations that select the container, in order of precedence. The default is the first container.
const CONTAINER: [&str; 2] = [
    "holdfast/hook-container",
    "kubectl.kubernetes.io/default-container",
];

/// The commands of one Pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hook {
    /// The Pod.
    pub pod: PodRef,
    container: String,
    pre: Option<String>,
    post: Option<String>,
    /// Whether the Pod has that container, and it was running when the Pod was read.
    #[serde(skip)]
    is_runnable: bool,
}

impl Hook {
    pub(super) fn of(pod: &Value, id: &PodRef) -> Option<Self> {
        let annotation = |key: &str| pod["metadata"]["annotations"][key].as_str().map(String::from);
        let container = CONTAINER.into_iter().find_map(annotation);
        let container = container.unwrap_or_else(|| text(pod, "/spec/containers/0/name").into());
        let mut statuses = items(pod, "/status/containerStatuses")
            .iter()
            .chain(items(pod, "/status/initContainerStatuses"));
        let hook = Self {
            pod: id.clone(),
            is_runnable: statuses
                .any(|status| status["name"] == container.as_str() && status["state"]["running"].is_object()),
            container,
            pre: annotation(PRE),
            post: annotation(POST),
        };
        (hook.pre.is_some() || hook.post.is_some()).then_some(hook)
    }

    /// Why the commands cannot be run, if they cannot.
    pub fn obstacle(&self) -> Option<String> {
        (!self.is_runnable).then(|| {
            format!(
                "Pod {} has no running container {}",
                self.pod,
                escape(&self.container)
            )
        })
    }

    /// Whether there is a command for the end of the backup.
    pub fn has_post(&self) -> bool {
        self.post.is_some()
    }

    /// Runs the command that precedes the backup, if any.
    ///
    /// # Errors
    /// `Io` if it failed, `Timeout` if it may still be running, and another kind if it was not started. Its output is
    /// discarded, because it may contain secrets.
    pub fn run_pre(&self, client: &Client, timeout: Duration) -> Result<()> {
        self.run(client, PRE, self.pre.as_deref(), timeout)
    }

    /// Runs the command that follows the backup, if any.
    ///
    /// # Errors
    /// As [`Self::run_pre`]. `NotFound` if the Pod no longer exists, and `Conflict` while its replacement may yet appear.
    pub fn run_post(&self, client: &Client, timeout: Duration) -> Result<()> {
        // A StatefulSet gives the same name and claims to a Pod's replacement. That must ask for the same command.
        let accepts = |pod: &Value| {
            pod["metadata"]["uid"] == self.pod.uid.as_str()
                || Self::of(pod, &self.pod)
                    .is_some_and(|new| new.post == self.post && new.container == self.container)
        };
        let name = self.pod.identity().name;
        let suffix = name.rsplit('-').next().unwrap_or_default();
        let kind = match self.pod.find_by_name(client)? {
            Some(pod) if accepts(&pod) => return self.run(client, POST, self.post.as_deref(), timeout),
            None if suffix.parse::<u32>().is_ok() => ErrorKind::Conflict,
            _ => ErrorKind::NotFound,
        };
        Err(fault::external(kind, "the Pod was deleted"))
    }

    fn run(&self, client: &Client, annotation: &str, text: Option<&str>, timeout: Duration) -> Result<()> {
        let Some(text) = text else {
            return Ok(());
        };
        // A JSON array is a program with its arguments. Any other text is a shell command.
        let program = serde_json::from_str::<Vec<String>>(text).ok();
        let is_script = program.is_none();
        let command = Command {
            pod: &self.pod.identity(),
            container: &self.container,
            arguments: &program.unwrap_or_else(|| vec![text.into()]),
            timeout,
        };
        let exit = if is_script {
            client.exec_script(&command, None)
        } else {
            client.exec(&command, None)
        };
        let (kind, reason) = match exit {
            Ok(exit) if exit.code == 0 => return Ok(()),
            Ok(exit) => (ErrorKind::Io, format!("it exited with status {}", exit.code)),
            Err(error) if matches!(error.kind, ErrorKind::Io | ErrorKind::Timeout) => {
                (ErrorKind::Timeout, error.to_string())
            }
            Err(error) => (error.kind, error.to_string()),
        };
        let container = escape(&self.container);
        Err(fault::external(
            kind,
            format!(
                "the hook {annotation} failed in container {container} of Pod {}: {reason}",
                self.pod
            ),
        ))
    }
}
