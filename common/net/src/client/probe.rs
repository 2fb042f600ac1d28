//! Decides whether a silent connection is dead, by making new ones. Any received byte cancels the probe.

use super::{Dialer, MEMBER_DNS_NAME, leaf_of, race::race, silence::Verdict};
use crate::{error::NetError, identity::Identity, pki::HostNames, read_ahead::ReadAhead};
use holdfast_core::Name;
use std::time::Duration;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};
use tokio_rustls::client::TlsStream;

/// How long the silent controller has to answer a probe before other controllers are tried. It gets the same time again
/// after another controller has answered.
const HEAD_START: Duration = Duration::from_secs(1);
/// The number of attempts to reconnect to a cluster member.
const MEMBER_ATTEMPTS: u32 = 5;
/// The interval between the starts of those attempts. A load balancer passes connections to a dead member until its
/// health checks fail, so an attempt does not wait for earlier ones.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(2);
/// After a member has completed a handshake, its ping has this long to arrive, plus twice the time of the handshake.
const PING_GRACE: Duration = Duration::from_secs(2);

/// The controller at the other end of a connection. Relays and load balancers do not terminate TLS.
#[derive(Clone)]
pub(super) struct Server {
    name: Option<Name>,
    is_member: bool,
}

impl Server {
    pub(super) fn of(stream: &TlsStream<ReadAhead<TcpStream>>) -> Self {
        let leaf = leaf_of(stream);
        let identity = leaf.and_then(|leaf| Identity::from_certificate(leaf).ok());
        Self {
            name: identity.map(|identity| identity.name),
            is_member: leaf.is_some_and(|leaf| HostNames::of_certificate(leaf).has_name(MEMBER_DNS_NAME)),
        }
    }
}

impl Dialer {
    /// Decides whether to keep a silent connection to `server` at `address`, by reconnecting to that address and to the
    /// other controllers.
    pub(super) async fn probe(self, address: String, server: Server) -> Verdict {
        let mut others = self.addresses.in_order();
        others.retain(|other| *other != address);
        // A controller that is not a cluster member does not send frequent pings, so its silence is normal. Keep the
        // connection if there is no other controller to try.
        if others.is_empty() && !server.is_member {
            return Verdict::Keep;
        }
        let another_answers = async {
            sleep(HEAD_START).await;
            let answers = self.dial_any(others).await.is_ok();
            sleep(HEAD_START).await;
            answers.then_some(())
        };
        let (answering, handshake_time) = tokio::select! {
            Some(answer) = self.redial(&address, server.is_member) => answer,
            Some(()) = another_answers => return Verdict::Abandon,
            else => return Verdict::Keep,
        };
        // Behind a load balancer, the address can lead to a new leader, or to the same one through another relay.
        if answering.name != server.name {
            sleep(HEAD_START).await;
            Verdict::Abandon
        } else if server.is_member {
            // The member is running, so its keepalive ping should arrive on the old connection and cancel this probe.
            sleep(PING_GRACE + handshake_time * 2).await;
            Verdict::AbandonIfIdle
        } else {
            Verdict::Keep
        }
    }

    /// Reconnects to an address. Returns the controller that answers and the duration of its handshake.
    async fn redial(&self, address: &str, is_member: bool) -> Option<(Server, Duration)> {
        let count = if is_member { MEMBER_ATTEMPTS } else { 1 };
        let attempts = (0..count).map(|attempt| {
            let (dialer, address) = (self.clone(), address.to_owned());
            let start = Instant::now() + ATTEMPT_INTERVAL * attempt;
            async move {
                tokio::time::sleep_until(start).await;
                let stream = dialer.dial_one(address).await?;
                Ok::<_, NetError>((Server::of(&stream), start.elapsed()))
            }
        });
        let attempts: Vec<_> = attempts.collect();
        race(attempts).await.ok().map(|(_, answer)| answer)
    }
}
