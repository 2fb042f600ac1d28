//! Sends notifications as plain-text email through the user's SMTP server.

use crate::{
    config::{Email, Tls},
    error::{SendError, ca_certificate_hint},
    message::Message,
    secret::{Redactor, Secret},
    wording::{self, RenderedMessage, TextBudget},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use lettre::{
    message::{
        Mailbox,
        header::{ContentType, HeaderName, HeaderValue},
    },
    transport::smtp::{
        Error as SmtpError,
        authentication::{Credentials, Mechanism},
        client::{AsyncSmtpConnection, TlsParameters},
        commands::{Data, Mail, Rcpt},
        extension::ClientId,
    },
};
use std::time::Duration;

/// Timeout for connecting to one of the server's addresses. The next one is then tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a mail's text in bytes. The limit is for readability; servers accept megabytes.
const TEXT_MAX: usize = 200_000;
/// Maximum number of characters of a server reply to quote in an error.
const REPLY_MAX: usize = 300;

/// One delivery attempt: the server's name, and the secrets to redact from errors.
struct Attempt {
    server: String,
    redactor: Redactor,
}

pub(crate) async fn send(config: &Email, message: &Message) -> Result<(), SendError> {
    let (host, port) = config.server().map_err(SendError::never)?;
    let (from, to) = config.mailboxes().map_err(SendError::never)?;
    let mut attempt = Attempt {
        server: host.clone(),
        redactor: Redactor::default(),
    };
    let password = match &config.password_file {
        Some(file) => Some(Secret::read_password(file).await?),
        None => config.password.clone(),
    };
    let credentials = match (&config.user, password) {
        (Some(user), Some(password)) => {
            // Some servers echo a command that they did not understand, including the encoded password.
            attempt.redactor.add(password.expose());
            attempt.redactor.add(&BASE64.encode(password.expose()));
            attempt
                .redactor
                .add(&BASE64.encode(format!("\0{user}\0{}", password.expose())));
            Some(Credentials::new(user.clone(), password.expose().to_owned()))
        }
        _ => None,
    };
    let mail = compose(&from, &to, message)?;
    let client_name = ClientId::Domain(from.email.domain().to_owned());
    let mut connection = attempt
        .connect(&host, port, config.tls(&host, port), &client_name)
        .await?;
    if let Some(credentials) = &credentials {
        const AUTH_MECHANISMS: &[Mechanism] = &[Mechanism::Plain, Mechanism::Login];
        if connection
            .server_info()
            .get_auth_mechanism(AUTH_MECHANISMS)
            .is_none()
        {
            let reason =
                format!("mail server {host} does not support password authentication on port {port}");
            return Err(
                SendError::never(reason).hint("remove user and password_file, or try port 587 or 465")
            );
        }
        let reply = connection.auth(AUTH_MECHANISMS, credentials).await;
        reply.map_err(|error| {
            attempt
                .smtp_error("authentication failed", &error)
                .hint("check user and password_file; many providers require an \"app password\"")
        })?;
    }
    let partial_refusal = attempt.submit(&mut connection, &from, &to, &mail).await?;
    // The mail has been accepted, so a failed `QUIT` does not matter.
    let _ = connection.quit().await;
    partial_refusal.map_or(Ok(()), |error| Err(error.partly_delivered()))
}

fn compose(from: &Mailbox, to: &[Mailbox], message: &Message) -> Result<Vec<u8>, SendError> {
    let budget = TextBudget {
        max: TEXT_MAX,
        cost: char::len_utf8,
        subjects_max: 50,
    };
    let rendered = RenderedMessage::new(message, budget);
    let mut mail = lettre::Message::builder()
        .from(from.clone())
        .subject(rendered.subject.clone())
        .date(holdfast_core::now())
        .message_id(Some(format!("<{}@{}>", message.id(), from.email.domain())))
        .header(ContentType::TEXT_PLAIN)
        // Suppress out-of-office replies (RFC 3834).
        .raw_header(HeaderValue::new(
            HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".into(),
        ));
    for recipient in to {
        mail = mail.to(recipient.clone());
    }
    match mail.body(format!("{}\n", rendered.text())) {
        Ok(mail) => Ok(mail.formatted()),
        Err(error) => Err(SendError::never(format!("cannot compose the message: {error}"))),
    }
}

impl Attempt {
    /// Connects and sets up TLS. `client_name` is sent in the `EHLO` greeting.
    async fn connect(
        &self,
        host: &str,
        port: u16,
        tls: Tls,
        client_name: &ClientId,
    ) -> Result<AsyncSmtpConnection, SendError> {
        let parameters = match tls {
            Tls::None => None,
            Tls::Starttls | Tls::Implicit => {
                let parameters = TlsParameters::new(host.to_owned());
                Some(parameters.map_err(|error| self.smtp_error("cannot set up TLS", &error))?)
            }
        };
        let (implicit_tls, starttls) = match tls {
            Tls::Implicit => (parameters, None),
            Tls::Starttls | Tls::None => (None, parameters),
        };
        let connection = AsyncSmtpConnection::connect_tokio1(
            (host, port),
            Some(CONNECT_TIMEOUT),
            client_name,
            implicit_tls,
            None,
        );
        let mut connection = connection
            .await
            .map_err(|error| self.connect_error(port, &error))?;
        if let Some(parameters) = starttls {
            if !connection.can_starttls() {
                let reason = format!(
                    "{} does not offer encryption (STARTTLS) on port {}",
                    self.server, port
                );
                return Err(SendError::never(reason)
                    .hint("try port 465, or set tls = \"none\" if the network is trusted"));
            }
            let encrypted = connection.starttls(parameters, client_name).await;
            encrypted.map_err(|error| self.connect_error(port, &error))?;
        }
        Ok(connection)
    }

    /// Submits the mail for all recipients that the server accepts, so that one invalid address does not block the
    /// others. Returns `Ok(None)` if all were accepted, `Ok(Some(error))` if the mail was sent but some were rejected,
    /// and `Err` if it was not sent.
    async fn submit(
        &self,
        connection: &mut AsyncSmtpConnection,
        from: &Mailbox,
        to: &[Mailbox],
        mail: &[u8],
    ) -> Result<Option<SendError>, SendError> {
        let sender = Mail::new(Some(from.email.clone()), Vec::new());
        let reply = connection.command(sender).await;
        reply.map_err(|error| self.smtp_error(&format!("rejected the sender {}", from.email), &error))?;
        let mut refused = Vec::new();
        for recipient in to {
            match connection
                .command(Rcpt::new(recipient.email.clone(), Vec::new()))
                .await
            {
                Ok(_) => {}
                Err(error) if error.status().is_some() => refused.push((&recipient.email, error)),
                Err(error) => return Err(self.smtp_error("the connection was lost", &error)),
            }
        }
        let is_any_accepted = refused.len() < to.len();
        // A temporary refusal takes precedence, so that the caller retries.
        let reported_index = refused
            .iter()
            .position(|(_, error)| error.is_transient())
            .unwrap_or(0);
        let others = match refused.len() {
            0 | 1 => String::new(),
            more => format!(" and {} more", more - 1),
        };
        let refusal = refused.get(reported_index).map(|(address, error)| {
            let suffix = if is_any_accepted {
                "; all other recipients were accepted"
            } else {
                ""
            };
            let context = format!("rejected the recipient {address}{others}{suffix}");
            let deferred = refused.iter().filter(|(_, error)| error.is_transient());
            self.smtp_error(&context, error)
                .hint("check `to`")
                .with_deferred(deferred.map(|(address, _)| address.to_string()).collect())
        });
        match refusal {
            // With no recipient left, there is nothing to send.
            Some(refusal) if !is_any_accepted => return Err(refusal),
            _ => {}
        }
        let message_rejected = |error| self.smtp_error("rejected the message", &error);
        connection.command(Data).await.map_err(message_rejected)?;
        connection.message(mail).await.map_err(message_rejected)?;
        Ok(refusal)
    }

    fn connect_error(&self, port: u16, error: &SmtpError) -> SendError {
        let hint = if let Some(hint) = ca_certificate_hint(&error.to_string()) {
            hint
        } else if error.to_string().contains("certificate") {
            "the name in `server` must match the server's certificate; if a private CA signed it, add that CA to \
             this machine's trust store"
        } else {
            "check `server`: port 465 uses implicit TLS, while ports 587 and 25 start unencrypted"
        };
        let error = self.smtp_error(&format!("cannot connect on port {port}"), error);
        error.hint(hint)
    }

    /// Builds an error that quotes the server's reply, with secrets redacted.
    fn smtp_error(&self, context: &str, error: &SmtpError) -> SendError {
        let budget = TextBudget::of_chars(REPLY_MAX);
        let reply = budget.truncate(&wording::sanitize_line(&self.redactor.redact(&error.to_string())));
        let reason = format!("mail server {}: {context}: {reply}", self.server);
        if error.is_permanent() || error.is_client() {
            SendError::never(reason)
        } else {
            SendError::soon(reason)
        }
    }
}
