//! Orders the returns of a channel in confirm mode among its confirms.
//!
//! `basic.return` has no sequence number, so clients attribute it to the next confirm. A return
//! therefore waits for the confirms of the channel's earlier publishes, and the next confirm covers
//! only the returned publish. A waiting return counts towards the connection's bytes in flight.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::Publisher;
use crate::session::{Content, Encoder};

/// The returned publishes that await their confirms, by channel and tag. `None` means that the
/// client already has the return.
#[derive(Debug, Default)]
pub(in crate::session) struct Returns(BTreeMap<(u16, u64), Option<Return>>);

#[derive(Debug)]
struct Return {
    reason: &'static str,
    content: [Box<[u8]>; 4],
}

impl Returns {
    /// Records a return that was sent at once.
    pub fn note_sent(&mut self, publish: (u16, u64)) {
        self.0.insert(publish, None);
    }

    /// Keeps a return until its publish is confirmed. Returns the bytes that it takes.
    pub fn hold(
        &mut self,
        publish: (u16, u64),
        reason: &'static str,
        content: Content<'_>,
    ) -> usize {
        let parts = <[&[u8]; 4]>::from(content);
        let content = parts.map(Box::from);
        self.0.insert(publish, Some(Return { reason, content }));
        size_of::<Return>() + parts.iter().map(|part| part.len()).sum::<usize>()
    }

    /// Confirms the publishes from `first` to `last`, with their returns in between.
    #[inline]
    pub fn confirm(&mut self, channel: u16, mut first: u64, last: u64, out: &mut impl Encoder) {
        while !self.0.is_empty()
            && first <= last
            && let Some(publish @ (_, tag)) = self.first_in((channel, first)..=(channel, last))
        {
            if first < tag {
                out.confirm(channel, first, tag - 1);
            }
            self.send(publish, out);
            out.confirm(channel, tag, tag);
            first = tag + 1;
        }
        if first <= last {
            out.confirm(channel, first, last);
        }
    }

    fn first_in(&self, publishes: RangeInclusive<(u16, u64)>) -> Option<(u16, u64)> {
        self.0.range(publishes).next().map(|(publish, _)| *publish)
    }

    fn send(&mut self, publish: (u16, u64), out: &mut dyn Encoder) {
        if let Some(Return { reason, content }) = self.0.remove(&publish).flatten() {
            let [exchange, routing_key, properties, body] = &content;
            out.unroutable(publish.0, reason, (exchange, routing_key, properties, body));
        }
    }
}

impl Publisher {
    /// Makes each return wait for the confirms of its channel's earlier publishes, for a protocol
    /// whose returns have no sequence number. Otherwise the publish calls [`Encoder::unroutable`].
    pub fn order_returns(&mut self) {
        self.orders_returns = true;
    }

    /// Sends the waiting returns of `channels`, which are closing and get no further confirms.
    pub fn send_waiting_returns(&mut self, channels: RangeInclusive<u16>, out: &mut dyn Encoder) {
        let (first, last) = channels.into_inner();
        while let Some(publish) = self.returns.first_in((first, 0)..=(last, u64::MAX)) {
            self.returns.send(publish, out);
        }
    }
}
