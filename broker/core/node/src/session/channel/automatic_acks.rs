//! Keeps automatic acks away from queues with `key-concurrency`. Such an ack frees the message's key
//! before the client has processed it.

use leveret_topology::QueueInfo;

use super::SessionChannel;
use crate::clients::pending_reply::Question;
use crate::session::{ClientSession, Fault};

/// The error for automatic acks on `queue` under its current policies, if they forbid them.
pub(super) fn refusal(client: &ClientSession, queue: &QueueInfo) -> Option<Fault> {
    let topology = client.base.topology();
    topology
        .dispatch(topology.queue_by_id(queue.id)?)
        .key_concurrency?;
    Some(Fault::precondition(format!(
        "key-concurrency needs manual acknowledgements: cannot read {} with automatic ones",
        queue.resource()
    )))
}

impl ClientSession {
    /// Checks that a queue permits automatic acks, if it exists. The caller has checked that the
    /// client may read it. The rerun of a request that is attaching its consumer always passes.
    ///
    /// # Errors
    /// 406 if the queue has `key-concurrency`.
    pub fn check_automatic_acks(&self, queue: &str) -> Result<(), Fault> {
        let is_rerun = self.request.asked.was_asked(Question::Attach);
        let queue = self.known_queue(queue).filter(|_| !is_rerun);
        queue.and_then(|it| refusal(self, &it)).map_or(Ok(()), Err)
    }
}

impl SessionChannel {
    /// Says whether the next consumers count as having automatic acks, whatever their `no_ack` is.
    /// A protocol that acks for its client sets `true`.
    pub fn set_automatic_acks(&mut self, is_automatic: bool) {
        self.automatic_acks = Some(is_automatic);
    }

    /// The consumers that a policy has forbidden since they attached, by index.
    pub(in crate::session) fn forbidden_consumers(
        &self,
        client: &ClientSession,
    ) -> Vec<(u32, Fault)> {
        let all = self.consumers.indexed();
        all.filter(|(index, it)| it.is_automatic && !self.is_cancelling(*index))
            .filter_map(|(index, it)| Some((index, refusal(client, &it.subscription.queue)?)))
            .collect()
    }
}
