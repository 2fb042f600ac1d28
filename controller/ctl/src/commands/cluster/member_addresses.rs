//! `cluster set-address`: records the new addresses of members. If the move has left them without a quorum, the
//! addresses are first sent to each member directly, so that they can elect a leader.

use super::forced;
use crate::{cli::SetAddressArgs, cluster::Cluster, commands::access::admin::issue, context::Context};
use futures::future::join_all;
use holdfast_core::{ErrorKind, Fault, Result, fault::invalid, message};
use holdfast_net::{
    client::{ADDRESSES_MAX, Addresses, ClientTls, merged},
    kit::KIT_ADMIN,
    status::from_status,
};
use holdfast_proto::v1;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for members that have found each other to elect a leader and start serving.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Changes the members' addresses, and returns a connection to the cluster at the new ones.
pub(super) async fn set(dir: &Path, args: &SetAddressArgs) -> Result<Cluster> {
    let members: Vec<v1::MemberAddress> = args
        .members
        .iter()
        .map(|(name, address)| v1::MemberAddress {
            name: name.to_string(),
            address: address.clone(),
        })
        .collect();
    if args.kit.is_some() {
        send_addresses_directly(&load_context(dir, &members)?, args.kit.as_ref(), &members).await?;
    }
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let attempt = async {
            let cluster = Cluster::connect(load_context(dir, &members)?, crate::report::notices()).await?;
            let request = v1::SetMemberAddressesRequest {
                members: members.clone(),
            };
            cluster
                .control()
                .set_member_addresses(request)
                .await
                .map_err(from_status)?;
            Ok::<_, Fault>(cluster)
        };
        match attempt.await {
            Ok(cluster) => {
                // Save the addresses through a freshly loaded context. The connection's context already has them in
                // memory, so it would see no change to save.
                let listed = cluster
                    .control()
                    .list_members(v1::ListRequest::default())
                    .await
                    .map_err(from_status)?;
                Context::load(dir.to_owned())?
                    .learn_addresses(&listed.into_inner().addresses, &cluster.notices);
                message!(
                    "Changed the addresses. An agent that knows no current address needs one in its agent.toml."
                );
                return Ok(cluster);
            }
            Err(fault) if fault.kind == ErrorKind::NoQuorum && args.kit.is_none() => {
                return Err(fault.with_hint(
                    "if most addresses have changed, specify all of them, and the recovery kit with --kit",
                ));
            }
            Err(fault)
                if args.kit.is_some()
                    && (fault.kind == ErrorKind::NoQuorum || fault.kind.is_transient())
                    && Instant::now() < deadline => {}
            Err(fault) => return Err(fault),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The context, with the new addresses added in memory.
fn load_context(dir: &Path, members: &[v1::MemberAddress]) -> Result<Context> {
    let mut context = Context::load(dir.to_owned())?;
    let new: Vec<String> = members.iter().map(|member| member.address.clone()).collect();
    if let Some(all) = merged(&context.addresses, &new, ADDRESSES_MAX) {
        context.addresses = all;
    }
    Ok(context)
}

/// Sends the new addresses to every controller that responds. Fails only if none accepts them, because old addresses
/// and witnesses are not expected to respond.
async fn send_addresses_directly(
    context: &Context,
    kit: Option<&PathBuf>,
    members: &[v1::MemberAddress],
) -> Result<()> {
    let kit = forced::load_kit(context, kit)?;
    let kit_identity = issue(&kit, KIT_ADMIN.parse().map_err(invalid)?, 1)?;
    let tls = &ClientTls::new(&kit_identity, &context.root)?;
    let addresses = &Addresses::new(&context.addresses)?;
    addresses.generation().keep_in(&context.dir, context.cluster);
    let responses = join_all(context.addresses.iter().map(|address| async move {
        let request = v1::LocateMembersRequest {
            members: members.to_vec(),
        };
        let mut client = forced::client(addresses, address, tls).await?;
        Ok::<_, Fault>(
            client
                .locate_members(request)
                .await
                .map_err(from_status)?
                .into_inner()
                .problems,
        )
    }));
    let (responses, failures): (Vec<_>, Vec<_>) = responses.await.into_iter().partition(Result::is_ok);
    let failures = failures.into_iter().filter_map(Result::err);
    if responses.is_empty()
        // Prefer a permanent error to a transient one.
        && let Some(fault) = failures.min_by_key(|fault| fault.kind.is_transient())
    {
        return Err(fault);
    }
    for problem in responses.into_iter().flatten().flatten().collect::<BTreeSet<_>>() {
        message!("warning: {problem}");
    }
    Ok(())
}
