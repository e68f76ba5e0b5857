//! A client's connection, with one channel: it turns frames into ops for the leader, and back.

use super::link::Link;
use super::op::{Address, Kind, Op};
use crate::error::Result;
use crate::relay::setup::{self, FRAME_MAX_BYTES};
use crate::wire::{
    Frame, FrameKind, MethodWriter, PROTOCOL_HEADER, id, method_id, next_frame, put_ack,
};

pub struct Client {
    pub link: Link,
    address: Address,
    is_open: bool,
    published: u64,
    delivered: u64,
    /// The queue of the publish that is being read, its frames, and the bytes that its body lacks.
    queue: Vec<u8>,
    content: Vec<u8>,
    missing: u64,
}

impl Client {
    pub fn new(link: Link, address: Address) -> Client {
        Client {
            link,
            address,
            is_open: false,
            published: 0,
            delivered: 0,
            queue: Vec::new(),
            content: Vec::new(),
            missing: 0,
        }
    }

    /// Parses the input, and appends its ops to `ops`. Returns whether they must not wait.
    pub fn parse(&mut self, ops: &mut Vec<u8>) -> Result<bool> {
        let mut input = std::mem::take(&mut self.link.input);
        let mut used = 0;
        let mut is_urgent = false;
        if !self.is_open && input.starts_with(PROTOCOL_HEADER) {
            self.is_open = true;
            used = PROTOCOL_HEADER.len();
            setup::put_start(&mut self.link.output);
        }
        while self.is_open
            && let Some(frame) = next_frame(&input[used..], FRAME_MAX_BYTES)?
        {
            let whole = &input[used..][..frame.wire_len()];
            used += whole.len();
            is_urgent |= match frame.kind {
                FrameKind::Method => self.method(frame, ops)?,
                FrameKind::Header | FrameKind::Body => self.add_content(frame, whole, ops)?,
                FrameKind::Heartbeat => false,
            };
        }
        input.drain(..used);
        self.link.input = input;
        Ok(is_urgent)
    }

    fn method(&mut self, frame: Frame<'_>, ops: &mut Vec<u8>) -> Result<bool> {
        let (method, mut arguments) = method_id(frame.payload)?;
        setup::answer(&mut self.link.output, frame.channel, method, arguments)?;
        let kind = match method {
            id::BASIC_ACK => {
                // An ack is logged with the next entry.
                Op::new(Kind::Ack, self.address, arguments.u64()?).put(ops);
                return Ok(false);
            }
            id::BASIC_PUBLISH => Kind::Publish,
            id::BASIC_CONSUME => Kind::Consume,
            id::QUEUE_DECLARE => Kind::Durable,
            id::QUEUE_DELETE => Kind::Delete,
            _ => return Ok(false),
        };
        arguments.u16()?;
        let queue = arguments.short()?;
        if kind == Kind::Publish {
            self.queue.clear();
            self.queue.extend(arguments.short()?);
            return Ok(false);
        }
        // The second bit of a declare says `durable`.
        if kind == Kind::Durable && arguments.u8()? & 2 == 0 {
            return Ok(false);
        }
        Op {
            queue,
            ..Op::new(kind, self.address, 0)
        }
        .put(ops);
        Ok(true)
    }

    fn add_content(&mut self, frame: Frame<'_>, whole: &[u8], ops: &mut Vec<u8>) -> Result<bool> {
        self.missing = setup::missing_after(frame, self.missing)?;
        self.content.extend_from_slice(whole);
        if self.missing > 0 {
            return Ok(false);
        }
        self.published += 1;
        let publish = Op::new(Kind::Publish, self.address, self.published);
        Op {
            queue: &self.queue,
            content: &self.content,
            ..publish
        }
        .put(ops);
        self.content.clear();
        Ok(true)
    }

    /// Encodes a delivery or a confirm.
    pub fn send(&mut self, op: Op<'_>) {
        let output = &mut self.link.output;
        if op.kind == Kind::Confirm {
            return put_ack(output, op.number, false);
        }
        self.delivered += 1;
        MethodWriter::frame(output, 1, id::BASIC_DELIVER, |deliver| {
            deliver
                .short("1")
                .u64(self.delivered)
                .u8(0)
                .short("")
                .short("k")
        });
        output.extend_from_slice(op.content);
    }
}
