//! Messages by e-mail: plain text, handed to the user's own mail server.

use crate::{
    config::{Email, Tls},
    error::{SendError, ca_certificate_hint},
    message::Message,
    secret::{Hidden, Secret},
    wording::{self, Letter, Room},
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

/// Longest time for connecting to one address of the server; then the next one is tried.
const CONNECT: Duration = Duration::from_secs(10);
/// A mail that people still read, in bytes. Servers take megabytes.
const ROOM: usize = 200_000;
/// Longest text of a server that is told, in characters.
const ANSWER_MAX: usize = 300;

/// One attempt: where to, and what may not be told of it.
struct Attempt {
    server: String,
    hidden: Hidden,
}

pub(crate) async fn send(config: &Email, message: &Message) -> Result<(), SendError> {
    let (host, port) = config.server().map_err(SendError::never)?;
    let (from, to) = config.people().map_err(SendError::never)?;
    let mut attempt = Attempt {
        server: host.clone(),
        hidden: Hidden::default(),
    };
    let login = match (&config.user, &config.password_file) {
        (Some(user), Some(file)) => {
            let password = Secret::password(file).await?;
            // Some servers repeat what they did not understand, as they got it.
            attempt.hidden.add(password.expose());
            attempt.hidden.add(&BASE64.encode(password.expose()));
            attempt
                .hidden
                .add(&BASE64.encode(format!("\0{user}\0{}", password.expose())));
            Some(Credentials::new(user.clone(), password.expose().to_owned()))
        }
        _ => None,
    };
    let mail = compose(&from, &to, message)?;
    let name = ClientId::Domain(from.email.domain().to_owned());
    let mut line = attempt
        .connect((&host, port), config.tls(&host, port), &name)
        .await?;
    if let Some(login) = &login {
        const WAYS: &[Mechanism] = &[Mechanism::Plain, Mechanism::Login];
        if line.server_info().get_auth_mechanism(WAYS).is_none() {
            let why = format!("mail server {host} does not support password authentication on port {port}");
            return Err(SendError::never(why).hint("remove user and password_file, or try port 587 or 465"));
        }
        let answer = line.auth(WAYS, login).await;
        answer.map_err(|error| {
            attempt
                .failed("authentication failed", &error)
                .hint("check user and password_file; many providers require an \"app password\"")
        })?;
    }
    let refused = attempt.hand_over(&mut line, &from, &to, &mail).await?;
    // The mail is there, however the connection ends.
    let _ = line.quit().await;
    refused.map_or(Ok(()), |error| Err(error.but_reached_others()))
}

fn compose(from: &Mailbox, to: &[Mailbox], message: &Message) -> Result<Vec<u8>, SendError> {
    let room = Room {
        max: ROOM,
        cost: char::len_utf8,
        names: 50,
    };
    let letter = Letter::new(message, room);
    let mut mail = lettre::Message::builder()
        .from(from.clone())
        .subject(letter.subject.clone())
        .date(holdfast_core::now())
        .message_id(Some(format!("<{}@{}>", message.id(), from.email.domain())))
        .header(ContentType::TEXT_PLAIN)
        // So that nobody's holiday note answers (RFC 3834).
        .raw_header(HeaderValue::new(
            HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".into(),
        ));
    for person in to {
        mail = mail.to(person.clone());
    }
    match mail.body(format!("{}\n", letter.text())) {
        Ok(mail) => Ok(mail.formatted()),
        Err(error) => Err(SendError::never(format!("cannot compose the message: {error}"))),
    }
}

impl Attempt {
    async fn connect(
        &self,
        server: (&str, u16),
        tls: Tls,
        name: &ClientId,
    ) -> Result<AsyncSmtpConnection, SendError> {
        let parameters = match tls {
            Tls::None => None,
            Tls::Starttls | Tls::Implicit => {
                let parameters = TlsParameters::new(server.0.to_owned());
                Some(parameters.map_err(|error| self.failed("cannot set up TLS", &error))?)
            }
        };
        let (wrapped, later) = match tls {
            Tls::Implicit => (parameters, None),
            Tls::Starttls | Tls::None => (None, parameters),
        };
        let line = AsyncSmtpConnection::connect_tokio1(server, Some(CONNECT), name, wrapped, None);
        let mut line = line.await.map_err(|error| self.unreachable(server.1, &error))?;
        if let Some(parameters) = later {
            if !line.can_starttls() {
                let why = format!(
                    "{} does not offer encryption (STARTTLS) on port {}",
                    self.server, server.1
                );
                return Err(SendError::never(why)
                    .hint("try port 465, or set tls = \"none\" if the network is trusted"));
            }
            let encrypted = line.starttls(parameters, name).await;
            encrypted.map_err(|error| self.unreachable(server.1, &error))?;
        }
        Ok(line)
    }

    /// Hands the mail over for all whom the server accepts. Gives the error for the others: one who left may not keep it from the rest.
    async fn hand_over(
        &self,
        line: &mut AsyncSmtpConnection,
        from: &Mailbox,
        to: &[Mailbox],
        mail: &[u8],
    ) -> Result<Option<SendError>, SendError> {
        let sender = Mail::new(Some(from.email.clone()), Vec::new());
        let answer = line.command(sender).await;
        answer.map_err(|error| self.failed(&format!("rejected the sender {}", from.email), &error))?;
        let mut refused = Vec::new();
        for person in to {
            match line.command(Rcpt::new(person.email.clone(), Vec::new())).await {
                Ok(_) => {}
                Err(error) if error.status().is_some() => refused.push((&person.email, error)),
                Err(error) => return Err(self.failed("the connection was lost", &error)),
            }
        }
        let is_for_some = refused.len() < to.len();
        // A temporary refusal takes precedence, so that the caller retries.
        let telling = refused
            .iter()
            .position(|(_, error)| error.is_transient())
            .unwrap_or(0);
        let others = match refused.len() {
            0 | 1 => String::new(),
            more => format!(" and {} more", more - 1),
        };
        let refusal = refused.get(telling).map(|(who, error)| {
            let end = if is_for_some {
                "; all other recipients were accepted"
            } else {
                ""
            };
            let what = format!("rejected the recipient {who}{others}{end}");
            let deferred = refused.iter().filter(|(_, error)| error.is_transient());
            self.failed(&what, error)
                .hint("check `to`")
                .with_deferred(deferred.map(|(who, _)| who.to_string()).collect())
        });
        match refusal {
            Some(refusal) if !is_for_some => return Err(refusal),
            _ => {}
        }
        let not_taken = |error| self.failed("rejected the message", &error);
        line.command(Data).await.map_err(not_taken)?;
        line.message(mail).await.map_err(not_taken)?;
        Ok(refusal)
    }

    fn unreachable(&self, port: u16, error: &SmtpError) -> SendError {
        let hint = if let Some(hint) = ca_certificate_hint(&error.to_string()) {
            hint
        } else if error.to_string().contains("certificate") {
            "the name in `server` must match the server's certificate; if a private CA signed it, add that CA to \
             this machine's trust store"
        } else {
            "check `server`: port 465 uses implicit TLS, while ports 587 and 25 start unencrypted"
        };
        let error = self.failed(&format!("cannot connect on port {port}"), error);
        error.hint(hint)
    }

    /// The server's own words are in it, without what is secret.
    fn failed(&self, what: &str, error: &SmtpError) -> SendError {
        let room = Room {
            max: ANSWER_MAX,
            cost: |_| 1,
            names: 0,
        };
        let answer = room.cut(&wording::line(&self.hidden.hide(&error.to_string())));
        let why = format!("mail server {}: {what}: {answer}", self.server);
        if error.is_permanent() || error.is_client() {
            SendError::never(why)
        } else {
            SendError::soon(why)
        }
    }
}
