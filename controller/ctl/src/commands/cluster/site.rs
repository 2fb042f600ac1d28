//! `site list`, `assign`, `prefer`, `min-copies`, `failover` and `failback`. Each prints the resulting site list.

use super::{failback, forced};
use crate::{
    cli::SiteCommand,
    cluster::{Cluster, Control},
    commands::connect,
    output::{self, Format},
    rows::SiteRow,
};
use holdfast_core::{ErrorKind, Fault, Name, Result, message};
use holdfast_net::status::from_status;
use holdfast_proto::v1::{self, configure_sites_request::Change};
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A handover that has not succeeded after this long is requested again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long a planned failover may take.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(config_dir: Option<PathBuf>, command: SiteCommand) -> Result<()> {
    match command {
        SiteCommand::List(output) => print(&connect(config_dir).await?, output.output).await,
        SiteCommand::Assign { member, site, output } => {
            let change = Change::Assign(v1::SiteAssignment {
                member: member.to_string(),
                site: site.to_string(),
            });
            configure(&connect(config_dir).await?, change, output.output).await
        }
        SiteCommand::Prefer { site, output } => {
            configure(
                &connect(config_dir).await?,
                Change::Prefer(site.to_string()),
                output.output,
            )
            .await
        }
        SiteCommand::MinCopies { copies, output } => {
            configure(
                &connect(config_dir).await?,
                Change::MinCopies(copies),
                output.output,
            )
            .await
        }
        SiteCommand::Failover(args) if args.forced.force => {
            let dir = crate::context::directory(config_dir)?;
            print(
                &forced::fail_over(dir, &args.site, &args.forced).await?,
                args.output.output,
            )
            .await
        }
        SiteCommand::Failover(args) => {
            let cluster = connect(config_dir).await?;
            planned_failover(&cluster, Some(&args.site)).await?;
            print(&cluster, args.output.output).await
        }
        SiteCommand::Failback(args) => {
            let cluster = connect(config_dir).await?;
            match failback::resolve_former_members(&cluster, &args.former).await? {
                // Leadership does not return while former members are unresolved.
                failback::Resolved::Some => {}
                failback::Resolved::All if !has_home_member(&cluster).await? => message!(
                    "Next, join controllers with empty directories at the original site, add them with `holdfastctl cluster \
                     add NAME... --site SITE --kit FILE --wait`, and run `holdfastctl site failback` again."
                ),
                // The import has succeeded, so a home site that is not ready yet is only worth a note.
                failback::Resolved::All => match planned_failover(&cluster, None).await {
                    Err(error) if error.kind == ErrorKind::Conflict => message!(
                        "note: leadership has not returned: {}\nRun `holdfastctl site failback` again when the site is ready.",
                        error.message
                    ),
                    outcome => outcome?,
                },
                failback::Resolved::Nothing => planned_failover(&cluster, None).await?,
            }
            print(&cluster, args.output.output).await
        }
    }
}

async fn layout(cluster: &Cluster) -> Result<v1::Layout> {
    let response = cluster
        .call(Control::list_sites, &v1::ListSitesRequest {})
        .await?;
    Ok(response.layout.unwrap_or_default())
}

/// Whether any member is at the home site, which leads in normal operation.
async fn has_home_member(cluster: &Cluster) -> Result<bool> {
    let home = layout(cluster).await?.home_site;
    Ok(cluster.members().await?.iter().any(|member| member.site == home))
}

pub(super) async fn print(cluster: &Cluster, format: Format) -> Result<()> {
    output::print(&output::rows(&SiteRow::all(&layout(cluster).await?), format)?)
}

async fn configure(cluster: &Cluster, change: Change, format: Format) -> Result<()> {
    let sets_copies = matches!(change, Change::MinCopies(_));
    let request = v1::ConfigureSitesRequest { change: Some(change) };
    cluster.call(Control::configure_sites, &request).await?;
    if sets_copies {
        let copies = layout(cluster).await?.min_copies;
        message!(
            "A write is now acknowledged when it is stored on {}.",
            output::count_of(u64::from(copies), "controller")
        );
    }
    print(cluster, format).await
}

/// Moves leadership to a site, by default the home site, and waits until a controller there serves.
pub(super) async fn planned_failover(cluster: &Cluster, site: Option<&Name>) -> Result<()> {
    let site = site.map(ToString::to_string).unwrap_or_default();
    let request = v1::FailOverSiteRequest { site };
    let site = cluster.call(Control::fail_over_site, &request).await?.site;
    let (started_at, mut requested_at) = (Instant::now(), Instant::now());
    let mut cause = String::new();
    while started_at.elapsed() < FAILOVER_TIMEOUT {
        match layout(cluster).await {
            Ok(layout)
                if layout
                    .sites
                    .iter()
                    .any(|known| known.name == site && known.has_leader) =>
            {
                message!("The leader is now at site {site}.");
                return Ok(());
            }
            // Request the handover again, because the successor may have fallen behind before it was elected.
            Ok(_) if requested_at.elapsed() > REPEAT_INTERVAL => {
                requested_at = Instant::now();
                if let Err(status) = cluster.control().fail_over_site(request.clone()).await {
                    cause = format!(": {}", from_status(&status).message);
                }
            }
            Ok(_) => {}
            Err(error) if error.kind.is_transient() || error.kind == ErrorKind::NoQuorum => {
                cause = format!(": {}", error.message);
            }
            Err(error) => return Err(error),
        }
        sleep(POLL_INTERVAL).await;
    }
    let text = format!("site {site} is now preferred, but has not taken over{cause}");
    Err(Fault::new(ErrorKind::Timeout, text)
        .with_hint("it takes over when one of its controllers is ready; see: holdfastctl cluster members"))
}
