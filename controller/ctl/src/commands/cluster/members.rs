//! `cluster status`, `members`, `add`, `remove`, `set-address`, `transfer-leader` and `upgrade`. All but `status` and
//! `upgrade` print the resulting member list.
//!
//! A new cluster member starts as a Raft *learner*, which has no vote. The leader may promote it to a *voter* once it
//! is in sync.

use super::forced;
use crate::{
    cli::{AddMembersArgs, ClusterCommand},
    cluster::{Cluster, Control, bytes_of},
    output,
    rows::MemberRow,
};
use holdfast_core::{ErrorKind, Fault, Result, fault::conflict, message};
use holdfast_net::{kit::RecoveryKit, status::from_status};
use holdfast_proto::v1;
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a leader transfer may take, and how long `add` waits for a member that has a problem and makes no progress.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often `add --wait` prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of voters. Additional members remain learners.
const VOTERS_MAX: usize = 5;

pub(crate) async fn run(config_dir: Option<PathBuf>, command: ClusterCommand) -> Result<()> {
    // `set-address` makes its change first, and returns a connection.
    let cluster = &match &command {
        ClusterCommand::SetAddress(args) => {
            super::member_addresses::set(&crate::context::directory(config_dir)?, args).await?
        }
        _ => crate::commands::connect(config_dir).await?,
    };
    let format = match command {
        ClusterCommand::SetAddress(args) => args.output.output,
        ClusterCommand::Status(output) => {
            return crate::commands::status::print_controllers(cluster, output.output).await;
        }
        ClusterCommand::Members(output) => output.output,
        ClusterCommand::Upgrade(output) => return upgrade(cluster, output.output).await,
        ClusterCommand::Add(args) => {
            add(cluster, &args).await?;
            args.output.output
        }
        ClusterCommand::Remove {
            name,
            allow_fewer_copies,
            output,
        } => {
            cluster
                .control()
                .remove_member(v1::RemoveMemberRequest {
                    name: name.to_string(),
                    allow_fewer_copies,
                })
                .await
                .map_err(from_status)?;
            message!("Removed controller {name}. Disable its service; its files are not deleted.");
            output.output
        }
        ClusterCommand::TransferLeader { name, output } => {
            transfer_leader(cluster, name.map(|name| name.to_string()).unwrap_or_default()).await?;
            output.output
        }
    };
    let members = cluster.members().await?;
    for member in &members {
        for problem in &member.problems {
            message!("warning: controller {}: {problem}", member.name);
        }
    }
    if members.iter().filter(|member| !member.is_async).count() == 2 {
        message!("warning: a cluster of two controllers cannot fail over; add a third one");
    }
    let rows: Vec<MemberRow> = members.into_iter().map(MemberRow::from).collect();
    output::print(&output::rows(&rows, format)?)
}

async fn upgrade(cluster: &Cluster, format: output::Format) -> Result<()> {
    let v1::UpgradeClusterResponse {
        previous_level,
        level,
    } = cluster
        .call(Control::upgrade_cluster, &v1::UpgradeClusterRequest {})
        .await?;
    let outcome = serde_json::json!({"previous_level": previous_level, "level": level});
    output::report_as(&outcome, format, || {
        if level == previous_level {
            format!("the cluster is already at level {level}\n")
        } else {
            format!("raised the cluster from level {previous_level} to level {level}\n")
        }
    })
}

async fn add(cluster: &Cluster, args: &AddMembersArgs) -> Result<()> {
    let kit = args
        .kit
        .as_ref()
        .map(|path| forced::load_kit(&cluster.context, Some(path)))
        .transpose()?;
    let names: Vec<String> = args.names.iter().map(ToString::to_string).collect();
    let members = cluster.members().await?;
    let site = args.site.as_ref().map(ToString::to_string).unwrap_or_default();
    let is_at_other_site =
        |member: &&v1::Member| names.contains(&member.name) && !site.is_empty() && member.site != site;
    if let Some(v1::Member {
        name,
        site: current_site,
        ..
    }) = members.iter().find(is_at_other_site)
    {
        let text = format!("controller {name} is already a member at site {current_site}");
        return Err(conflict(text).with_hint(format!("holdfastctl site assign {name} {site}")));
    }
    let new_names = names
        .iter()
        .filter(|name| members.iter().all(|member| member.name != **name));
    for agent in crate::commands::get::agents(cluster)
        .await?
        .iter()
        .filter(|agent| !agent.connected)
    {
        message!(
            "warning: agent {} is offline and learns the new addresses only when it reconnects",
            agent.name
        );
    }
    // Issue all CAs before adding any member, so that a mistyped name or a stopped controller changes nothing.
    if let Some(kit) = &kit {
        for name in new_names.clone() {
            issue_ca(&mut cluster.control(), kit, name).await?;
        }
    }
    for name in new_names {
        let leader_address = args.leader_address.clone().unwrap_or_else(|| cluster.address());
        let request = v1::AddMemberRequest {
            name: name.clone(),
            leader_address,
            site: site.clone(),
            is_witness: args.witness,
            is_async: args.is_async,
        };
        cluster.call(Control::add_member, &request).await?;
        let store = if args.witness { "" } else { " and the store" };
        message!("Added controller {name}; it is copying the catalog{store}.");
    }
    // The member existed before, or an older controller has ignored the request's field.
    let members = cluster.members().await?;
    if let Some(member) = members
        .iter()
        .find(|member| args.is_async && names.contains(&member.name) && !member.is_async)
    {
        let name = &member.name;
        return Err(conflict(format!(
            "controller {name} is a member, but not an asynchronous one"
        ))
        .with_hint(format!(
            "run `holdfastctl cluster remove {name}` and `holdfastctl cluster upgrade`, and join it again"
        )));
    }
    wait_for_members(cluster, &names, args.wait).await
}

