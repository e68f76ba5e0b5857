//! A member of a stream's consumer group. It gets no messages: the protocol starts a reader while
//! the member is active.

use std::sync::Arc;

use leveret_queue::{GroupRole, Membership, Start};
use leveret_topology::QueueInfo;

use super::inbox::MemberState;
use super::{Inbox, check_reference};
use crate::Subscription;
use crate::queues::streams::{end_deactivation, group_digest};
use crate::session::{ClientSession, Fault, SessionChannel};

/// A passive consumer of a channel, which [`SessionChannel::release_consumer`] ends.
#[derive(Debug)]
pub struct GroupMember {
    subscription: Subscription,
    state: Arc<MemberState>,
}

impl GroupMember {
    /// Joins the group `name`. `partition` is the stream's index in its super stream. This is a
    /// request, and needs the read permission.
    pub fn join(
        channel: &mut SessionChannel,
        client: &mut ClientSession,
        stream: &str,
        tag: &[u8],
        name: &str,
        partition: Option<u32>,
    ) -> Result<GroupMember, Fault> {
        let membership = Membership {
            group: group_digest(check_reference(name)?),
            partition,
            arrival: 0,
            role: GroupRole::Waiting,
        };
        let (inbox, subscription) = Inbox::attach(
            channel,
            client,
            (stream, tag),
            Start::Next,
            Some(membership),
        )?;
        Ok(GroupMember {
            subscription,
            state: inbox
                .member
                .clone()
                .expect("the inbox was made for a member"),
        })
    }

    /// The stream.
    pub fn stream(&self) -> &Arc<QueueInfo> {
        &self.subscription.queue
    }

    /// The member's role. A change wakes the connection.
    pub fn role(&self) -> GroupRole {
        self.state.place.lock().role
    }

    /// Ends the member's deactivation, if it has one. The session must be flushed, so that the next
    /// active member finds the offset that this one has stored.
    pub fn deactivated(&self, client: &mut ClientSession) {
        match &mut self.state.place.lock().role {
            role @ GroupRole::Deactivating => *role = GroupRole::Waiting,
            _ => return,
        }
        end_deactivation(&client.parts.queues, &self.subscription, client.now_ms);
    }
}
