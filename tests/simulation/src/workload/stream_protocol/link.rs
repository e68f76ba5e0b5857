//! A connection of the stream protocol, with timeouts.

use std::time::Duration;

use bytes::Bytes;
use leveret_client::StreamClient;
use leveret_client::amqp::uri::Uri;
use leveret_stream_codec::{Code, Request, Response, ResponseBody, ServerFrame};
use tokio::time::timeout;

use crate::network;
use crate::workload::Context;
use crate::workload::connection::REPLY_TIMEOUT_MS;
use crate::workload::topology::VHOST;
use crate::world::NodeIndex;

pub(super) type Result<T> = std::result::Result<T, String>;

pub(super) struct Link {
    pub cx: Context,
    pub node: NodeIndex,
    pub client: StreamClient,
    /// The faults had ended when it was opened.
    pub is_final: bool,
    leaves_ms: u64,
}

/// Parses a frame. One that ends the client's work is an error.
pub(super) fn parse(frame: &[u8]) -> Result<ServerFrame<'_>> {
    match ServerFrame::parse(frame).expect("a valid frame") {
        end @ (ServerFrame::Close { .. } | ServerFrame::MetadataUpdate { .. }) => {
            Err(format!("{end:?}"))
        }
        other => Ok(other),
    }
}

async fn within<T, E: ToString>(
    ms: u64,
    work: impl Future<Output = std::result::Result<T, E>>,
) -> Result<Option<T>> {
    let result = timeout(Duration::from_millis(ms), work)
        .await
        .ok()
        .transpose();
    result.map_err(|error| error.to_string())
}

impl Link {
    pub async fn open(cx: &Context) -> Result<Link> {
        let (node, is_final) = (cx.any_node(), cx.world.has_faults_ended());
        let uri = Uri::parse(&format!("amqp://guest:guest@{}:5552", network::ip(node)))
            .expect("a valid URI");
        let client = within(3000, StreamClient::connect(&uri, VHOST, "workload")).await?;
        cx.world
            .note(format_args!("a stream client goes to node {node}"));
        Ok(Link {
            cx: cx.clone(),
            node,
            client: client.ok_or("no handshake")?,
            is_final,
            leaves_ms: cx.now() + cx.skewed(300, 20_000),
        })
    }

    /// Whether the client keeps this connection for a further round.
    pub fn stays(&self) -> bool {
        self.cx.now() < self.leaves_ms && !self.cx.world.has_faults_ended()
    }

    /// Draws the time of the client's next action.
    pub fn next_action_ms(&self) -> u64 {
        self.cx.now() + self.cx.between(1, self.cx.longest_pause_ms())
    }

    pub async fn receive(&mut self, until_ms: u64) -> Result<Option<Bytes>> {
        within(
            until_ms.saturating_sub(self.cx.now()),
            self.client.next_frame(),
        )
        .await
    }

    /// Receives a frame that the broker owes.
    pub async fn expect(&mut self, what: &str) -> Result<Bytes> {
        self.receive(self.cx.now() + REPLY_TIMEOUT_MS)
            .await?
            .ok_or(format!("no {what}"))
    }

    pub async fn request(&mut self, request: Request<'_>) -> Result<Response> {
        let key = request.key();
        within(REPLY_TIMEOUT_MS, self.client.request(request))
            .await?
            .ok_or(format!("no reply to {key}"))
    }

    /// Sends a request that must succeed. Returns the number in its response, if there is one.
    pub async fn call(&mut self, request: Request<'_>) -> Result<Option<u64>> {
        let Response {
            key, code, body, ..
        } = self.request(request).await?;
        match (code, body) {
            (Code::OK, ResponseBody::Number(number)) => Ok(Some(number)),
            (Code::OK | Code::NO_OFFSET, _) => Ok(None),
            _ => Err(format!("{key} failed with {code}")),
        }
    }
}
