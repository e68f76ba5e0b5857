//! The configuration that a reload replaces.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_config::{Config, Protocols};
use parking_lot::RwLock;

/// The configuration after the latest reload.
pub(crate) struct CurrentConfig {
    /// The connections of MQTT and STOMP hold the second part.
    whole: RwLock<(Arc<Config>, Arc<Protocols>)>,
    /// `max_message_size`, which each publish reads.
    message_bytes_max: AtomicU64,
}

fn parts(config: &Arc<Config>) -> (Arc<Config>, Arc<Protocols>) {
    (Arc::clone(config), Arc::new(config.protocols.clone()))
}

impl CurrentConfig {
    pub(crate) fn new(config: &Arc<Config>) -> CurrentConfig {
        CurrentConfig {
            whole: RwLock::new(parts(config)),
            message_bytes_max: config.limits.max_message_size.into(),
        }
    }

    pub(crate) fn set(&self, config: &Arc<Config>) {
        *self.whole.write() = parts(config);
        let bytes = config.limits.max_message_size;
        self.message_bytes_max.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> Arc<Config> {
        Arc::clone(&self.whole.read().0)
    }

    pub(crate) fn protocols(&self) -> Arc<Protocols> {
        Arc::clone(&self.whole.read().1)
    }

    #[inline]
    pub(crate) fn message_bytes_max(&self) -> u64 {
        self.message_bytes_max.load(Ordering::Relaxed)
    }
}
