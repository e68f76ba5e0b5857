//! The in-process AMQP connection through which a handler or a trace reaches its own node.
//!
//! It adapts [`leveret_client::amqp::Client`]: it logs in as the requesting user or as the broker,
//! decodes message properties, and puts one deadline on the whole HTTP request.

use std::time::Duration;

use leveret_amqp_codec::method::BasicPublish;
use leveret_amqp_codec::{BasicProperties, Method, ReplyCode};
use leveret_client::amqp::{self, Client};
use leveret_topology::INTERNAL_USER;
use tokio::io::DuplexStream;
use tokio::time::{Instant, timeout_at};

/// Timeout for all AMQP operations of one HTTP request together.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of the client's only channel.
const CHANNEL: u16 = 1;

/// Why the channel is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Closed {
    /// The broker closed the channel or the connection with this reply code and text.
    ByServer(u16, String),
    /// The connection ended, or the deadline passed.
    Lost,
}

impl Closed {
    /// The reply text without the reply code's name at its start.
    pub(crate) fn explanation(&self) -> &str {
        match self {
            Closed::ByServer(_, text) => text.split_once(" - ").map_or(text, |(_, why)| why),
            Closed::Lost => "the node did not answer in time",
        }
    }

    /// Whether the broker closed with this reply code.
    pub fn is(&self, code: ReplyCode) -> bool {
        matches!(self, Closed::ByServer(number, _) if *number == code.code())
    }
}

impl From<amqp::Closed> for Closed {
    fn from(closed: amqp::Closed) -> Closed {
        match closed {
            amqp::Closed::Refused(code, text) => Closed::ByServer(code, text),
            amqp::Closed::Lost(_) => Closed::Lost,
        }
    }
}

/// The identity under which a connection logs in.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Login<'a> {
    /// The broker itself, which has every permission.
    Broker,
    /// A user name and password.
    User(&'a str, &'a str),
}

/// A received message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Content {
    /// The decoded properties.
    pub properties: BasicProperties,
    /// The body.
    pub body: Vec<u8>,
}

/// An in-process AMQP connection with one channel and a deadline.
#[derive(Debug)]
pub struct Channel {
    client: Client,
    deadline: Option<Instant>,
}

/// Runs `work`, or fails with [`Closed::Lost`] at the deadline.
async fn before<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Result<T, Closed> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.map_err(|_| Closed::Lost),
        None => Ok(work.await),
    }
}

impl Channel {
    /// Connects to a virtual host and opens a channel. The [`REQUEST_TIMEOUT`] starts now. `dial`
    /// is told whether the connection is trusted.
    pub(crate) async fn connect(
        dial: &(dyn Fn(bool) -> DuplexStream + Sync),
        login: Login<'_>,
        vhost: &str,
    ) -> Result<Channel, Closed> {
        if amqp::short(vhost).is_err() {
            let text = "PRECONDITION_FAILED - a name is longer than 255 bytes".to_owned();
            return Err(Closed::ByServer(ReplyCode::PreconditionFailed.code(), text));
        }
        let (trusted, user, password) = match login {
            Login::Broker => (true, INTERNAL_USER, ""),
            Login::User(user, password) => (false, user, password),
        };
        let deadline = Some(Instant::now() + REQUEST_TIMEOUT);
        let stream = Box::new(dial(trusted));
        let opening = Client::open_in_process(stream, user, password, vhost);
        let client = before(deadline, opening).await??;
        Ok(Channel { client, deadline })
    }

    /// Removes the deadline, for a long-lived consumer.
    pub(crate) fn clear_deadline(&mut self) {
        self.deadline = None;
    }

    /// Sets the deadline to `timeout` from now.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.deadline = Some(Instant::now() + timeout);
    }

    /// Sends a method without waiting for a reply.
    ///
    /// # Errors
    /// None at present: [`Channel::next`] reports a closed connection or a missed deadline.
    pub async fn send(&mut self, method: impl Into<Method>) -> Result<(), Closed> {
        self.client.put(method);
        self.flush().await;
        Ok(())
    }

    /// Sends a method and waits for its reply.
    ///
    /// # Errors
    /// As [`Channel::next`].
    pub async fn call(
        &mut self,
        method: impl Into<Method>,
    ) -> Result<(Method, Option<Content>), Closed> {
        self.send(method).await?;
        self.next(CHANNEL).await
    }

    /// Publishes a message.
    ///
    /// # Errors
    /// As [`Channel::send`].
    pub async fn publish(
        &mut self,
        publish: BasicPublish,
        properties: &BasicProperties,
        body: &[u8],
    ) -> Result<(), Closed> {
        let mut encoded = Vec::new();
        properties.encode(&mut encoded);
        self.client.publish(publish, &encoded, body);
        self.flush().await;
        Ok(())
    }

    async fn flush(&mut self) {
        // The next read reports a missed deadline, unless the broker has sent a better reason.
        let _ = before(self.deadline, self.client.flush()).await;
    }

    /// Waits for the next method on `channel`; 0 is the connection.
    ///
    /// # Errors
    /// The broker closed the channel or the connection, or the deadline passed.
    pub async fn next(&mut self, channel: u16) -> Result<(Method, Option<Content>), Closed> {
        loop {
            let incoming = before(self.deadline, self.client.receive()).await??;
            if incoming.channel == channel {
                let content = incoming.content.map(|content| Content {
                    properties: BasicProperties::decode(&content.properties).unwrap_or_default(),
                    body: content.body,
                });
                return Ok((incoming.method, content));
            }
        }
    }

    /// Closes the connection, and waits until the broker has processed everything sent before.
    pub async fn close(self) {
        // The request has already succeeded, so a failure to close changes nothing.
        let _ = before(self.deadline, self.client.close_within(REQUEST_TIMEOUT)).await;
    }
}
