//! Test fixture: a small PKI, and a server that returns each caller's identity.

use holdfast_core::{ClusterId, Fault};
use holdfast_net::{
    Identity, Role,
    client::{ClientTls, ConnectOptions, Connection, connect},
    keys::TlsKey,
    pki::{IssuingCa, RootCa, TlsIdentity, verify::Authorizer},
    server::{PeerIdentity, Server, ServerHandle, ServerTls},
    status::from_status,
    trace,
};
use holdfast_proto::v1::{
    AgentMessage, ControllerMessage, JoinRequest, JoinResponse, RenewRequest, RenewResponse,
    agent_service_client::AgentServiceClient,
    agent_service_server::{AgentService, AgentServiceServer},
};
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming, service::Routes};

/// Generous timeout for conditions that the tests wait for.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Pki {
    pub cluster: ClusterId,
    pub root: RootCa,
    pub issuing: IssuingCa,
}

impl Pki {
    pub fn new() -> Self {
        // The CAs must be older than any certificate that the tests issue.
        let created_at = holdfast_core::now() - Duration::from_secs(500 * 24 * 3600);
        let cluster = ClusterId::generate();
        let root = RootCa::generate(cluster, created_at).unwrap();
        let issuing = root.make_issuing_ca(cluster, created_at).unwrap();
        Self {
            cluster,
            root,
            issuing,
        }
    }

    /// Returns the same CAs with a different cluster ID.
    pub fn of_another_cluster(&self) -> Self {
        let cluster = ClusterId::generate();
        let issuing = IssuingCa::from_parts(
            self.issuing.certificate().clone(),
            self.issuing.key().clone(),
            self.root.certificate().clone(),
            cluster,
        );
        Self {
            cluster,
            root: self.root.clone(),
            issuing: issuing.unwrap(),
        }
    }

    pub fn identity(&self, role: Role, name: &str) -> Identity {
        Identity {
            cluster: self.cluster,
            role,
            name: name.parse().unwrap(),
            incarnation: 1,
        }
    }

    pub fn issue_at(&self, role: Role, name: &str, now: SystemTime) -> TlsIdentity {
        let key = TlsKey::generate().unwrap();
        let request = key.certificate_request().unwrap();
        let identity = self.identity(role, name);
        let chain = match role {
            Role::Admin => self.root.issue_admin(&identity, &request, now),
            Role::Agent | Role::Controller | Role::User => self.issuing.issue(&identity, &request, now),
        };
        TlsIdentity::new(chain.unwrap(), key).unwrap()
    }

    pub fn issue(&self, role: Role, name: &str) -> TlsIdentity {
        self.issue_at(role, name, holdfast_core::now())
    }

    pub fn server_tls(&self) -> ServerTls {
        ServerTls {
            identity: self.issue(Role::Controller, "ctl1"),
            root: self.root.certificate().clone(),
        }
    }

    /// Connects with `identity` and returns the identity that the server sees.
    pub async fn call_as(&self, running: &RunningServer, identity: &TlsIdentity) -> Result<String, Fault> {
        let tls = ClientTls::new(identity, self.root.certificate()).unwrap();
        let connection = connect(
            std::slice::from_ref(&running.address),
            &tls,
            &ConnectOptions::default(),
        )
        .await?;
        who_am_i(connection).await
    }
}

/// Returns the caller's identity as the server sees it.
pub async fn who_am_i(connection: Connection) -> Result<String, Fault> {
    let answer = AgentServiceClient::new(connection)
        .renew(RenewRequest::default())
        .await
        .map_err(from_status)?;
    Ok(String::from_utf8(answer.into_inner().chain_der[0].to_vec()).unwrap())
}

pub struct RunningServer {
    pub address: String,
    pub handle: ServerHandle,
    pub stop: CancellationToken,
    pub task: JoinHandle<()>,
}

pub async fn serve(pki: &Pki, authorizer: Arc<dyn Authorizer>) -> RunningServer {
    let server = Server::bind("127.0.0.1:0", &pki.server_tls(), authorizer)
        .await
        .unwrap();
    let address = server.local_addr().unwrap().to_string();
    let (handle, stop) = (server.handle(), CancellationToken::new());
    let routes = Routes::new(AgentServiceServer::new(EchoService));
    let task = tokio::spawn(server.serve(routes, stop.clone()));
    RunningServer {
        address,
        handle,
        stop,
        task,
    }
}

/// A service that echoes the caller's identity and trace context.
struct EchoService;

#[tonic::async_trait]
impl AgentService for EchoService {
    type ControlStream = ReceiverStream<Result<ControllerMessage, Status>>;

    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Ok(Response::new(JoinResponse {
            vault_name: "joined".into(),
            ..JoinResponse::default()
        }))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        let identity = PeerIdentity::of(&request)?.to_string();
        // The certificate chain field carries the two echoed values instead.
        let chain_der = vec![identity.into(), trace::current_traceparent().into()];
        Ok(Response::new(RenewResponse { chain_der }))
    }

    /// Sends one message and then keeps the stream open until the client closes it.
    async fn control(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let (sender, receiver) = mpsc::channel(1);
        let mut incoming = request.into_inner();
        tokio::spawn(async move {
            let _ = sender.send(Ok(ControllerMessage::default())).await;
            while let Ok(Some(_)) = incoming.message().await {}
            drop(sender);
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}
