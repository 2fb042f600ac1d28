//! Local HTTP and SMTP servers that record what they receive.

use std::net::SocketAddr;
use tokio::{
    io::{
        AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
        BufReader,
    },
    net::TcpListener,
    sync::mpsc,
};

/// A running test server: its address, and the requests that it has received, in order.
pub struct Receiver {
    pub address: SocketAddr,
    pub received: mpsc::Receiver<Received>,
}

/// An HTTP request, or a mail with its SMTP commands.
#[derive(Debug)]
pub struct Received {
    /// The request line and headers, or the SMTP commands.
    pub head: String,
    pub body: String,
}

impl Received {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap()
    }

    pub fn header(&self, name: &str) -> &str {
        let is_wanted = |is_wanted: &'_ str| is_wanted.to_ascii_lowercase().starts_with(&format!("{name}: "));
        let found = self.head.lines().find(|text| is_wanted(text));
        &found.unwrap_or_else(|| panic!("{name} is missing: {}", self.head))[name.len() + 2..]
    }
}

impl Receiver {
    pub async fn next(&mut self) -> Received {
        self.received.recv().await.unwrap()
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

/// Starts an HTTP server that answers every request with `status` (which may include headers) and the body `text`.
pub async fn http(status: &str, text: &str) -> Receiver {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, received) = mpsc::channel(16);
    let answer = answer(status, text);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            answer_http(stream, &answer, &sender).await;
        }
    });
    Receiver { address, received }
}

pub fn answer(status: &str, text: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{text}",
        text.len()
    )
}

pub async fn answer_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    answer: &str,
    received: &mpsc::Sender<Received>,
) {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await.unwrap_or_default() == 0 {
            return;
        }
    }
    let length = head.to_ascii_lowercase();
    let length = length
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.unwrap();
    let body = String::from_utf8(body).unwrap();
    received.send(Received { head, body }).await.unwrap();
    stream.write_all(answer.as_bytes()).await.unwrap();
    let _ = stream.shutdown().await;
}

/// Starts an SMTP server. `answers` overrides the reply to commands that start with a given prefix. The prefix `.`
/// selects the reply to the end of the mail's data.
pub async fn smtp(answers: &'static [(&'static str, &'static str)]) -> Receiver {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, received) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            stream.write_all(b"220 test\r\n").await.unwrap();
            let received = serve_smtp(&mut stream, answers).await;
            sender.send(received).await.unwrap();
        }
    });
    Receiver { address, received }
}

/// Serves one SMTP connection after the greeting, until it closes or the client sends `STARTTLS`.
pub async fn serve_smtp(
    stream: &mut (impl AsyncBufRead + AsyncWrite + Unpin),
    answers: &[(&str, &str)],
) -> Received {
    let (mut head, mut body) = (String::new(), String::new());
    loop {
        let mut command = String::new();
        if stream.read_line(&mut command).await.unwrap_or_default() == 0 {
            return Received { head, body };
        }
        head.push_str(&command);
        let custom = answers.iter().find(|(prefix, _)| command.starts_with(prefix));
        let answer = match custom {
            Some((_, answer)) => answer,
            None if command.starts_with("EHLO") => "250-test\r\n250 AUTH PLAIN LOGIN",
            None if command.starts_with("DATA") => "354 go on",
            None if command.starts_with("QUIT") => "221 bye",
            None => "250 ok",
        };
        stream
            .write_all(format!("{answer}\r\n").as_bytes())
            .await
            .unwrap();
        stream.flush().await.unwrap();
        if answer.starts_with("354") {
            while !body.ends_with("\r\n.\r\n") {
                assert_ne!(stream.read_line(&mut body).await.unwrap(), 0, "{body}");
            }
            let stored = answers
                .iter()
                .find(|(prefix, _)| *prefix == ".")
                .map_or("250 stored", |(_, answer)| answer);
            stream
                .write_all(format!("{stored}\r\n").as_bytes())
                .await
                .unwrap();
            stream.flush().await.unwrap();
        }
        if command.starts_with("STARTTLS") {
            return Received { head, body };
        }
    }
}
