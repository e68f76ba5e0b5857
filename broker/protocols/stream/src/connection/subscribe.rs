//! Starts and ends subscriptions, and lets them take turns at the output.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_amqp10_codec::StreamFilter;
use leveret_node::session::SessionChannel;
use leveret_node::streams::{OffsetSpec, StreamReader, read_metadata};
use leveret_stream_codec::{self as codec, Code, ServerFrame};
use leveret_topology::Permission;

use super::lookup::expect_stream;
use super::{Connection, channel_of};
use crate::error::{Error, Result};
use crate::subscription::{START_DELAY, Subscription, member_tag, reader_tag};
use crate::timer::Timer;

/// Limit on the names and values of a subscription's properties, which listings keep.
const PROPERTIES_BYTES_MAX: usize = 64 << 10;
/// Limit on the property `name`, under which clients store the subscription's offset.
const NAME_BYTES_MAX: usize = 255;

pub(super) type Properties = BTreeMap<String, String>;

pub(super) fn start_of(given: codec::OffsetSpec) -> OffsetSpec {
    match given {
        codec::OffsetSpec::First => OffsetSpec::First,
        codec::OffsetSpec::Last => OffsetSpec::Last,
        codec::OffsetSpec::Next => OffsetSpec::Next,
        codec::OffsetSpec::Offset(offset) => OffsetSpec::Offset(offset),
        codec::OffsetSpec::Timestamp(ms) => OffsetSpec::Timestamp(ms.try_into().unwrap_or(0)),
    }
}

fn is_set(properties: &Properties, name: &str) -> bool {
    properties.get(name).is_some_and(|value| value == "true")
}

fn filter_of(properties: &Properties) -> Option<StreamFilter> {
    let wanted = properties
        .iter()
        .filter(|(name, _)| name.starts_with("filter."));
    let values = BTreeSet::from_iter(wanted.map(|(_, value)| value.as_bytes().to_vec()));
    (!values.is_empty()).then(|| StreamFilter {
        values,
        matches_unfiltered: is_set(properties, "match-unfiltered"),
    })
}

impl Connection {
    pub(super) fn subscribe(
        &mut self,
        id: u8,
        stream: &str,
        start: OffsetSpec,
        credit: u16,
        given: &[(&str, &str)],
    ) -> Result {
        // The client may have renewed its login while this request was parked.
        read_metadata(&mut self.client, |view| {
            view.check(stream, Permission::Read)?;
            expect_stream(view, stream)
        })?;
        if self.subscriptions.contains_key(&id) {
            return Err(Error::Routine(Code::SUBSCRIPTION_ID_ALREADY_EXISTS));
        }
        let bytes: usize = given
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        if bytes > PROPERTIES_BYTES_MAX {
            return Err(Error::precondition(
                "the properties of a subscription exceed 64 KiB",
            ));
        }
        let properties = Properties::from_iter(
            given
                .iter()
                .map(|&(name, value)| (name.into(), value.into())),
        );
        if properties
            .get("name")
            .is_some_and(|name| name.len() > NAME_BYTES_MAX)
        {
            return Err(Error::precondition(
                "the name of a subscription exceeds 255 bytes, so it could not store an offset",
            ));
        }
        let (stream, reader, member) = if is_set(&properties, "single-active-consumer") {
            let member = self.join_group(id, stream, start, &properties)?;
            (Arc::clone(member.group.stream()), None, Some(member))
        } else {
            let reader = self.open_reader(id, stream, start)?;
            (Arc::clone(reader.stream()), Some(reader), None)
        };
        self.streams.watch(&self.client, &stream);
        let mut subscription = Subscription {
            id,
            filter: filter_of(&properties),
            listed: self
                .streams
                .list_subscription(&self.client, id, &stream, properties),
            stream,
            reader: None,
            member,
            credit: 0,
            start_delay: Timer::start(START_DELAY, &self.client),
        };
        subscription.add_credit(credit);
        match reader {
            Some(reader) => subscription.start_reading(reader, start),
            None => subscription.listed.set_active(false),
        }
        self.subscriptions.insert(id, subscription);
        Ok(())
    }

    pub(super) fn open_reader(
        &mut self,
        id: u8,
        stream: &str,
        start: OffsetSpec,
    ) -> Result<StreamReader> {
        let (channel, tag) = (channel_of(&mut self.channels)?, reader_tag(id));
        StreamReader::subscribe(channel, &mut self.client, stream, &tag, start).map_err(Error::from)
    }

    pub(super) fn unsubscribe(&mut self, id: u8) -> Result {
        if !self.subscriptions.contains_key(&id) {
            return Err(Error::Routine(Code::SUBSCRIPTION_ID_DOES_NOT_EXIST));
        }
        self.remove_subscription(id);
        Ok(())
    }

    pub(super) fn remove_subscription(&mut self, id: u8) {
        self.subscriptions.remove(&id);
        self.flush();
        if let Ok(channel) = channel_of(&mut self.channels) {
            channel.release_consumer(&mut self.client, &reader_tag(id));
            channel.release_consumer(&mut self.client, &member_tag(id));
        }
    }

    pub(super) fn consumer_cancelled(&mut self, handle: u64) {
        // The consumer may belong to a parked request whose answer has just arrived.
        self.run_parked();
        let (_, _, index) = SessionChannel::split_handle(handle);
        if let Ok(channel) = channel_of(&mut self.channels)
            && let Some(tag) = channel.cancel_by_broker(&self.client, index)
            && let Some(owner) = self
                .subscriptions
                .values()
                .find(|owner| *tag == *reader_tag(owner.id) || *tag == *member_tag(owner.id))
        {
            self.end_stream(&owner.stream.name.clone());
        }
    }

    /// As in RabbitMQ, an inactive member of a group keeps the credit, but also gets an error.
    pub(super) fn add_credit(&mut self, subscription: u8, chunks: u16) -> Result {
        let code = match self.subscriptions.get_mut(&subscription) {
            Some(found) => {
                found.add_credit(chunks);
                if found.reader.is_some() {
                    return Ok(());
                }
                Code::PRECONDITION_FAILED
            }
            None => Code::SUBSCRIPTION_ID_DOES_NOT_EXIST,
        };
        self.writer
            .send(&ServerFrame::CreditError { code, subscription });
        Err(Error::Routine(code))
    }

    /// Gives each subscription one turn, starting with the first that the last poll left out.
    pub(super) fn deliver_chunks(&mut self) {
        let Ok(channel) = channel_of(&mut self.channels) else {
            return;
        };
        let mut has_more = false;
        for _ in 0..self.subscriptions.len() {
            if self.writer.output.is_full() {
                // The connection's task polls again after it has written.
                return;
            }
            let next = match self
                .subscriptions
                .range_mut(self.next_subscription..)
                .next()
            {
                Some((_, subscription)) => Some(subscription),
                None => self.subscriptions.values_mut().next(),
            };
            if let Some(subscription) = next {
                self.next_subscription = subscription.id.wrapping_add(1);
                has_more |= subscription.deliver(channel, &mut self.client, &mut self.writer);
            }
        }
        if has_more && self.writer.output.is_empty() {
            // A filter has left nothing to write.
            self.client.outbox().wake();
        }
    }
}
