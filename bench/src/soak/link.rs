//! Blocking publishers and consumers of numbered messages.

use std::io::{BufReader, Read, Write};

use crate::error::{Context, Error, Result};
use crate::net::{Client, other_method};
use crate::uri::Uri;
use crate::wire::{
    Cursor, FRAME_OVERHEAD, FrameKind, MethodWriter, Properties, WireError, id, method_id,
    next_frame, put_ack, put_frame,
};

/// The frame header: type, channel and payload size.
const HEAD_BYTES: usize = 7;
/// A body is its number and then this byte.
const FILLER: u8 = b'x';

/// A connection that reads one frame at a time.
struct Link {
    input: BufReader<std::io::Chain<std::io::Cursor<Vec<u8>>, crate::net::Stream>>,
    frame: Vec<u8>,
    frame_max: usize,
    out: Vec<u8>,
}

impl Link {
    fn new(client: Client) -> Link {
        let frame_max = client.frame_max;
        let (stream, early) = client.into_parts();
        Link {
            input: BufReader::with_capacity(64 << 10, std::io::Cursor::new(early).chain(stream)),
            frame: Vec::new(),
            frame_max,
            out: Vec::new(),
        }
    }

    fn flush(&mut self) -> Result<()> {
        let (_, stream) = self.input.get_mut().get_mut();
        stream.write_all(&self.out).context("writing")?;
        self.out.clear();
        Ok(())
    }

    fn next(&mut self) -> Result<(FrameKind, &[u8])> {
        let mut head = [0; HEAD_BYTES];
        self.input
            .read_exact(&mut head)
            .context("waiting for the broker")?;
        // This refuses an oversized frame before the buffer grows.
        next_frame(&head, self.frame_max)?;
        let [_, _, _, size @ ..] = head;
        self.frame.clear();
        self.frame.extend_from_slice(&head);
        self.frame
            .resize(u32::from_be_bytes(size) as usize + FRAME_OVERHEAD, 0);
        let rest = self.frame.get_mut(HEAD_BYTES..).unwrap_or_default();
        self.input
            .read_exact(rest)
            .context("waiting for the broker")?;
        let frame = next_frame(&self.frame, self.frame_max)?.ok_or(WireError::Truncated)?;
        Ok((frame.kind, frame.payload))
    }

    /// Waits for a method, and returns what `read` makes of its arguments.
    fn method<T>(&mut self, wanted: u32, read: impl Fn(Cursor<'_>) -> Result<T>) -> Result<T> {
        loop {
            let (FrameKind::Method, payload) = self.next()? else {
                continue;
            };
            match method_id(payload)? {
                (method, arguments) if method == wanted => return read(arguments),
                (id::BASIC_NACK, _) => {
                    return Err(Error::Failed("the broker nacked a message".into()));
                }
                (method, arguments) => other_method(method, arguments)?,
            };
        }
    }

    /// Closes the connection, so that the broker has processed all acks.
    fn close(mut self) -> Result<()> {
        MethodWriter::frame(&mut self.out, 0, id::CONNECTION_CLOSE, |m| {
            m.u16(200).short("bye").u16(0).u16(0)
        });
        self.flush()?;
        self.method(id::CONNECTION_CLOSE_OK, |_| Ok(()))
    }
}

/// Publishes with confirms.
pub(super) struct Publisher {
    link: Link,
    sent: u64,
    /// The tags without a confirm, in ascending order.
    unconfirmed: Vec<u64>,
    body: Vec<u8>,
}

impl Publisher {
    pub(super) fn open(uri: &Uri) -> Result<Publisher> {
        let mut client = Client::open(uri)?;
        client.confirm_select()?;
        Ok(Publisher {
            link: Link::new(client),
            sent: 0,
            unconfirmed: Vec::new(),
            body: Vec::new(),
        })
    }

    /// Buffers a message of `size` bytes, at least 8, that starts with `number`.
    pub(super) fn publish(
        &mut self,
        (exchange, key): (&str, &str),
        properties: &Properties,
        number: u64,
        size: usize,
    ) {
        self.body.clear();
        self.body.extend_from_slice(&number.to_be_bytes());
        self.body.resize(size.max(8), FILLER);
        let out = &mut self.link.out;
        MethodWriter::frame(out, 1, id::BASIC_PUBLISH, |m| {
            m.u16(0).short(exchange).short(key).u8(0)
        });
        put_frame(out, 2, 1, |header| {
            header.extend_from_slice(&[0, 60, 0, 0]);
            header.extend_from_slice(&(self.body.len() as u64).to_be_bytes());
            properties.put(header);
        });
        for piece in self.body.chunks(self.link.frame_max - FRAME_OVERHEAD) {
            put_frame(out, 3, 1, |payload| payload.extend_from_slice(piece));
        }
        self.sent += 1;
        self.unconfirmed.push(self.sent);
    }

    /// Sends the buffered messages and waits for their confirms.
    pub(super) fn confirm(&mut self) -> Result<()> {
        self.link.flush()?;
        while !self.unconfirmed.is_empty() {
            let (tag, multiple) = self
                .link
                .method(id::BASIC_ACK, |mut m| Ok((m.u64()?, m.u8()? & 1 == 1)))?;
            self.unconfirmed
                .retain(|open| *open > tag || (*open < tag && !multiple));
        }
        Ok(())
    }

    pub(super) fn close(self) -> Result<()> {
        self.link.close()
    }
}

/// Consumes one queue with manual acks.
pub(super) struct Consumer {
    link: Link,
    last_tag: u64,
}

impl Consumer {
    /// A `prefetch` of 0 is unlimited.
    pub(super) fn open(uri: &Uri, queue: &str, prefetch: u16) -> Result<Consumer> {
        let mut client = Client::open(uri)?;
        client.qos(prefetch)?;
        client.consume(queue, "", false)?;
        Ok(Consumer {
            link: Link::new(client),
            last_tag: 0,
        })
    }

    /// Waits for a delivery, checks its body, and returns its number.
    pub(super) fn receive(&mut self) -> Result<u64> {
        self.last_tag = self.link.method(id::BASIC_DELIVER, |mut m| {
            m.short()?;
            Ok(m.u64()?)
        })?;
        let (FrameKind::Header, header) = self.link.next()? else {
            return Err(WireError::ContentOutOfPlace.into());
        };
        let mut header = Cursor::new(header);
        header.u32()?;
        let (mut left, mut number) = (header.u64()?, None);
        while left > 0 {
            let (FrameKind::Body, mut piece) = self.link.next()? else {
                return Err(WireError::ContentOutOfPlace.into());
            };
            left = left
                .checked_sub(piece.len() as u64)
                .ok_or(WireError::ContentOutOfPlace)?;
            if number.is_none() {
                number = Some(Cursor::new(piece).u64()?);
                piece = piece.get(8..).unwrap_or_default();
            }
            if piece.iter().any(|byte| *byte != FILLER) {
                return Err(Error::Failed(
                    "a message arrived with a changed body".into(),
                ));
            }
        }
        number.ok_or_else(|| Error::Failed("a message arrived without its body".into()))
    }

    /// Acknowledges all deliveries. At least one must be new since the last call.
    pub(super) fn ack(&mut self) -> Result<()> {
        put_ack(&mut self.link.out, self.last_tag, true);
        self.link.flush()
    }

    pub(super) fn close(self) -> Result<()> {
        self.link.close()
    }
}