/// Signs a new issuing CA for a controller other than the leader.
pub(crate) async fn issue_ca(control: &mut Control, kit: &RecoveryKit, name: &str) -> Result<()> {
    let request = control
        .request_member_ca(v1::RequestMemberCaRequest { name: name.into() })
        .await
        .map_err(from_status)?
        .into_inner();
    let certificate = kit
        .root
        .certify_issuing_ca(kit.cluster, &request.csr_der, holdfast_core::now())?;
    control
        .install_member_ca(v1::InstallMemberCaRequest {
            name: name.into(),
            certificate_der: bytes_of(&certificate),
        })
        .await
        .map_err(from_status)?;
    Ok(())
}

/// Waits until the leader is in contact with these members. If `until_in_sync` is set, also waits until they hold all
/// data and, if eligible, have become voters.
async fn wait_for_members(cluster: &Cluster, names: &[String], until_in_sync: bool) -> Result<()> {
    let (mut progressed_at, mut printed_at) = (Instant::now(), Instant::now());
    let mut last_missing_bytes = 0;
    loop {
        let members = cluster.members().await?;
        let is_done = |member: &v1::Member| {
            // An asynchronous member has a lag once it has been complete.
            member.state == "in-sync"
                || ((!until_in_sync || member.lag_ms.is_some()) && member.state == "catching-up")
        };
        let Some(member) = members
            .iter()
            .find(|member| names.contains(&member.name) && !is_done(member))
        else {
            if !until_in_sync || !is_promotion_due(&members) {
                return Ok(());
            }
            if progressed_at.elapsed() > WAIT_TIMEOUT {
                return Err(Fault::new(
                    ErrorKind::Timeout,
                    "the new controllers are in sync, but do not vote yet",
                )
                .with_hint("see the leader's log"));
            }
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let has_progressed = member.missing_bytes != last_missing_bytes;
        last_missing_bytes = member.missing_bytes;
        if has_progressed || (member.state == "catching-up" && member.problems.is_empty()) {
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() > WAIT_TIMEOUT {
            let text = format!(
                "controller {} was added, but makes no progress (state: {})",
                member.name, member.state
            );
            return Err(Fault::new(ErrorKind::Timeout, text).with_hint("holdfastctl cluster members"));
        }
        if printed_at.elapsed() > PROGRESS_INTERVAL {
            message!(
                "{}: {} left to copy",
                member.name,
                output::bytes(member.missing_bytes)
            );
            printed_at = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether the leader will promote learners. It does so only to reach an odd number of voters, so enough members must
/// be ready for the next odd number.
fn is_promotion_due(members: &[v1::Member]) -> bool {
    let voters = members.iter().filter(|member| member.role != "learner").count();
    let ready = members
        .iter()
        .filter(|member| member.role != "learner" || (member.state == "in-sync" && !member.is_async))
        .count();
    let next_odd = (voters + 1) | 1;
    next_odd <= ready.min(VOTERS_MAX)
}

/// Makes `name` the leader, or any in-sync follower if `name` is empty, and waits until it leads.
async fn transfer_leader(cluster: &Cluster, name: String) -> Result<()> {
    let name = cluster
        .control()
        .transfer_leader(v1::TransferLeaderRequest { name })
        .await
        .map_err(from_status)?
        .into_inner()
        .name;
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !cluster
        .members()
        .await?
        .iter()
        .any(|member| member.name == name && member.role == "leader")
    {
        if Instant::now() > deadline {
            return Err(
                Fault::new(ErrorKind::Timeout, format!("{name} did not become the leader"))
                    .with_hint("holdfastctl cluster members"),
            );
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
