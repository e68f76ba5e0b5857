//! Single active consumers. The stream's leader assigns the roles, and the connection passes each
//! change to its client as a ConsumerUpdate. A subscription has one unanswered update at most.

use leveret_node::session::generations;
use leveret_node::streams::{GroupMember, OffsetSpec, read_metadata};
use leveret_queue::GroupRole;
use leveret_stream_codec::ServerFrame;

use super::subscribe::Properties;
use super::{Connection, channel_of};
use crate::error::{Error, Result};
use crate::subscription::{Member, Subscription, member_tag, reader_tag};

/// The time for the answer to a ConsumerUpdate, as in RabbitMQ. The whole group waits for it.
const ANSWER_TIMEOUT_MS: u64 = 60_000;

impl Connection {
    pub(super) fn join_group(
        &mut self,
        id: u8,
        stream: &str,
        start: OffsetSpec,
        properties: &Properties,
    ) -> Result<Member> {
        let Some(name) = properties.get("name") else {
            return Err(Error::precondition(
                "a single active consumer needs the property 'name'",
            ));
        };
        let partition = match properties.get("super-stream") {
            None => None,
            Some(super_stream) => read_metadata(&mut self.client, |view| {
                let partitions = view
                    .topology
                    .partitions_of(view.vhost, super_stream)
                    .unwrap_or_default();
                let index = partitions
                    .iter()
                    .position(|partition| partition.name.as_str() == stream);
                Ok(index.map(|index| index as u32))
            })?,
        };
        let (channel, tag) = (channel_of(&mut self.channels)?, member_tag(id));
        Ok(Member {
            group: GroupMember::join(channel, &mut self.client, stream, &tag, name, partition)?,
            start,
            is_activated: false,
            unanswered: None,
        })
    }

    /// Tells the client of changed roles, and ends the deactivations that it has answered.
    pub(super) fn follow_groups(&mut self) {
        for subscription in self.subscriptions.values_mut() {
            let Some(
                member @ Member {
                    unanswered: None, ..
                },
            ) = &mut subscription.member
            else {
                continue;
            };
            let role = member.group.role();
            let active = role == GroupRole::Active;
            if active == member.is_activated {
                if role == GroupRole::Deactivating {
                    // The next active member must find the offset that this one has stored.
                    self.client.flush(generations(&self.channels));
                    member.group.deactivated(&mut self.client);
                }
                continue;
            }
            if subscription.reader.take().is_some() {
                self.client.flush(generations(&self.channels));
                if let Ok(channel) = channel_of(&mut self.channels) {
                    channel.release_consumer(&mut self.client, &reader_tag(subscription.id));
                }
            }
            self.last_correlation = self.last_correlation.wrapping_add(1);
            member.is_activated = active;
            member.unanswered = Some((
                self.last_correlation,
                self.client.polled_ms() + ANSWER_TIMEOUT_MS,
            ));
            subscription.listed.set_active(active);
            self.writer.send(&ServerFrame::ConsumerUpdate {
                correlation: self.last_correlation,
                subscription: subscription.id,
                active,
            });
        }
    }

    /// The subscription whose unanswered ConsumerUpdate has this correlation id.
    pub(super) fn subscription_asked(&self, correlation: u32) -> Option<&Subscription> {
        self.subscriptions.values().find(|subscription| {
            let unanswered = subscription
                .member
                .as_ref()
                .and_then(|member| member.unanswered);
            unanswered.is_some_and(|(asked, _)| asked == correlation)
        })
    }

    /// Starts the reader of an activated member. The answer for an ended subscription is ignored.
    pub(super) fn update_answered(
        &mut self,
        correlation: u32,
        start: Option<OffsetSpec>,
    ) -> Result {
        let asked = self
            .subscription_asked(correlation)
            .and_then(|subscription| {
                let member = subscription.member.as_ref()?;
                let start = member.is_activated.then_some(start.unwrap_or(member.start));
                Some((subscription.id, subscription.stream.name.clone(), start))
            });
        let Some((id, stream, start)) = asked else {
            return Ok(());
        };
        self.flush();
        let reader = start
            .map(|start| self.open_reader(id, &stream, start))
            .transpose();
        if let Err(Error::Refused(fault)) = &reader {
            self.fail_stream(&stream, &fault.text);
        }
        let started = reader?.zip(start);
        if let Some(subscription) = self.subscriptions.get_mut(&id)
            && let Some(member) = &mut subscription.member
        {
            member.unanswered = None;
            if let Some((reader, start)) = started {
                subscription.start_reading(reader, start);
            }
        }
        Ok(())
    }

    /// Gives the client its full time again, because the broker has not been reading its input.
    pub(super) fn restart_answer_timeouts(&mut self) {
        let members = self
            .subscriptions
            .values_mut()
            .filter_map(|subscription| subscription.member.as_mut());
        for (_, deadline_ms) in members.filter_map(|member| member.unanswered.as_mut()) {
            *deadline_ms = self.client.polled_ms() + ANSWER_TIMEOUT_MS;
        }
    }

    pub(super) fn check_unanswered_updates(&mut self) {
        // An idle connection has not read the clock.
        self.client.begin_poll();
        // The answer may be behind a frame that waits for the broker.
        if self.frame.was_held
            || self.frame.is_repeated
            || self.parked.stops_input()
            || self.client.is_in_flight_full()
        {
            self.restart_answer_timeouts();
        }
        let mut unanswered = self
            .subscriptions
            .values()
            .filter_map(|subscription| subscription.member.as_ref()?.unanswered);
        if unanswered.any(|(_, deadline_ms)| deadline_ms <= self.client.polled_ms()) {
            self.end("the client has not answered a ConsumerUpdate within 60 seconds");
        }
    }
}
