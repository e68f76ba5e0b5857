//! Enters a stream connection's publishers, subscriptions and errors in the node's registry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_topology::QueueInfo;

use crate::clients::connections::streams::{ListedPublisher, ListedSubscription};
use crate::session::ClientSession;

impl ClientSession {
    /// Lists a publisher until the result is dropped. `reference` is empty if it has no name.
    pub fn list_stream_publisher(
        &self,
        id: u8,
        stream: &QueueInfo,
        reference: &str,
    ) -> Arc<ListedPublisher> {
        let listed = Arc::new(ListedPublisher::named(reference));
        if let Some(info) = self.info() {
            let registry = &self.base.connections().streams;
            registry.publishers.insert(info.id, id, stream, &listed);
        }
        listed
    }

    /// Lists a subscription until the result is dropped. The caller bounds the size of
    /// `properties`.
    pub fn list_stream_subscription(
        &self,
        id: u8,
        stream: &QueueInfo,
        properties: BTreeMap<String, String>,
    ) -> Arc<ListedSubscription> {
        let listed = Arc::new(ListedSubscription::with(properties));
        if let Some(info) = self.info() {
            let registry = &self.base.connections().streams;
            registry.subscriptions.insert(info.id, id, stream, &listed);
        }
        listed
    }

    /// Counts a response code other than OK for the metrics.
    pub fn count_stream_error(&self, code: u16) {
        let errors = &self.base.connections().streams.errors;
        if let Some(counter) = errors.get(usize::from(code)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }
}
