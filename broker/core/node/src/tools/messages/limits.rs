//! Refuses copies that would make a destination drop or dead-letter messages for its length limit.
//!
//! The check assumes that no consumer takes messages meanwhile. It lets a request fail before it
//! changes anything. The destination's leader checks again when it admits the copies.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_topology::{Overflow, QueueInfo, QueueType, Refusal, belongs_to_exchange};
use serde::{Deserialize, Serialize};

use super::publish::Routed;
use super::{Messages, Result};
use crate::queues::search::unavailable;

/// The time for which a check waits for the length of a destination.
const LENGTH_TIMEOUT: Duration = Duration::from_secs(30);

/// Messages and their bytes, as a length limit counts them.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Load {
    messages: u64,
    bytes: u64,
}

impl Load {
    fn plus(self, other: Load) -> Load {
        Load {
            messages: self.messages.saturating_add(other.messages),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

/// The copies that are planned for destinations with a length limit.
pub(super) struct LimitCheck<'a> {
    tools: &'a Messages,
    /// The length of each destination and the load that is planned for it, by queue id.
    destinations: BTreeMap<QueueId, (Load, Load)>,
}

/// Whether a queue drops or dead-letters messages at a length limit.
pub(super) fn drops_at_limit(queue: &QueueInfo) -> bool {
    let settings = &queue.settings;
    let is_limited = settings.max_length.is_some() || settings.max_length_bytes.is_some();
    // An exchange's history has only further copies, and is meant to keep the last few.
    let is_history = belongs_to_exchange(&queue.name) && queue.delayed_exchange().is_none();
    is_limited && settings.overflow != Overflow::RejectPublish && !is_history
}

impl<'a> LimitCheck<'a> {
    pub fn new(tools: &'a Messages) -> Self {
        LimitCheck {
            tools,
            destinations: BTreeMap::new(),
        }
    }

    /// Plans a copy whose body has `size` bytes, in each of its queues.
    pub fn add_copy(&mut self, copy: &Routed, size: u32) -> Result<()> {
        for queue in &copy.queues {
            let mut bytes = u64::from(size);
            if queue.kind == QueueType::Stream {
                bytes += u64::from(copy.overhead());
            }
            self.add(queue, Load { messages: 1, bytes })?;
        }
        Ok(())
    }

    /// Plans a load, and refuses it beyond the length limit of `queue`.
    pub fn add(&mut self, queue: &QueueInfo, load: Load) -> Result<()> {
        if !drops_at_limit(queue) {
            return Ok(());
        }
        let (length, planned) = match self.destinations.entry(queue.id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert((self.tools.length(queue)?, Load::default())),
        };
        *planned = planned.plus(load);
        let Load { messages, bytes } = length.plus(*planned);
        let settings = &queue.settings;
        if settings.max_length.is_some_and(|max| messages > max)
            || settings.max_length_bytes.is_some_and(|max| bytes > max)
        {
            return Err(Refusal::precondition(format!(
                "the messages would fill {} beyond its length limit, so it would drop or \
                 dead-letter some. Raise that limit, send fewer, or allow the drops with \
                 --allow-drops (allow_drops in the HTTP API)",
                queue.resource()
            )));
        }
        Ok(())
    }

    /// The load that is planned for a queue, or `None` if that has no limit to check.
    pub fn planned(&self, queue: &QueueInfo) -> Option<Load> {
        let (_, planned) = self.destinations.get(&queue.id)?;
        Some(*planned)
    }
}

impl Messages {
    fn length(&self, queue: &QueueInfo) -> Result<Load> {
        let mut length = None;
        // A new queue, or one without a leader, has no stats yet.
        self.finder.wait(LENGTH_TIMEOUT, || {
            length = self.reports.length_everywhere(queue);
            length.is_some()
        });
        let (messages, bytes) = length.ok_or_else(|| {
            unavailable(format!("cannot read the length of {}", queue.resource()))
        })?;
        Ok(Load { messages, bytes })
    }
}
