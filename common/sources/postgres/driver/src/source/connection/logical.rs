//! Connections to the server of a `[postgres_dump.NAME]` section, for logical decoding and the queries that go with it.

use super::{
    READ_LEN, ReplicationConnection, connection_error, failure, observer::advance_messages, server_error,
    unavailable, wait_for_shutdown, with_timeout,
};
use crate::config::ServerSettings;
use bytes::{Buf as _, Bytes, BytesMut};
use holdfast_core::{ErrorKind, Fault, Result, fault};
use holdfast_dump::{Server, Tls, changes::CHANGE_LEN_MAX};
use holdfast_net::client::database_tls;
use holdfast_postgres::{Lsn, ServerIdentity, ServerMessage};
use rustls::{
    DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _};
use std::{sync::Arc, time::Duration};
use tokio::io::AsyncReadExt as _;

/// Overrides the settings of the server, the database and the role. The first six determine how values are printed,
/// and match those of a dump. The last three release a shutdown, a temporary slot or a snapshot if the agent freezes.
const OPTIONS: &str = "-c DateStyle=ISO -c IntervalStyle=postgres -c extra_float_digits=3 -c bytea_output=hex \
    -c lc_monetary=C -c TimeZone=UTC -c search_path=pg_catalog -c quote_all_identifiers=off -c client_encoding=UTF8 \
    -c standard_conforming_strings=on -c default_transaction_isolation=read\\ committed -c lock_timeout=0 -c jit=off \
    -c max_parallel_workers_per_gather=0 -c synchronous_commit=local \
    -c statement_timeout=1min -c wal_sender_timeout=10s -c idle_in_transaction_session_timeout=10min";
/// Sets what older servers do not know, and would refuse at login.
const NEWER_OPTIONS: &str = "SELECT set_config(name, value, false) FROM pg_settings \
    JOIN (VALUES ('transaction_timeout', '0'), ('idle_session_timeout', '5min')) t (name, value) USING (name)";
/// Timeout for a statement. It exceeds `statement_timeout`, which does not apply to replication commands.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(90);
/// The length of the type, the length, the kind, two positions and the time that precede a plugin's output.
const OUTPUT_HEADER_LEN: usize = 30;
/// How much of a message is kept if it is too long.
const TRUNCATED_LEN: usize = 64 << 10;

/// A connection to one database. It has the TLS rules of a dump.
pub struct LogicalConnection {
    inner: ReplicationConnection,
    settings: ServerSettings,
    /// The number of bytes of a truncated message that have yet to be discarded.
    excess: usize,
}

impl LogicalConnection {
    /// Connects to a WAL sender, or else to an ordinary backend.
    pub async fn connect(server: &Server, database: &str, is_wal_sender: bool) -> Result<Self> {
        let settings = settings_of(server)?;
        let replication = if is_wal_sender { "database" } else { "false" };
        let inner = ReplicationConnection::open(&settings, "holdfast", replication, Some(database)).await?;
        let mut this = Self {
            inner,
            settings,
            excess: 0,
        };
        this.row(NEWER_OPTIONS).await?;
        Ok(this)
    }

    /// Runs `IDENTIFY_SYSTEM`.
    pub async fn identify(&mut self) -> Result<ServerIdentity> {
        self.inner.identify().await
    }

    /// Runs statements or a replication command, and returns the last row. NULL is returned as empty text.
    ///
    /// # Errors
    /// The server's error. After a timeout, the statement is cancelled and the connection is closed.
    pub async fn row(&mut self, sql: &str) -> Result<Vec<String>> {
        if let Ok(result) = tokio::time::timeout(STATEMENT_TIMEOUT, self.run(sql)).await {
            return result;
        }
        self.inner.cancel(&self.settings).await;
        self.close().await;
        Err(failure(ErrorKind::Timeout, "the server did not respond in time"))
    }

    async fn run(&mut self, sql: &str) -> Result<Vec<String>> {
        self.inner.query(sql).await?;
        let mut result = Ok(Vec::new());
        loop {
            let Some((message, _)) = self.buffered_message() else {
                match self.fill().await {
                    Ok(()) => continue,
                    // A fatal error explains why the connection was closed.
                    Err(error) => return result.and(Err(error)),
                }
            };
            match message.first() {
                Some(b'D') => {
                    let too_long = || failure(ErrorKind::TooLarge, "the server's answer is too long");
                    result = columns(&message).ok_or_else(too_long);
                }
                Some(b'E') => result = Err(error_of(&message)),
                Some(b'Z') => return result,
                _ => {}
            }
        }
    }

    /// Sends `START_REPLICATION`. The server's answer arrives through [`Self::next_output`].
    pub async fn start(&mut self, slot: &str, from: Lsn, options: &str) -> Result<()> {
        let command = format!("START_REPLICATION SLOT {slot} LOGICAL {from} ({options})");
        self.inner.query(&command).await
    }

    /// The plugin's next message that [`Self::fill`] has read: its position, its text, and whether the text is complete.
    /// Only the beginning of a text longer than [`CHANGE_LEN_MAX`] is returned.
    pub fn next_output(&mut self) -> Result<Option<(Lsn, Bytes, bool)>> {
        while let Some((mut message, is_complete)) = self.buffered_message() {
            match message[..] {
                [b'd', _, _, _, _, b'w', a, b, c, d, e, f, g, h, ..]
                    if message.len() >= OUTPUT_HEADER_LEN =>
                {
                    message.advance(OUTPUT_HEADER_LEN);
                    let lsn = Lsn(u64::from_be_bytes([a, b, c, d, e, f, g, h]));
                    return Ok(Some((lsn, message, is_complete)));
                }
                // A keepalive, the start of the stream, a notice or a changed setting.
                [b'd', _, _, _, _, b'k', ..] | [b'W' | b'N' | b'S', ..] => {}
                [b'E', ..] => return Err(error_of(&message)),
                _ => return Err(unavailable("the server ended the stream")),
            }
        }
        Ok(None)
    }

