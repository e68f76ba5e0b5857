//! A client of another protocol, behind the methods of AMQP 0-9-1. The same publishers, consumers
//! and checks therefore cover every protocol.

use leveret_amqp_codec::Method;
use leveret_client::amqp::{Closed, Content, Incoming};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::connection::Result;
use super::topology::Address;
use crate::network;

/// Translates between methods and a protocol's bytes. A connection starts with `connection.open`
/// and ends with `connection.close`, and each needs a reply.
pub(super) trait Dialect {
    fn port(&self) -> u16;

    fn send(&mut self, method: Method, out: &mut Vec<u8>);

    fn publish(&mut self, to: &Address, content: &Content, out: &mut Vec<u8>);

    /// Returns the next method, and removes its bytes from `input`. `None` asks for more input.
    fn decode(&mut self, input: &mut Vec<u8>, out: &mut Vec<u8>) -> Result<Option<Incoming>>;
}

/// A socket that speaks a dialect.
pub(super) struct Translated {
    pub(super) dialect: Box<dyn Dialect>,
    pub(super) stream: network::Stream,
    pub(super) input: Vec<u8>,
    pub(super) output: Vec<u8>,
}

impl Translated {
    /// Writes the queued output, and returns the next method. It is safe to cancel.
    pub(super) async fn receive(&mut self) -> Result<Incoming> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        loop {
            if let Some(incoming) = self.dialect.decode(&mut self.input, &mut self.output)? {
                return Ok(incoming);
            }
            self.input.reserve(16 << 10);
            let moved = tokio::select! {
                biased;
                written = writer.write(&self.output), if !self.output.is_empty() => {
                    written.inspect(|count| drop(self.output.drain(..*count)))
                }
                read = reader.read_buf(&mut self.input) => read,
            };
            if moved.map_err(|error| Closed::Lost(error.to_string()))? == 0 {
                return Err(Closed::Lost("the broker closed the socket".to_owned()));
            }
        }
    }
}
