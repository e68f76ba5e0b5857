//! What nodes send each other, and write to their logs.

use crate::wire::{Cursor, WireError};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// To the leader: the queue is durable.
    Durable,
    Delete,
    Consume,
    /// `number` is the publish's tag, and `content` has its frames.
    Publish,
    Ack,
    /// To a follower: `content` is the entry `number`.
    Append,
    /// The same, for an entry that must be synced.
    AppendDurably,
    /// To the leader: the follower has the entries up to `number`.
    Appended,
    /// To a client's node.
    Deliver,
    Confirm,
}

use Kind::{
    Ack, Append, AppendDurably, Appended, Confirm, Consume, Delete, Deliver, Durable, Publish,
};

const KINDS: [Kind; 10] = [
    Durable,
    Delete,
    Consume,
    Publish,
    Ack,
    Append,
    AppendDurably,
    Appended,
    Deliver,
    Confirm,
];

/// A client's node, and its token there.
#[derive(Clone, Copy, Default)]
pub struct Address {
    pub node: u8,
    pub token: u32,
}

#[derive(Clone, Copy)]
pub struct Op<'a> {
    pub kind: Kind,
    pub client: Address,
    pub number: u64,
    pub queue: &'a [u8],
    pub content: &'a [u8],
}

impl<'a> Op<'a> {
    pub fn new(kind: Kind, client: Address, number: u64) -> Op<'a> {
        Op {
            kind,
            client,
            number,
            queue: &[],
            content: &[],
        }
    }

    /// A queue's name has at most 255 bytes, because it comes from a short string.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.extend([self.kind as u8, self.client.node]);
        out.extend(self.client.token.to_be_bytes());
        out.extend(self.number.to_be_bytes());
        out.push(self.queue.len() as u8);
        out.extend(self.queue);
        out.extend((self.content.len() as u32).to_be_bytes());
        out.extend(self.content);
    }

    /// Takes the first op from `bytes`, if it is complete.
    pub fn take(bytes: &mut &'a [u8]) -> Option<Op<'a>> {
        let op = Op::read(Cursor::new(bytes)).ok()?;
        *bytes = &bytes[19 + op.queue.len() + op.content.len()..];
        Some(op)
    }

    fn read(mut input: Cursor<'a>) -> Result<Op<'a>, WireError> {
        Ok(Op {
            // Only the nodes of this process write ops.
            kind: KINDS[usize::from(input.u8()?)],
            client: Address {
                node: input.u8()?,
                token: input.u32()?,
            },
            number: input.u64()?,
            queue: input.short()?,
            content: input.long()?,
        })
    }
}