    /// Waits for more input. Cancel-safe.
    pub async fn fill(&mut self) -> Result<()> {
        let input = &mut self.inner.input;
        if input.capacity() == input.len() {
            input.reserve(READ_LEN);
        }
        match self
            .inner
            .socket
            .read_buf(input)
            .await
            .map_err(connection_error)?
        {
            0 => Err(unavailable("the server closed the connection")),
            _ => Ok(()),
        }
    }

    /// Waits until the server closes an idle connection. Cancel-safe.
    pub async fn closed(&mut self) -> Fault {
        loop {
            match self.buffered_message() {
                Some((message, _)) if message.starts_with(b"E") => return error_of(&message),
                Some(_) => {}
                None => {
                    if let Err(error) = self.fill().await {
                        return error;
                    }
                }
            }
        }
    }

    /// Returns a future that completes when the server has begun a smart shutdown, which waits for this connection.
    pub fn shutdown(&self, database: &str) -> impl Future<Output = Fault> + use<> {
        let (settings, database) = (self.settings.clone(), database.to_owned());
        async move { wait_for_shutdown(&settings, Some(&database)).await }
    }

    /// Tells the server that the transactions up to `durable` are stored; zero only keeps the connection alive. The
    /// flush position is withdrawn at once, so that the connection does not keep the place of a synchronous standby.
    pub async fn confirm(&mut self, durable: Lsn) -> Result<()> {
        with_timeout(self.inner.send(&advance_messages(durable))).await
    }

    /// Ends the connection, which drops its temporary slots.
    pub async fn close(&mut self) {
        self.inner.close().await;
        self.inner.input = BytesMut::new();
    }

    /// The next message that has arrived, and whether it is complete.
    fn buffered_message(&mut self) -> Option<(Bytes, bool)> {
        let input = &mut self.inner.input;
        let discarded = self.excess.min(input.len());
        input.advance(discarded);
        self.excess -= discarded;
        let [_, length @ ..] = *input.first_chunk::<5>()?;
        // The length counts itself, but not the type.
        let len = (u32::from_be_bytes(length) as usize).saturating_add(1);
        let kept = if len > OUTPUT_HEADER_LEN + CHANGE_LEN_MAX {
            TRUNCATED_LEN
        } else {
            len
        };
        if input.len() < kept {
            input.reserve(kept - input.len());
            return None;
        }
        self.excess = len - kept;
        let message = input.split_to(kept).freeze();
        if kept > READ_LEN {
            // Let the large allocation be freed with the message.
            *input = BytesMut::from(&input[..]);
        }
        Some((message, kept == len))
    }
}

/// Parses a `DataRow`, which may be longer than [`ServerMessage`] permits.
fn columns(message: &[u8]) -> Option<Vec<String>> {
    let (count, mut rest) = message.get(5..)?.split_first_chunk()?;
    let mut columns = Vec::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let (len, tail) = rest.split_first_chunk()?;
        let (value, tail) = tail.split_at_checked(usize::try_from(i32::from_be_bytes(*len)).unwrap_or(0))?;
        columns.push(String::from_utf8_lossy(value).into_owned());
        rest = tail;
    }
    Some(columns)
}

fn error_of(message: &[u8]) -> Fault {
    match ServerMessage::parse(message) {
        Ok(ServerMessage::Error { code, text }) => server_error(&code, text),
        _ => unavailable("the server reported an unreadable error"),
    }
}

fn settings_of(server: &Server) -> Result<ServerSettings> {
    let (host, port) = server.host_and_port();
    let mut login = tokio_postgres::Config::new();
    login
        .host(host.as_str())
        .port(port)
        .user(server.user.as_str())
        .options(OPTIONS);
    if let Some(address) = server.hostaddr() {
        login.hostaddr(address);
    }
    if let Some(password) = server.password()? {
        login.password(password);
    }
    let mut settings = ServerSettings::from(login);
    if server.tls() == Tls::Disabled {
        return Ok(settings);
    }
    let (config, ca_file) = (server.config(), server.ca_file());
    let identity = config
        .tls_cert_file
        .as_deref()
        .zip(config.tls_key_file.as_deref());
    let mut tls = database_tls::load(ca_file.as_deref(), identity).map_err(fault::invalid)?;
    if let (Tls::VerifyCa, Some(ca_file)) = (server.tls(), ca_file) {
        let mut roots = RootCertStore::empty();
        let certificates = CertificateDer::pem_file_iter(ca_file).map_err(fault::invalid)?;
        roots.add_parsable_certificates(certificates.map_while(std::result::Result::ok));
        let algorithms = tls.crypto_provider().signature_verification_algorithms;
        let verifier = Arc::new(AnyName { roots, algorithms });
        Arc::make_mut(&mut tls)
            .dangerous()
            .set_certificate_verifier(verifier);
    }
    settings.tls = Some(tls);
    Ok(settings)
}

/// Implements `sslmode=verify-ca`: verifies the chain of a certificate, but not its name.
#[derive(Debug)]
struct AnyName {
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

type Verified<T> = std::result::Result<T, rustls::Error>;

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Verified<ServerCertVerified> {
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(certificate)?,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Verified<HandshakeSignatureValid> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
