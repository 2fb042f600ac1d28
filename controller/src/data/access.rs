//! Authorisation on the data path. Agents write within their session; agents, administrators and users read.

use super::{Data, wire};
use crate::{
    catalog::{
        Actor, CatalogView, Queries,
        model::{Session, SessionState},
    },
    error::{Error, Result},
    scope::{Scope, actor_of},
};
use holdfast_core::{ErrorKind, Name, SessionId, VaultId};
use holdfast_net::{Role, server::PeerIdentity, status::to_status};
use holdfast_proto::v1 as pb;
use std::time::Duration;
use tonic::Status;

/// How long to wait for this node to apply a session's entry. A node that lags further cannot serve the session.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The calling agent.
#[derive(Debug, Clone)]
pub(super) struct Agent {
    pub name: Name,
    pub incarnation: u32,
}

/// A caller that may read.
#[derive(Debug, Clone)]
pub(super) enum Reader {
    Agent(Agent),
    Admin,
    User(Actor),
}

/// Identifies the caller, and refuses any that is not an agent.
pub(super) fn agent<T>(request: &tonic::Request<T>) -> Result<Agent, Status> {
    let identity = PeerIdentity::of(request)?;
    if identity.role != Role::Agent {
        let error = Error::denied(format!(
            "{} is not an agent; only agents can write",
            identity.actor()
        ));
        return Err(to_status(error));
    }
    Ok(Agent {
        name: identity.name.clone(),
        incarnation: identity.incarnation,
    })
}

/// Identifies the caller, and refuses a controller.
pub(super) fn reader<T>(request: &tonic::Request<T>) -> Result<Reader, Status> {
    let identity = PeerIdentity::of(request)?;
    match identity.role {
        Role::User => Ok(Reader::User(actor_of(&identity))),
        Role::Admin => Ok(Reader::Admin),
        Role::Agent => agent(request).map(Reader::Agent),
        Role::Controller => Err(to_status(Error::denied(
            "controllers must read directly from stores",
        ))),
    }
}

impl Reader {
    pub const fn is_admin(&self) -> bool {
        matches!(self, Self::Admin)
    }

    /// The agent's name, if the reader is an agent.
    pub fn agent(&self) -> Option<&Name> {
        match self {
            Self::Admin | Self::User(_) => None,
            Self::Agent(agent) => Some(&agent.name),
        }
    }

    pub fn may_read(&self, view: &CatalogView, vault: VaultId) -> Result<bool> {
        match self {
            Self::Admin => Ok(true),
            Self::User(actor) => Ok(Scope::of(view, actor)?.has_vault(vault)),
            Self::Agent(agent) => Ok(view
                .agent(&agent.name)?
                .is_some_and(|known| known.has_vault(vault) && known.incarnation == agent.incarnation)),
        }
    }
}

impl Data {
    /// Returns the session that a call refers to, if it is open and its lease is valid.
    pub(super) async fn writable_session(
        &self,
        peer: &Agent,
        session_ref: Option<&pb::SessionRef>,
    ) -> Result<Session> {
        let session = self.referenced_session(peer, session_ref).await?;
        if session.state != SessionState::Open {
            return Err(session_ended_error(&session));
        }
        self.parts.leases.check(session.id)?;
        Ok(session)
    }

    /// Returns the session that a call refers to, whether open or not. It must belong to the caller, and the fence must
    /// match.
    pub(super) async fn referenced_session(
        &self,
        peer: &Agent,
        session_ref: Option<&pb::SessionRef>,
    ) -> Result<Session> {
        let session_ref =
            session_ref.ok_or_else(|| Error::invalid("the request does not specify a session"))?;
        let id: SessionId = wire::id(&session_ref.session)?;
        let unknown = || {
            Error::refused(
                ErrorKind::Fenced,
                format!("there is no session {id} with this fence; open a new one"),
            )
        };
        let mut view = self.parts.catalog.view();
        if view.applied_index() < session_ref.fence {
            // The fence is the log index at which the session was opened. Either this node has not applied that entry
            // yet, or the fence was never issued. A read confirmed by the leader tells which.
            view = self.parts.catalog.read().await?;
            if view.applied_index() < session_ref.fence {
                return Err(unknown());
            }
            self.parts
                .catalog
                .wait_applied(session_ref.fence, CATCH_UP_TIMEOUT)
                .await?;
        }
        let session = view.session(id)?.ok_or_else(unknown)?;
        if session.fence != session_ref.fence
            || session.agent != peer.name
            || session.incarnation != peer.incarnation
        {
            return Err(unknown());
        }
        Ok(session)
    }
}

/// The error for a session that has ended.
pub(super) fn session_ended_error(session: &Session) -> Error {
    Error::refused(
        ErrorKind::Fenced,
        format!(
            "session {} has ended ({}); open a new one",
            session.id, session.reason
        ),
    )
}
