//! A server: takes requests, acknowledges them at once, and sends replies over a pool.

use std::collections::VecDeque;

use super::content::{ANSWERED_AGAIN_NS, CORRELATION_PLACE, Envelope, Event};
use super::driver::Figures;
use super::plan::RpcPlan;
use crate::clock::now_ns;
use crate::error::{Error, Result};
use crate::net::{Client, Socket};
use crate::wire::{Stamp, put_ack};

/// Position of the connection that takes requests; the pool follows.
const LISTENING: usize = 0;

/// One server.
pub struct Server {
    sockets: Vec<Socket>,
    /// Replies, by caller.
    replies: Vec<Envelope>,
    /// Pool connections without a reply under way; the last used one is used first.
    idle: Vec<usize>,
    /// Requests, each with the time at which its handler ends.
    waiting: VecDeque<(u64, Stamp)>,
    handler_ns: u64,
}

impl Server {
    /// Connects server `n`; its pool stands ready.
    ///
    /// # Errors
    /// The broker refuses.
    pub fn connect(plan: &RpcPlan, n: usize) -> Result<Server> {
        // A lone caller then has its server on another node, as most of OpenStack's have.
        let uri = plan.uri(n + 1);
        let mut listening = Client::open_as_oslo(uri)?;
        if plan.prefetch > 0 {
            listening.qos(plan.prefetch)?;
        }
        listening.consume(&plan.request_queue(n), "1", false)?;
        let frame_max = listening.frame_max;
        let mut sockets = vec![Socket::new(listening)?];
        for _ in 0..plan.reply_connections {
            let mut client = Client::open_as_oslo(uri)?;
            client.confirm_select()?;
            sockets.push(Socket::new(client)?);
        }
        let properties = plan.properties(CORRELATION_PLACE, None);
        let reply = |caller| {
            let queue = plan.reply_queue(caller);
            Envelope::new("", &queue, true, &properties, plan.size, frame_max)
        };
        Ok(Server {
            replies: (0..plan.callers).map(reply).collect(),
            idle: (1..sockets.len()).rev().collect(),
            sockets,
            waiting: VecDeque::new(),
            handler_ns: plan.handler_ms * 1_000_000,
        })
    }

    /// Its connections.
    pub fn sockets(&mut self) -> &mut [Socket] {
        &mut self.sockets
    }

    /// Deals with what came on connection `socket`.
    ///
    /// # Errors
    /// A reply was refused, or the connection ended.
    pub fn event(&mut self, socket: usize, event: Event, figures: &mut Figures) -> Result<()> {
        match event {
            Event::Delivered {
                tag,
                stamp,
                redelivered,
            } => {
                put_ack(self.sockets[LISTENING].queue(), tag, false);
                match stamp {
                    Some(mut stamp) if (stamp.stream as usize) < self.replies.len() => {
                        if redelivered {
                            stamp.time_ns = ANSWERED_AGAIN_NS;
                        }
                        self.waiting.push_back((now_ns() + self.handler_ns, stamp));
                    }
                    _ => figures.misrouted += 1,
                }
            }
            // One reply at a time is under way on a connection, so a confirm can only be its own.
            Event::Confirmed { .. } => self.idle.push(socket),
            Event::Nacked | Event::Returned => {
                return Err(Error::Failed("the broker refused a reply".into()));
            }
        }
        self.reply()
    }

    /// When the next reply is due, unless it waits for a connection.
    pub fn due_ns(&self) -> Option<u64> {
        let (due_ns, _) = self.waiting.front()?;
        (!self.idle.is_empty()).then_some(*due_ns)
    }

    /// Sends the replies that are due.
    ///
    /// # Errors
    /// A connection ended.
    pub fn reply(&mut self) -> Result<()> {
        while self.due_ns().is_some_and(|due| due <= now_ns()) {
            let Some(connection) = self.idle.pop() else {
                break;
            };
            let Some((_, stamp)) = self.waiting.pop_front() else {
                break;
            };
            let sending = &mut self.sockets[connection];
            self.replies[stamp.stream as usize].put(sending.queue(), stamp);
            sending.flush()?;
        }
        Ok(())
    }
}
