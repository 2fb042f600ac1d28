//! `site failover --force`: makes a surviving controller that has no quorum the only member of a new cluster
//! generation. That controller is called the *survivor*. A connection refuses controllers of an older cluster
//! generation than the newest one seen, which the administrator's context records.

use crate::{
    cli::ForceArgs,
    cluster::Cluster,
    commands::access::admin::issue,
    context::Context,
    output::{self, count_of, short_time},
    prompt,
};
use futures::future::join_all;
use holdfast_core::{
    Code, ErrorKind, Fault, Name, Result,
    fault::{conflict, denied, invalid, unavailable},
    message,
};
use holdfast_net::{
    address::with_port,
    client::{Addresses, ClientTls, ConnectOptions, Connection, connect},
    kit::{KIT_ADMIN, RecoveryKit},
    status::from_status,
};
use holdfast_proto::v1::{self, failover_service_client::FailoverServiceClient};
use std::{path::PathBuf, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for the surviving controller to start serving. It may first repair its store from secondary stores.
const START_TIMEOUT: Duration = Duration::from_secs(1800);
/// Timeout for one call to a controller.
const CALL_TIMEOUT: Duration = Duration::from_secs(180);

const RETURN_HINT: &str = "see \"Returning to an abandoned generation\" in the runbook for a lost site";

type Preview = v1::PreviewForcedFailoverResponse;

/// Forces the failover, and returns a connection to the new generation once it is serving.
pub(super) async fn fail_over(dir: PathBuf, site: &Name, args: &ForceArgs) -> Result<Cluster> {
    let context = Context::load(dir.clone())?;
    let kit = load_kit(&context, args.kit.as_ref())?;
    let kit_identity = issue(&kit, KIT_ADMIN.parse().map_err(invalid)?, 1)?;
    let tls = ClientTls::new(&kit_identity, &context.root)?;
    let mut known_addresses = context.addresses.clone();
    if let Some(address) = &args.address {
        let address = with_port(address)?;
        known_addresses.retain(|other| *other != address);
        known_addresses.insert(0, address);
    }
    let addresses = Addresses::new(&known_addresses)?;
    // Connections through `addresses` refuse controllers of an older generation than the context has recorded.
    // `--after-generation` must reach such controllers, so the recorded generation is read through a separate list.
    let recorded = Addresses::new(&known_addresses)?;
    let recorded_generation = || {
        recorded.generation().load(&context.dir, context.cluster);
        u64::from(recorded.generation().get())
    };
    if args.after_generation.is_none() {
        addresses.generation().keep_in(&context.dir, context.cluster);
    }

    let previews = join_all(
        known_addresses
            .iter()
            .map(|address| preview(&addresses, address, &tls)),
    )
    .await;
    let (address, survivor) = choose_survivor(site, known_addresses.iter().zip(previews).collect())?;
    // The new generation must be higher than every generation known so far.
    let highest_generation = recorded_generation().max(args.after_generation.unwrap_or(0));
    // `is_forced` means that the survivor already serves after a forced failover.
    if survivor.is_forced && survivor.generation < highest_generation {
        let text = format!(
            "{} already serves generation {}, which is older than generation {highest_generation}",
            survivor.member, survivor.generation
        );
        return Err(conflict(text).with_hint(RETURN_HINT));
    }
    if survivor.is_forced {
        message!("The failover to site {site} was already forced.");
    } else {
        message!("{}", consequences(&survivor));
        prompt::require_consent(args.yes, "Force the failover?").await?;
        let request = v1::ForceFailoverRequest {
            member: survivor.member.clone(),
            generation: survivor
                .generation
                .max(highest_generation)
                .max(addresses.generation().get().into())
                .saturating_add(1),
        };
        client(&addresses, address, &tls)
            .await?
            .force_failover(request)
            .await
            .map_err(from_status)?;
        message!(
            "Waiting for {} to check its store and start serving.",
            survivor.member
        );
    }
    let cluster = wait_until_serving(&dir, address).await?;
    message!(
        "Site {site} is serving generation {}. Retention and garbage collection are paused until you import the former members, or \
         declare them lost, with `holdfastctl site failback`.",
        recorded_generation()
    );
    Ok(cluster)
}

/// Loads the recovery kit of this context's cluster.
pub(super) fn load_kit(context: &Context, path: Option<&PathBuf>) -> Result<RecoveryKit> {
    let path = path.ok_or_else(|| invalid("specify the recovery kit with --kit"))?;
    let kit = RecoveryKit::load(path)?;
    if kit.root.certificate() != &context.root {
        return Err(denied(format!(
            "{} is the recovery kit of another cluster",
            path.display()
        )));
    }
    Ok(kit)
}

/// Connects to the controller at `address`, one of `all`.
pub(super) async fn client(
    all: &Addresses,
    address: &str,
    tls: &ClientTls,
) -> Result<FailoverServiceClient<Connection>> {
    let options = ConnectOptions {
        call_timeout: Some(CALL_TIMEOUT),
        ..ConnectOptions::default()
    };
    let connection = connect(&all.only(address)?, tls, &options).await;
    Ok(FailoverServiceClient::new(connection?))
}

async fn preview(all: &Addresses, address: &str, tls: &ClientTls) -> Result<Preview> {
    let mut client = client(all, address, tls).await?;
    Ok(client
        .preview_forced_failover(v1::PreviewForcedFailoverRequest {})
        .await
        .map_err(from_status)?
        .into_inner())
}

/// Chooses the controller that becomes the only member. Among those of the newest generation at `site`, one that was
/// already forced wins, and otherwise the most up-to-date one. Refuses if a controller reports an obstacle, such as a
/// working quorum.
fn choose_survivor<'a>(
    site: &Name,
    previews: Vec<(&'a String, Result<Preview>)>,
) -> Result<(&'a String, Preview)> {
    let is_outdated = |fault: &Fault| fault.code == Some(Code::OldGeneration);
    let has_old_generation = previews
        .iter()
        .any(|(_, preview)| preview.as_ref().is_err_and(is_outdated));
    let (mut answers, mut rejections) = (Vec::new(), Vec::new());
    for (address, preview) in previews {
        match preview {
            Ok(preview) => answers.push((address, preview)),
            Err(fault) => rejections.push(fault.message),
        }
    }
    let newest = answers.iter().map(|(_, preview)| preview.generation).max();
    answers.retain(|(_, preview)| Some(preview.generation) == newest);
    let mut candidates = Vec::new();
    for (address, preview) in answers {
        let is_at_site = preview.site == site.as_str();
        if is_at_site && preview.is_forced {
            return Ok((address, preview));
        } else if !preview.obstacle.is_empty() {
            let text = format!(
                "a forced failover is refused: {} reports that {}",
                preview.member, preview.obstacle
            );
            return Err(conflict(text).with_hint(format!(
                "fail over without loss: holdfastctl site failover {site}"
            )));
        } else if is_at_site {
            candidates.push((address, preview));
        } else {
            rejections.push(format!("{} is at site {}", preview.member, preview.site));
        }
    }
    let best = candidates
        .into_iter()
        .max_by_key(|(_, preview)| (preview.last_index, std::cmp::Reverse(preview.missing_bytes)));
    best.ok_or_else(|| {
        if has_old_generation {
            let text = format!("no controller of the newest generation answers at site {site}: {}", rejections.join("; "));
            return unavailable(text).with_hint(
                "start the controllers of the newest generation. If they are lost, add --after-generation with its number",
            );
        }
        unavailable(format!("no controller at site {site} answers: {}", rejections.join("; ")),
        )
        .with_hint("start one, or specify its address with --address")
    })
}

/// Describes what the failover will change and what may be lost, for the confirmation prompt.
fn consequences(survivor: &Preview) -> String {
    let name = &survivor.member;
    let removed: Vec<String> = survivor
        .others
        .iter()
        .map(|member| format!("{} (site {})", member.name, member.site))
        .collect();
    let mut missing = match survivor.missing_objects {
        0 => String::new(),
        count => format!(
            "\n  - Earlier backups that need the {} ({}) which {name} has not received, unless a secondary store has them.",
            count_of(count, "object"),
            output::bytes(survivor.missing_bytes)
        ),
    };
    if let Some(time) = output::time(survivor.complete_at).filter(|_| survivor.missing_objects > 0) {
        missing += &format!(" It has all backups until {time}; restore them as SOURCE@{time}.");
    }
    format!(
        "{name} will become the only controller. These members will be removed: {}.\n\
         What may be lost, unless their stores are imported later:\n  \
         - Backups and WAL that they acknowledged after {}, the last change known to {name}. A PostgreSQL recovery ends \
         without that WAL.{missing}\n\
         Changes to users, policies and existing sources that they made after that time are lost in any case.\n\
         If they are still running, stop them: agents that cannot reach {name} continue to use them.",
        removed.join(", "),
        short_time(survivor.last_entry_at)
    )
}

async fn wait_until_serving(dir: &std::path::Path, address: &str) -> Result<Cluster> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let mut context = Context::load(dir.to_owned())?;
        context.addresses.retain(|other| other != address);
        context.addresses.insert(0, address.to_owned());
        let serving = async {
            let cluster = Cluster::connect(context, crate::report::notices()).await?;
            cluster.members().await?;
            // Persist the new order of addresses, which so far exists only in memory.
            Context::load(dir.to_owned())?.learn_addresses(&[address.to_owned()], &cluster.notices);
            Ok::<_, holdfast_core::Fault>(cluster)
        };
        match serving.await {
            Err(fault) if fault.kind == ErrorKind::NoQuorum || fault.kind.is_transient() => {
                if Instant::now() > deadline {
                    return Err(fault.with_hint(
                        "the failover was forced, but the controller does not serve yet; see its log",
                    ));
                }
            }
            outcome => return outcome,
        }
        sleep(POLL_INTERVAL).await;
    }
}
