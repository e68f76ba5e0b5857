//! The interface through which a shovel reaches its broker.

use leveret_bytes::QueueId;
use tokio::io::DuplexStream;

/// The messages of a source queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backlog {
    /// The number that a consumer can get.
    pub ready: u64,
    /// Further messages may come back from a consumer.
    pub may_have_held: bool,
}

/// The broker that shovels run in.
pub trait Host: Send + Sync + 'static {
    /// Opens an in-process connection. If `trusted`, the login needs no password.
    fn dial(&self, trusted: bool) -> DuplexStream;
    /// The cluster's name.
    fn cluster_name(&self) -> String;
    /// Milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// The stored position of a shovel, if it has one.
    fn position(&self, vhost: &str, name: &str) -> Option<serde_json::Value>;
    /// Stores the position of a shovel, and returns whether that worked. Blocks.
    fn store_position(&self, _vhost: &str, _name: &str, _value: serde_json::Value) -> bool {
        true
    }
    /// The backlog of a local queue. A missing queue has none. Blocks.
    ///
    /// # Errors
    /// The queue has no leader.
    fn backlog(&self, vhost: &str, queue: &str) -> Result<Backlog, String>;
    /// The id of a local queue, if it is a stream.
    fn stream_id(&self, _vhost: &str, _queue: &str) -> Option<QueueId> {
        None
    }
    /// The offset after the last committed message of the local stream with this id, or 0 if it is
    /// empty. `None` if the host does not report offsets. Blocks.
    ///
    /// # Errors
    /// The stream was deleted, or has no leader.
    fn stream_end(&self, _id: QueueId) -> Result<Option<i64>, String> {
        Ok(None)
    }
}
