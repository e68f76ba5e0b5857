//! The compatibility mode.

use leveret_topology::Compatibility;

use crate::Config;

/// The variable that gives `leveret.compatibility` to the programs with RabbitMQ's names, for an
/// image that is asked for its version before it has a configuration.
pub const COMPATIBILITY_VARIABLE: &str = "LEVERET_COMPATIBILITY";

impl Config {
    /// The configured mode.
    #[inline]
    pub fn compatibility(&self) -> &'static Compatibility {
        self.compatibility
    }

    /// Names the setting for files that come from the RabbitMQ of `source`, unless it is set. An
    /// explicit `rabbitmq-3` counts as a decision against it.
    pub fn compatibility_advice(&self, source: &Compatibility) -> Option<String> {
        let own = self.compatibility();
        let is_declined = own == Compatibility::RABBITMQ_3 && self.explicit.compatibility;
        (source != own && source != Compatibility::RABBITMQ_3 && !is_declined).then(|| {
            format!(
                "these files are from RabbitMQ {}: set `leveret.compatibility = {}` before queues \
                 are declared or imported. Otherwise quorum queues have the priorities and the \
                 delivery limit of RabbitMQ {}",
                source.series, source.name, own.version
            )
        })
    }
}
