//! A channel's publishes by queue, until the node's lists of publishers take them.

use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_topology::QueueInfo;
use rustc_hash::FxHashMap;

/// The most queues that a channel counts between two samplings. It omits further ones.
const QUEUES_MAX: usize = 64 * 1024;
/// The most routes that are counted as a whole. Further ones are counted queue by queue.
const ROUTES_MAX: usize = 64;

type RoutedQueues = Arc<[Arc<QueueInfo>]>;

/// The messages that a channel has published since the last sampling.
#[derive(Debug, Default)]
pub(crate) struct Routed {
    /// The first queue and its count. Most channels publish to one queue, and need no lookup.
    first: Option<(QueueId, u64)>,
    queues: FxHashMap<QueueId, u64>,
    /// Routes to several queues by their address, so that a wide fanout costs one addition.
    routes: FxHashMap<usize, (RoutedQueues, u64)>,
}

impl Routed {
    #[inline]
    pub(super) fn add(&mut self, queue: QueueId, messages: u64) {
        let (first, count) = self.first.get_or_insert((queue, 0));
        if *first == queue {
            *count += messages;
        } else if let Some(count) = self.queues.get_mut(&queue) {
            *count += messages;
        } else if self.queues.len() < QUEUES_MAX {
            self.queues.insert(queue, messages);
        }
    }

    pub(super) fn add_route(&mut self, route: &Arc<[Arc<QueueInfo>]>, messages: u64) {
        let address = Arc::as_ptr(route).addr();
        if let Some((_, count)) = self.routes.get_mut(&address) {
            *count += messages;
        } else if self.routes.len() < ROUTES_MAX {
            self.routes.insert(address, (Arc::clone(route), messages));
        } else {
            route.iter().for_each(|queue| self.add(queue.id, messages));
        }
    }

    /// The messages for each queue.
    pub(crate) fn by_queue(mut self) -> impl Iterator<Item = (QueueId, u64)> {
        for (route, messages) in std::mem::take(&mut self.routes).into_values() {
            route.iter().for_each(|queue| self.add(queue.id, messages));
        }
        self.first.into_iter().chain(self.queues)
    }
}
