//! A blocking connection of RabbitMQ's stream protocol. It writes its output when it has no input
//! left. It shares no code with the broker, so that a fault in the codec cannot hide itself.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::time::Duration;

use crate::error::{Context, Error, Result};
use crate::uri::Uri;

pub const DECLARE_PUBLISHER: u16 = 1;
pub const PUBLISH: u16 = 2;
pub const PUBLISH_CONFIRM: u16 = 3;
pub const SUBSCRIBE: u16 = 7;
pub const DELIVER: u16 = 8;
pub const CREDIT: u16 = 9;
pub const CREATE: u16 = 13;
pub const DELETE: u16 = 14;
const METADATA: u16 = 15;
const PEER_PROPERTIES: u16 = 17;
const SASL_HANDSHAKE: u16 = 18;
const SASL_AUTHENTICATE: u16 = 19;
const TUNE: u16 = 20;
const OPEN: u16 = 21;
const CLOSE: u16 = 22;
const HEARTBEAT: u16 = 23;
const RESPONSE: u16 = 0x8000;

const OK: u16 = 1;
pub const EMPTY_MAP: &[u8] = &[0; 4];
/// Only one request is in flight, so all have the same id.
const CORRELATION_ID: &[u8] = &[0, 0, 0, 1];
/// RabbitMQ's chunks can exceed the negotiated frame size.
const INPUT_BYTES_MAX: usize = 1 << 30;
const READ_BYTES: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

/// The unread fields of a frame.
pub struct Fields<'a>(pub &'a [u8]);

fn truncated() -> Error {
    Error::Failed("the broker sent a truncated frame".into())
}

impl<'a> Fields<'a> {
    pub fn bytes(&mut self, count: usize) -> Result<&'a [u8]> {
        self.0.split_off(..count).ok_or_else(truncated)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.bytes(N)?.try_into().map_err(|_| truncated())
    }

    pub fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn text(&mut self) -> Result<String> {
        let length = self.u16()?.into();
        Ok(String::from_utf8_lossy(self.bytes(length)?).into_owned())
    }

    fn require_ok(&mut self, key: u16) -> Result<()> {
        match self.u16()? {
            OK => Ok(()),
            code => Err(Error::Failed(format!(
                "the broker answered the stream command {key} with the code {code}"
            ))),
        }
    }
}

/// The nodes that a broker names for a stream.
pub struct Nodes {
    pub leader: Uri,
    pub replicas: Vec<Uri>,
}

pub struct Link {
    socket: TcpStream,
    input: Vec<u8>,
    unread: Range<usize>,
    output: Vec<u8>,
    /// The size of the largest frame that the broker accepts.
    pub frame_max: usize,
}

impl Link {
    pub fn open(uri: &Uri) -> Result<Link> {
        let socket = TcpStream::connect(uri.plain_address()?)
            .context(format!("connect to {}:{}", uri.host, uri.port))?;
        socket.set_nodelay(true).context("set TCP_NODELAY")?;
        socket
            .set_read_timeout(Some(TIMEOUT))
            .and_then(|()| socket.set_write_timeout(Some(TIMEOUT)))
            .context("set a timeout")?;
        let mut link = Link {
            socket,
            input: Vec::new(),
            unread: 0..0,
            output: Vec::new(),
            frame_max: i32::MAX as usize,
        };
        link.call(PEER_PROPERTIES, &[EMPTY_MAP])?;
        link.call(SASL_HANDSHAKE, &[])?;
        let login = format!("\0{}\0{}", uri.user, uri.password);
        let length = (login.len() as u32).to_be_bytes();
        link.call(
            SASL_AUTHENTICATE,
            &[&text("PLAIN"), &length, login.as_bytes()],
        )?;
        let (frame_max, no_heartbeat) = (link.expect(TUNE)?.u32()?, [0; 4]);
        if frame_max > 0 {
            link.frame_max = frame_max as usize;
        }
        link.send(TUNE, &[&frame_max.to_be_bytes(), &no_heartbeat]);
        link.call(OPEN, &[&text(&uri.vhost)])?;
        Ok(link)
    }

