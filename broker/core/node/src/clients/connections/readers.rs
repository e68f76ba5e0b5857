//! The connections that use each queue. The listing of one queue asks only those that have read
//! from it.

use std::collections::BTreeSet;

use leveret_bytes::QueueId;
use leveret_topology::OwnerId;

/// Pairs of a queue and a connection. A pair stays until either of them ends.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    by_queue: BTreeSet<(QueueId, OwnerId)>,
    by_connection: BTreeSet<(OwnerId, QueueId)>,
}

impl Readers {
    pub fn add(&mut self, queue: QueueId, connection: OwnerId) {
        if self.by_queue.insert((queue, connection)) {
            self.by_connection.insert((connection, queue));
        }
    }

    /// The readers of a queue, in ascending order.
    pub fn of(&self, queue: QueueId) -> Vec<OwnerId> {
        let pairs = (queue, OwnerId(0))..=(queue, OwnerId(u128::MAX));
        self.by_queue.range(pairs).map(|it| it.1).collect()
    }

    /// Removes and returns the readers of a queue.
    pub fn remove_queue(&mut self, queue: QueueId) -> Vec<OwnerId> {
        let readers = self.of(queue);
        for connection in &readers {
            self.remove(queue, *connection);
        }
        readers
    }

    pub fn remove_connection(&mut self, connection: OwnerId) {
        let pairs = (connection, QueueId(0))..=(connection, QueueId::MAX);
        while let Some(&(_, queue)) = self.by_connection.range(pairs.clone()).next() {
            self.remove(queue, connection);
        }
    }

    fn remove(&mut self, queue: QueueId, connection: OwnerId) {
        self.by_queue.remove(&(queue, connection));
        self.by_connection.remove(&(connection, queue));
    }
}
