//! A blocking connection of MQTT 3.1.1. It writes its output when it has no input left.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::error::{Context, Error, Result};
use crate::uri::Uri;

pub const PUBLISH_QOS_1: u8 = 0x32;
pub const PUBACK: u8 = 0x40;
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Link {
    socket: TcpStream,
    input: Vec<u8>,
    unread: std::ops::Range<usize>,
    output: Vec<u8>,
}

pub fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// The range of the body of the packet with which `bytes` start, if it is complete.
fn body_of(bytes: &[u8]) -> Option<std::ops::Range<usize>> {
    let start = 2 + bytes.iter().skip(1).take(4).position(|byte| *byte < 0x80)?;
    let length = bytes[1..start]
        .iter()
        .rfold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f));
    (start + length <= bytes.len()).then_some(start..start + length)
}

impl Link {
    pub fn open(uri: &Uri, client_id: &str, is_clean: bool) -> Result<Link> {
        let socket = TcpStream::connect(uri.plain_address()?).context("connect")?;
        socket.set_nodelay(true).context("set TCP_NODELAY")?;
        socket
            .set_read_timeout(Some(TIMEOUT))
            .context("set a timeout")?;
        let mut link = Link {
            socket,
            input: vec![0; 256],
            unread: 0..0,
            output: Vec::new(),
        };
        let user = match uri.vhost.as_str() {
            "/" => uri.user.clone(),
            vhost => format!("{vhost}:{}", uri.user),
        };
        let flags = 0xc0 | u8::from(is_clean) << 1;
        link.send(
            0x10,
            &[
                &text("MQTT"),
                &[4, flags, 0, 0],
                &text(client_id),
                &text(&user),
                &text(&uri.password),
            ],
        );
        match *link.expect(0x20)? {
            [_, 0] => Ok(link),
            ref other => Err(Error::Failed(format!(
                "the broker refused the connection: {other:?}"
            ))),
        }
    }

    pub fn subscribe(&mut self, topic: &str) -> Result<()> {
        self.send(0x82, &[&[0, 1], &text(topic), &[1]]);
        match self.expect(0x90)? {
            [_, _, 1] => Ok(()),
            other => Err(Error::Failed(format!(
                "the broker refused the subscription: {other:?}"
            ))),
        }
    }

    pub fn send(&mut self, first: u8, parts: &[&[u8]]) {
        self.output.push(first);
        let mut length: usize = parts.iter().map(|part| part.len()).sum();
        while length > 0x7f {
            self.output.push(length as u8 | 0x80);
            length >>= 7;
        }
        self.output.push(length as u8);
        parts
            .iter()
            .for_each(|part| self.output.extend_from_slice(part));
    }

    /// Returns the body of the next packet, which must have the type of `first`.
    pub fn expect(&mut self, first: u8) -> Result<&[u8]> {
        loop {
            let at = self.unread.start;
            if let Some(body) = body_of(&self.input[self.unread.clone()]) {
                self.unread.start += body.end;
                return match self.input[at] >> 4 {
                    kind if kind == first >> 4 => Ok(&self.input[at..][body]),
                    kind => Err(Error::Failed(format!("unexpected packet of type {kind}"))),
                };
            }
            self.socket.write_all(&self.output).context("write")?;
            self.output.clear();
            if self.unread.end == self.input.len() && (at == 0 || self.input.len() < 256 << 10) {
                self.input.resize(2 * self.input.len(), 0);
            }
            self.input.copy_within(self.unread.clone(), 0);
            let kept = self.unread.len();
            match self.socket.read(&mut self.input[kept..]).context("read")? {
                0 => return Err(Error::Eof),
                count => self.unread = 0..kept + count,
            }
        }
    }

    /// Acknowledges the next message, and returns the number with which its payload starts.
    pub fn receive(&mut self, topic: &str) -> Result<u64> {
        let head = self
            .expect(PUBLISH_QOS_1)?
            .get(2 + topic.len()..)
            .and_then(<[u8]>::first_chunk::<10>);
        let [high, low, number @ ..] =
            *head.ok_or_else(|| Error::Failed("a message is too short".into()))?;
        self.send(PUBACK, &[&[high, low]]);
        Ok(u64::from_be_bytes(number))
    }

    pub fn close(mut self) -> Result<()> {
        self.send(0xe0, &[]);
        self.socket.write_all(&self.output).context("write")?;
        // The broker may also end the connection with a reset.
        let _ = std::io::copy(&mut self.socket, &mut std::io::sink());
        Ok(())
    }
}