    /// Asks the node at `uri` where the clients of `stream` should connect.
    pub fn locate(uri: &Uri, stream: &str) -> Result<Nodes> {
        let mut link = Link::open(uri)?;
        let mut fields = link.request(METADATA, &[&1u32.to_be_bytes(), &text(stream)])?;
        let mut brokers = Vec::new();
        for _ in 0..fields.u32()? {
            let (reference, host, port) = (fields.u16()?, fields.text()?, fields.u32()? as u16);
            brokers.push((
                reference,
                Uri {
                    host,
                    port,
                    ..uri.clone()
                },
            ));
        }
        let broker = |wanted: u16| {
            let found = brokers.iter().find(|(reference, _)| *reference == wanted);
            let missing = || Error::Failed(format!("the stream {stream} is not available"));
            found.map(|(_, uri)| uri.clone()).ok_or_else(missing)
        };
        let (_count, _name) = (fields.u32()?, fields.text()?);
        fields.require_ok(METADATA)?;
        let leader = broker(fields.u16()?)?;
        let replicas = (0..fields.u32()?)
            .map(|_| broker(fields.u16()?))
            .collect::<Result<_>>()?;
        link.close()?;
        Ok(Nodes { leader, replicas })
    }

    /// Queues a frame, whose fields `write` appends.
    pub fn send_with(&mut self, key: u16, version: u8, write: impl FnOnce(&mut Vec<u8>)) {
        let (start, [high, low]) = (self.output.len(), key.to_be_bytes());
        self.output
            .extend_from_slice(&[0, 0, 0, 0, high, low, 0, version]);
        write(&mut self.output);
        let size = (self.output.len() - start - 4) as u32;
        self.output[start..start + 4].copy_from_slice(&size.to_be_bytes());
    }

    pub fn send(&mut self, key: u16, fields: &[&[u8]]) {
        self.send_with(key, 1, |output| {
            fields
                .iter()
                .for_each(|field| output.extend_from_slice(field))
        });
    }

    /// Writes the output if it is large, so that it stays in the processor's cache.
    pub fn flush_if_large(&mut self) -> Result<()> {
        if self.output.len() >= 64 << 10 {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.socket.write_all(&self.output).context("write")?;
        self.output.clear();
        Ok(())
    }

    fn request(&mut self, key: u16, fields: &[&[u8]]) -> Result<Fields<'_>> {
        self.send(key, &[CORRELATION_ID, &fields.concat()]);
        let mut response = self.expect(key | RESPONSE)?;
        response.bytes(CORRELATION_ID.len())?;
        Ok(response)
    }

    /// Sends a request, and fails unless the broker accepts it.
    pub fn call(&mut self, key: u16, fields: &[&[u8]]) -> Result<()> {
        self.request(key, fields)?.require_ok(key)
    }

    /// Returns the position in `input` of the next `count` bytes from the socket.
    fn take(&mut self, count: usize) -> Result<Range<usize>> {
        if self.unread.len() < count {
            if count > INPUT_BYTES_MAX {
                return Err(Error::Failed(format!(
                    "a frame has {count} bytes; is this the port of the stream protocol?"
                )));
            }
            self.flush()?;
            self.input.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
            // A large frame is read only up to the next one's size, which leaves little to move.
            let limit = if count > READ_BYTES / 4 {
                count + 4
            } else {
                READ_BYTES
            };
            self.input.resize(limit.max(self.input.len()), 0);
            while self.unread.end < count {
                match self
                    .socket
                    .read(&mut self.input[self.unread.end..limit])
                    .context("read")?
                {
                    0 => return Err(Error::Eof),
                    read => self.unread.end += read,
                }
            }
        }
        self.unread.start += count;
        Ok(self.unread.start - count..self.unread.start)
    }

    /// Returns the fields of the next frame, which must have this key.
    pub fn expect(&mut self, key: u16) -> Result<Fields<'_>> {
        loop {
            let size = self.take(4)?;
            let frame = self.take(Fields(&self.input[size]).u32()? as usize)?;
            let mut fields = Fields(&self.input[frame.clone()]);
            let (found, _version) = (fields.u16()?, fields.u16()?);
            if found == key {
                return Ok(Fields(&self.input[frame][4..]));
            } else if found != HEARTBEAT {
                let start = fields.0[..fields.0.len().min(100)].escape_ascii();
                return Err(Error::Failed(format!(
                    "expected the stream command {key:#x}, and got {found:#x}: {start}"
                )));
            }
        }
    }

    pub fn close(mut self) -> Result<()> {
        self.call(CLOSE, &[&OK.to_be_bytes(), &text("OK")])
    }
}
