//! A connection of MQTT, packet by packet.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::network;
use crate::world::NodeIndex;

pub(super) const CONNACK: u8 = 0x20;
pub(super) const PUBLISH: u8 = 0x30;
pub(super) const PUBACK: u8 = 0x40;
pub(super) const PUBREC: u8 = 0x50;
pub(super) const PUBREL: u8 = 0x62;
pub(super) const PUBCOMP: u8 = 0x70;
pub(super) const SUBSCRIBE: u8 = 0x82;
pub(super) const SUBACK: u8 = 0x90;
pub(super) const PINGREQ: u8 = 0xc0;
pub(super) const PINGRESP: u8 = 0xd0;
pub(super) const DISCONNECT: u8 = 0xe0;
pub(super) const DUP: u8 = 0x08;

/// The first byte and the body.
pub(super) type Packet = (u8, Vec<u8>);

pub(super) struct Link {
    stream: network::Stream,
    input: Vec<u8>,
    output: Vec<u8>,
}

pub(super) fn text(text: &str) -> Vec<u8> {
    [&[0, text.len() as u8], text.as_bytes()].concat()
}

impl Link {
    pub(super) async fn connect(node: NodeIndex) -> Result<Link, String> {
        let connect = network::connect(std::net::SocketAddr::new(network::ip(node), 1883));
        let stream = timeout(Duration::from_secs(2), connect)
            .await
            .map_err(|it| it.to_string())?;
        Ok(Link {
            stream: stream.map_err(|it| it.to_string())?,
            input: Vec::new(),
            output: Vec::new(),
        })
    }

    /// Asks for a persistent session of version 3.1.1, with a will of QoS 2 for the topic `w`.
    pub(super) async fn open(node: NodeIndex, client_id: &str, will: &str) -> Result<Link, String> {
        let mut link = Link::connect(node).await?;
        let payload = [client_id, "w", will, "guest", "guest"].map(text).concat();
        link.send(0x10, &[&text("MQTT"), &[4, 0xd4, 0, 0], &payload]);
        Ok(link)
    }

    /// All packets of the workload are shorter than 128 bytes.
    pub(super) fn send(&mut self, first: u8, parts: &[&[u8]]) {
        let body = parts.concat();
        self.output
            .extend([first, body.len() as u8].into_iter().chain(body));
    }

    /// Writes the queued output, and returns the next packet that arrives in time.
    pub(super) async fn receive(&mut self, wait_ms: u64) -> Result<Option<Packet>, String> {
        let next = async {
            loop {
                if let [first, length, rest @ ..] = &self.input[..]
                    && let Some(body) = rest.get(..usize::from(*length))
                {
                    let packet = (*first, body.to_vec());
                    self.input.drain(..2 + packet.1.len());
                    return Ok(packet);
                }
                self.input.reserve(4096);
                let moved = if self.output.is_empty() {
                    self.stream.read_buf(&mut self.input).await
                } else {
                    self.stream
                        .write(&self.output)
                        .await
                        .inspect(|count| drop(self.output.drain(..*count)))
                };
                if moved.map_err(|it| it.to_string())? == 0 {
                    return Err("the broker closed the socket".to_owned());
                }
            }
        };
        timeout(Duration::from_millis(wait_ms), next)
            .await
            .ok()
            .transpose()
    }
}
