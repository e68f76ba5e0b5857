//! A client's connection: the product's AMQP client with timeouts, and its record in the history.

use std::collections::VecDeque;
use std::time::Duration;

use leveret_amqp_codec::method::{
    BasicPublish, ConfirmSelect, ConnectionClose, ConnectionOpen, QueueDeclare, QueueDeclareOk,
};
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_client::amqp::uri::Mechanism;
use leveret_client::amqp::{Client, Closed, Content, Incoming, Login};
use tokio::time::timeout;

use super::dialect::{Dialect, Translated};
use super::methods::short;
use super::topology::Address;
use super::{Context, content};
use crate::checks::{ConnectionId, ConnectionRecord};
use crate::network;
use crate::world::NodeIndex;

pub(super) type Result<T> = std::result::Result<T, Closed>;

/// A client gives up a connection that owes it a reply for this long.
pub(super) const REPLY_TIMEOUT_MS: u64 = 8000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

enum Link {
    Amqp(Box<Client>),
    Other(Translated),
}

pub(crate) fn login(vhost: &str) -> Login<'_> {
    Login {
        user: "guest",
        password: "guest",
        mechanisms: &[Mechanism::Plain],
        vhost,
        name: "workload",
        heartbeat_s: 0,
        frame_max: 0,
        channel_max: 0,
    }
}

pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) node: NodeIndex,
    pub(super) remote_end: network::RemoteEnd,
    cx: Context,
    client: Link,
    /// Deliveries and cancels that arrived during a call, with their times of arrival.
    pub(super) deferred: VecDeque<(u64, Incoming)>,
    has_confirms: bool,
}

impl Connection {
    pub(super) async fn open(cx: &Context, node: NodeIndex, vhost: &str) -> Result<Connection> {
        Self::open_with(cx, node, vhost, None).await
    }

    /// Opens a connection in `dialect`, or else in AMQP 0-9-1.
    pub(super) async fn open_with(
        cx: &Context,
        node: NodeIndex,
        vhost: &str,
        dialect: Option<Box<dyn Dialect>>,
    ) -> Result<Connection> {
        Self::open_as(cx, node, vhost, login(vhost).name, dialect).await
    }

    /// Like [`Self::open_with`], with this `connection_name`.
    pub(super) async fn open_as(
        cx: &Context,
        node: NodeIndex,
        vhost: &str,
        name: &str,
        dialect: Option<Box<dyn Dialect>>,
    ) -> Result<Connection> {
        let login = Login {
            name,
            ..login(vhost)
        };
        let open = async {
            let lost = |error: std::io::Error| Closed::Lost(error.to_string());
            let Some(mut dialect) = dialect else {
                let stream = cx.world.connect(node).await.map_err(lost)?;
                let remote_end = stream.remote_end();
                let client = Client::open(Box::new(stream), &login).await?;
                return Ok((Link::Amqp(Box::new(client)), remote_end));
            };
            let address = std::net::SocketAddr::new(network::ip(node), dialect.port());
            cx.world
                .note(format_args!("a client connects to {address}"));
            let stream = network::connect(address).await.map_err(lost)?;
            let remote_end = stream.remote_end();
            let (input, mut output) = (Vec::new(), Vec::new());
            let open = ConnectionOpen {
                virtual_host: short(vhost),
                ..Default::default()
            };
            dialect.send(open.into(), &mut output);
            let mut client = Translated {
                dialect,
                stream,
                input,
                output,
            };
            client
                .receive()
                .await
                .map(|_| (Link::Other(client), remote_end))
        };
        let opened_ms = cx.now();
        let (client, remote_end) = timeout(CONNECT_TIMEOUT, open)
            .await
            .map_err(|_| Closed::Lost("timed out connecting".to_owned()))??;
        let id = cx.history().connections.len();
        cx.history().connections.push(ConnectionRecord {
            node,
            opened_ms,
            ..Default::default()
        });
        cx.world
            .note(format_args!("connection {id} is open to node {node}"));
        Ok(Connection {
            id,
            node,
            remote_end,
            cx: cx.clone(),
            client,
            deferred: VecDeque::new(),
            has_confirms: false,
        })
    }

    pub(super) fn is_translated(&self) -> bool {
        matches!(self.client, Link::Other(_))
    }

    pub(super) fn send(&mut self, method: impl Into<Method>) {
        match &mut self.client {
            Link::Amqp(client) => client.put(method),
            Link::Other(it) => it.dialect.send(method.into(), &mut it.output),
        }
    }

    pub(super) fn publish(&mut self, to: &Address, content: &Content, mandatory: bool) {
        let publish = BasicPublish {
            exchange: short(&to.exchange),
            routing_key: short(&to.key),
            mandatory,
            ..Default::default()
        };
        match &mut self.client {
            Link::Amqp(client) => client.publish(publish, &content.properties, &content.body),
            Link::Other(it) => it.dialect.publish(to, content, &mut it.output),
        }
    }

