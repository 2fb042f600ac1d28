//! The protocol between the agent and a restore process: length-prefixed Protocol Buffers messages.

use holdfast_core::{ErrorKind, Fault, Result, fault, limits::MESSAGE_MAX};
use holdfast_proto::v1::{JobOffer, SetLimits};
use prost::Message;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// A message from the agent. The first one carries the job, and later ones carry new limits. The end of the stream
/// cancels the restore.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(message, optional, tag = "1")]
    pub job: Option<JobRequest>,
    #[prost(message, optional, tag = "2")]
    pub limits: Option<SetLimits>,
}

/// The job to run. The response is any number of progress updates, followed by an update with the result.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct JobRequest {
    /// Identifies the requesting agent by its Holdfast cluster and its name.
    #[prost(string, tag = "1")]
    pub agent: String,
    /// The restore to run. If absent, the service removes the leftovers of earlier test restores.
    #[prost(message, optional, tag = "2")]
    pub offer: Option<JobOffer>,
    /// Instead, the service saves the host's inventory.
    #[prost(bool, tag = "3")]
    pub saves_inventory: bool,
}

/// Sends one message, preceded by its length as a big-endian `u32`.
pub(crate) async fn send(output: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> Result<()> {
    let len = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
    if len as usize > MESSAGE_MAX {
        return Err(protocol_error("a message is too long"));
    }
    let mut frame = len.to_be_bytes().to_vec();
    frame.extend(message.encode_to_vec());
    let sent = output.write_all(&frame).await;
    sent.map_err(|error| protocol_error(&error))
}

/// Receives one message. Returns `None` once the peer has closed the stream or exited.
pub(crate) async fn receive<T: Message + Default>(input: &mut (impl AsyncRead + Unpin)) -> Result<Option<T>> {
    let mut len = [0; 4];
    match input.read_exact(&mut len).await {
        Ok(_) => {}
        Err(error) if is_closed(&error) => return Ok(None),
        Err(error) => return Err(protocol_error(&error)),
    }
    let len = u32::from_be_bytes(len) as usize;
    if len > MESSAGE_MAX {
        return Err(protocol_error("the announced message is too long"));
    }
    let mut bytes = vec![0; len];
    match input.read_exact(&mut bytes).await {
        Ok(_) => {}
        Err(error) if is_closed(&error) => return Ok(None),
        Err(error) => return Err(protocol_error(&error)),
    }
    let message = T::decode(&*bytes).map_err(|error| protocol_error(&error))?;
    Ok(Some(message))
}

fn is_closed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
    )
}

fn protocol_error(reason: impl std::fmt::Display) -> Fault {
    fault::server(
        ErrorKind::Unavailable,
        "communicate between the agent and its restore service",
        reason,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncated_message_is_treated_as_end_of_stream() {
        let request = Request {
            job: Some(JobRequest {
                saves_inventory: false,
                agent: "web1".into(),
                offer: Some(JobOffer {
                    attempt: 3,
                    ..JobOffer::default()
                }),
            }),
            limits: None,
        };
        let (mut sender, mut receiver) = tokio::io::duplex(1024);
        send(&mut sender, &request).await.unwrap();
        assert_eq!(receive::<Request>(&mut receiver).await.unwrap(), Some(request));
        // Announce 9 bytes, but send only one.
        sender.write_all(&[0, 0, 0, 9, 1]).await.unwrap();
        drop(sender);
        assert_eq!(receive::<Request>(&mut receiver).await.unwrap(), None);
    }

    #[tokio::test]
    async fn announced_lengths_are_bounded() {
        let (mut sender, mut receiver) = tokio::io::duplex(1024);
        sender.write_all(&u32::MAX.to_be_bytes()).await.unwrap();
        assert!(receive::<Request>(&mut receiver).await.is_err());
    }
}
