//! One non-blocking connection of the fleet: it plays its script, then sends and receives messages.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use rustls::ClientConnection;

use super::plan::{FRAME_MAX, Step};
use crate::clock::{now_ns, seconds};
use crate::error::{Context, Error, Result};
use crate::net::other_method;
use crate::uri::Uri;
use crate::wire::{
    Cursor, FrameKind, MethodWriter, Properties, id, method_id, next_frame, put_ack, put_frame,
};

/// The start of each message's body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stamp {
    pub(super) is_cast: bool,
    /// The caller, and the number of its start.
    pub(super) process: usize,
    pub(super) start: u32,
    pub(super) sent_ns: u64,
}

impl Stamp {
    /// The frames that publish a persistent message of `size` bytes.
    pub(super) fn frames(self, exchange: &str, key: &str, size: usize) -> Vec<u8> {
        let mut body = vec![u8::from(self.is_cast)];
        body.extend((self.process as u32).to_be_bytes());
        body.extend(self.start.to_be_bytes());
        body.extend(self.sent_ns.to_be_bytes());
        body.resize(size.max(body.len()), b' ');
        let mut out = Vec::new();
        MethodWriter::frame(&mut out, 1, id::BASIC_PUBLISH, |m| {
            m.u16(0).short(exchange).short(key).u8(0)
        });
        put_frame(&mut out, 2, 1, |header| {
            header.extend([0, 60, 0, 0]);
            header.extend((body.len() as u64).to_be_bytes());
            Properties {
                delivery_mode: Some(2),
                ..Properties::typical()
            }
            .put(header);
        });
        put_frame(&mut out, 3, 1, |payload| payload.extend(&body));
        out
    }

    fn read(body: &[u8]) -> Result<Stamp> {
        let mut body = Cursor::new(body);
        Ok(Stamp {
            is_cast: body.u8()? == 1,
            process: body.u32()? as usize,
            start: body.u32()?,
            sent_ns: body.u64()?,
        })
    }
}

/// An open socket.
pub(super) struct Link {
    stream: TcpStream,
    /// Its handshake runs on the event loop, so that all agents connect at the same time.
    tls: Option<Box<ClientConnection>>,
    /// The first step is sent, and waits for its answer.
    script: VecDeque<Step>,
    input: Vec<u8>,
    output: Vec<u8>,
    awaits_confirm: bool,
    /// Heartbeats are negotiated.
    is_tuned: bool,
    last_read_ns: u64,
}

impl Link {
    pub(super) fn connect(
        uri: &Uri,
        address: SocketAddr,
        script: Vec<Step>,
        registry: &Registry,
        token: Token,
    ) -> Result<Link> {
        let session = uri.tls.as_ref().map(|options| options.session(&uri.host));
        let tls = session.transpose()?.map(Box::new);
        let mut stream = TcpStream::connect(address).context("connecting")?;
        stream.set_nodelay(true).context("TCP_NODELAY")?;
        registry
            .register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)
            .context("epoll")?;
        let output = script
            .first()
            .map(|(bytes, _)| bytes.clone())
            .unwrap_or_default();
        Ok(Link {
            stream,
            tls,
            script: script.into(),
            input: Vec::new(),
            output,
            awaits_confirm: false,
            is_tuned: false,
            last_read_ns: now_ns(),
        })
    }

    pub(super) fn is_ready(&self) -> bool {
        self.script.is_empty()
    }

    /// Queues a heartbeat. Fails if the broker has sent nothing for two intervals, as py-amqp does.
    pub(super) fn heartbeat(&mut self, interval_s: u16) -> Result<()> {
        if seconds(now_ns() - self.last_read_ns) > 2.0 * f64::from(interval_s) {
            return Err(Error::Failed("missed heartbeats from the broker".into()));
        }
        if self.is_tuned && self.output.is_empty() {
            put_frame(&mut self.output, 8, 0, |_| {});
        }
        Ok(())
    }

    /// Reads and writes what the socket allows. As in oslo.messaging, each delivery is acknowledged at once,
    /// and one message of `outgoing` at a time is sent and stays there until its confirm.
    pub(super) fn work(
        &mut self,
        outgoing: &mut VecDeque<Vec<u8>>,
        received: &mut Vec<Stamp>,
    ) -> Result<()> {
        let mut buffer = [0; FRAME_MAX];
        loop {
            match self.read(&mut buffer) {
                Ok(0) => return Err(Error::Eof),
                Ok(length) => self.input.extend(buffer.get(..length).unwrap_or_default()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error).context("reading"),
            }
            self.last_read_ns = now_ns();
            self.parse(outgoing, received)?;
        }
        if let Some(message) = outgoing
            .front()
            .filter(|_| self.is_ready() && !self.awaits_confirm)
        {
            self.output.extend(message);
            self.awaits_confirm = true;
        }
        match self.write() {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error).context("writing"),
            _ => Ok(()),
        }
    }

    /// Fails with `WouldBlock` only if the socket is empty, as edge-triggered epoll requires.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.stream.read(buffer);
        };
        loop {
            match tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return read,
            }
            tls.read_tls(&mut self.stream)?;
            tls.process_new_packets().map_err(io::Error::other)?;
        }
    }

    /// Writes until all output is sent, the socket is full, or the TLS handshake needs an answer.
    fn write(&mut self) -> io::Result<()> {
        loop {
            let length = match &mut self.tls {
                Some(tls) if tls.wants_write() => tls.write_tls(&mut self.stream).map(|_| 0)?,
                Some(tls) if tls.is_handshaking() => return Ok(()),
                _ if self.output.is_empty() => return Ok(()),
                Some(tls) => tls.writer().write(&self.output)?,
                None => self.stream.write(&self.output)?,
            };
            self.output.drain(..length);
        }
    }

    fn parse(&mut self, outgoing: &mut VecDeque<Vec<u8>>, received: &mut Vec<Stamp>) -> Result<()> {
        let mut parsed = 0;
        while let Some(frame) = next_frame(self.input.get(parsed..).unwrap_or_default(), FRAME_MAX)?
        {
            parsed += frame.wire_len();
            let (method, mut arguments) = match frame.kind {
                FrameKind::Method => method_id(frame.payload)?,
                FrameKind::Body => {
                    received.push(Stamp::read(frame.payload)?);
                    continue;
                }
                FrameKind::Header | FrameKind::Heartbeat => continue,
            };
            match method {
                id::BASIC_DELIVER => {
                    arguments.short()?;
                    put_ack(&mut self.output, arguments.u64()?, false);
                }
                id::BASIC_ACK => {
                    self.awaits_confirm = false;
                    outgoing.pop_front();
                }
                id::BASIC_NACK => return Err(Error::Failed("the broker nacked a message".into())),
                _ if self
                    .script
                    .front()
                    .is_some_and(|(_, answer)| *answer == method) =>
                {
                    self.is_tuned |= method == id::CONNECTION_TUNE;
                    self.script.pop_front();
                    self.output
                        .extend(self.script.front().into_iter().flat_map(|(bytes, _)| bytes));
                }
                _ => drop(other_method(method, arguments)?),
            }
        }
        self.input.drain(..parsed);
        Ok(())
    }
}