    /// Records that the broker ended the connection or did not reply. The callers judge 404 and 406.
    pub(super) fn failed(&self, error: Closed) -> Closed {
        self.cx
            .world
            .note(format_args!("connection {}: {error}", self.id));
        if !error.is(ReplyCode::NotFound) && !error.is(ReplyCode::PreconditionFailed) {
            self.cx.history().connections[self.id].failure =
                Some((self.cx.now(), error.to_string()));
        }
        error
    }

    /// Writes the queued output, and returns the next method that arrives before `until_ms`.
    pub(super) async fn receive(&mut self, until_ms: u64) -> Result<Option<Incoming>> {
        let wait = Duration::from_millis(until_ms.saturating_sub(self.cx.now()));
        let next = async {
            match &mut self.client {
                Link::Amqp(client) => client.receive().await,
                Link::Other(it) => it.receive().await,
            }
        };
        let received = timeout(wait, next).await.ok().transpose();
        received.map_err(|error| self.failed(error))
    }

    async fn reply(&mut self, request: &str) -> Result<Incoming> {
        let until_ms = self.cx.now() + REPLY_TIMEOUT_MS;
        while let Some(incoming) = self.receive(until_ms).await? {
            match incoming.method {
                Method::BasicDeliver(_) | Method::BasicCancel(_) => {
                    self.deferred.push_back((self.cx.now(), incoming))
                }
                _ => return Ok(incoming),
            }
        }
        Err(self.failed(Closed::Lost(format!("no reply to {request}"))))
    }

    pub(super) async fn call(&mut self, method: impl Into<Method>) -> Result<Incoming> {
        let method = method.into();
        let name = method.name();
        self.send(method);
        self.reply(name).await
    }

    /// Calls a method that may close the channel with `code`. Returns whether it succeeded.
    pub(super) async fn try_call(
        &mut self,
        method: impl Into<Method>,
        code: ReplyCode,
    ) -> Result<bool> {
        match self.call(method).await {
            Err(error) if error.is(code) => self.reopen_channel().await.map(|()| false),
            result => result.map(|_| true),
        }
    }

    pub(super) async fn reopen_channel(&mut self) -> Result<()> {
        self.has_confirms = false;
        self.call(leveret_amqp_codec::method::ChannelOpen::default())
            .await
            .map(drop)
    }

    pub(super) async fn counts(&mut self, queue: &str) -> Result<QueueDeclareOk> {
        let declare = QueueDeclare {
            queue: short(queue),
            passive: true,
            ..Default::default()
        };
        match self.call(declare).await?.method {
            Method::QueueDeclareOk(counts) => Ok(counts),
            other => panic!("{other:?} is no reply to queue.declare"),
        }
    }

    pub(super) async fn has_queue(&mut self, queue: &str) -> Result<bool> {
        let declare = QueueDeclare {
            queue: short(queue),
            passive: true,
            ..Default::default()
        };
        self.try_call(declare, ReplyCode::NotFound).await
    }

    /// Publishes a probe. Returns whether it was routed, or `None` if it was nacked.
    pub(super) async fn probe(&mut self, to: &Address) -> Result<Option<bool>> {
        self.confirm(to, &content::probe()).await
    }

    /// Like [`Self::probe`], with any message.
    pub(super) async fn confirm(
        &mut self,
        to: &Address,
        message: &Content,
    ) -> Result<Option<bool>> {
        if !std::mem::replace(&mut self.has_confirms, true) {
            self.send(ConfirmSelect { no_wait: true });
        }
        self.publish(to, message, true);
        match self.reply("basic.publish").await?.method {
            Method::BasicAck(_) => Ok(Some(true)),
            Method::BasicNack(_) => Ok(None),
            Method::BasicReturn(_) => self.reply("basic.publish").await.map(|_| Some(false)),
            other => panic!("{other:?} is no reply to basic.publish"),
        }
    }

    /// Closes the connection in order, which proves that the node has read all acks.
    pub(super) async fn close(&mut self) -> Result<()> {
        self.record_end();
        let Link::Amqp(client) = &mut self.client else {
            let kept = self.deferred.len();
            let closed = self.call(ConnectionClose::default()).await;
            self.deferred.truncate(kept);
            self.cx.history().connections[self.id].is_closed_in_order = closed.is_ok();
            return closed.map(drop);
        };
        let client = std::mem::replace(&mut **client, Client::over(Box::new(tokio::io::empty())));
        let closed = client
            .close_within(Duration::from_millis(REPLY_TIMEOUT_MS))
            .await;
        self.cx.history().connections[self.id].is_closed_in_order = closed.is_ok();
        closed.map_err(|error| self.failed(error))
    }

    fn record_end(&self) {
        self.cx.history().connections[self.id]
            .ended_ms
            .get_or_insert(self.cx.now());
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.record_end();
    }
}
