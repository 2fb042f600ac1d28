//! `store migrate`: moves the primary store between the controllers' directories and a bucket.

use crate::{
    cli::MigrateArgs,
    cluster::{Cluster, retry},
    output::{self, bytes, count_of},
};
use holdfast_core::{ErrorKind, Fault, Result, fault::invalid, message};
use holdfast_net::status::from_status;
use holdfast_proto::v1;
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The value of `--to` that names the controllers' directories.
const DIRECTORY: &str = "directory";
const COPIED: &str = "Every readable object was copied and read back.";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two progress messages of `--wait`.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct Report<'a> {
    /// A bucket's location, or `directory`.
    primary: &'a str,
    moving_to: Option<&'a str>,
    objects_left: u64,
    bytes_left: u64,
    waiting_for: Option<&'a str>,
    /// Absent unless a bucket is the primary store and is available.
    direct_transfers: Option<DirectReport<'a>>,
}

#[derive(Serialize)]
struct DirectReport<'a> {
    /// `off`, `untested`, `failed`, `unconfined` or `on`.
    state: &'a str,
    reason: Option<&'a str>,
    direct_bytes: u64,
    relayed_bytes: u64,
}

impl DirectReport<'_> {
    fn text(&self) -> String {
        let (direct, relayed) = (bytes(self.direct_bytes), bytes(self.relayed_bytes));
        let totals = format!(
            "since the leader started, agents have uploaded {direct} directly and {relayed} through it"
        );
        match (self.state, self.reason.map(holdfast_core::escape)) {
            ("on", _) => format!("on; {totals}"),
            ("unconfined", Some(reason)) => format!("on for trusted clients ({reason}); {totals}"),
            ("untested", None) => "the service is being tested".into(),
            ("untested", Some(reason)) => format!("the test of the service was interrupted: {reason}"),
            (_, Some(reason)) => format!("not used: {reason}"),
            (state, None) => holdfast_core::escape(state),
        }
    }
}

impl<'a> Report<'a> {
    fn of(state: &'a v1::GetPrimaryStoreResponse) -> Self {
        let (primary, other) = if state.is_bucket {
            (state.bucket.as_str(), DIRECTORY)
        } else {
            (DIRECTORY, state.bucket.as_str())
        };
        Self {
            primary,
            moving_to: state.is_migrating.then_some(other),
            objects_left: state.objects_left,
            bytes_left: state.bytes_left,
            waiting_for: Some(state.obstacle.as_str()).filter(|obstacle| !obstacle.is_empty()),
            direct_transfers: (!state.direct_transfers.is_empty()).then(|| DirectReport {
                state: &state.direct_transfers,
                reason: Some(state.direct_reason.as_str()).filter(|reason| !reason.is_empty()),
                direct_bytes: state.direct_bytes,
                relayed_bytes: state.relayed_bytes,
            }),
        }
    }

    fn text(&self) -> String {
        let name = |store| {
            if store == DIRECTORY {
                "the controllers' directories"
            } else {
                store
            }
        };
        let mut text = format!("Primary store: {}\n", name(self.primary));
        if let Some(direct) = &self.direct_transfers {
            text.push_str(&format!("Direct transfers: {}\n", direct.text()));
        }
        if let Some(target) = self.moving_to {
            let state = match (self.waiting_for, self.objects_left) {
                (Some(obstacle), _) => format!("waiting: {}", holdfast_core::escape(obstacle)),
                (None, 0) => "comparing the stores".into(),
                (None, count) => format!("{} left ({})", count_of(count, "object"), bytes(self.bytes_left)),
            };
            text.push_str(&format!("Moving to:     {}; {state}\n", name(target)));
        }
        text
    }
}

pub(crate) async fn run(cluster: &Cluster, args: &MigrateArgs) -> Result<()> {
    if let Some(to) = &args.to {
        let (bucket, credentials) = match (to.as_str(), &args.credentials) {
            (DIRECTORY, None) => Default::default(),
            (location, Some(file)) if location.contains("://") => (to.clone(), file.clone()),
            _ => {
                return Err(invalid(
                    "use `--to URL --credentials FILE` for a bucket, or `--to directory` for the `path` in each controller.toml",
                ));
            }
        };
        let request = v1::MigrateStoreRequest {
            bucket,
            credentials,
            accept_damage: args.accept_damage,
        };
        for warning in cluster
            .control()
            .migrate_store(request)
            .await
            .map_err(from_status)?
            .into_inner()
            .warnings
        {
            message!("warning: {to}: {}", holdfast_core::escape(&warning));
        }
    }
    let mut state = fetch(cluster).await?;
    let (was_migrating, was_bucket) = (state.is_migrating, state.is_bucket);
    let mut report_at = Instant::now() + PROGRESS_INTERVAL;
    while args.wait && state.is_migrating {
        sleep(POLL_INTERVAL).await;
        state = fetch(cluster).await?;
        if Instant::now() >= report_at {
            report_at = Instant::now() + PROGRESS_INTERVAL;
            message!("{}", Report::of(&state).text().lines().last().unwrap_or_default());
        }
    }
    let report = Report::of(&state);
    output::report_as(&report, args.output.output, || report.text())?;
    match (
        was_migrating && !state.is_migrating,
        was_bucket == state.is_bucket,
    ) {
        (true, true) => return Err(Fault::new(ErrorKind::Interrupted, "the migration was cancelled")),
        (true, false) if state.is_bucket => message!(
            "{COPIED} The old copies are no longer updated; to free their space, delete packs/, roots/, keys/, catalog/ and \
             audit/ in each controller's store directory, and nothing else there."
        ),
        (true, false) => message!(
            "{COPIED} {} is no longer updated. Delete it only after `holdfastctl cluster members` shows every member in sync.",
            state.bucket
        ),
        (false, _) if state.is_migrating && args.to.is_some() => {
            message!("Backups continue meanwhile. To follow the progress: holdfastctl store migrate --wait");
        }
        (false, _) => {}
    }
    if args.accept_damage {
        message!("Keep the old store: it may have objects that cannot be read, and so are not copied.");
    }
    Ok(())
}

pub(crate) async fn fetch(cluster: &Cluster) -> Result<v1::GetPrimaryStoreResponse> {
    let request = v1::GetPrimaryStoreRequest {};
    let state = retry(|| async { cluster.control().get_primary_store(request).await });
    Ok(state.await?.into_inner())
}
