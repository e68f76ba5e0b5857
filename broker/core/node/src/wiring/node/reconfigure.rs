//! Gives a running node a reloaded configuration. Only the first step can fail, and it changes
//! nothing.

use std::sync::Arc;

use leveret_config::Config;

use crate::Node;
use crate::clients::outbox::ConsumerCheck;
use crate::metadata::restrictions::RuleSet;

/// A checked configuration that is not in effect yet.
pub struct Reconfiguration<'a> {
    node: &'a Node,
    previous: Arc<Config>,
    config: Arc<Config>,
    rules: Arc<RuleSet>,
}

impl Node {
    /// Builds the restrictions and login backends of `config`, a result of [`Config::reloaded`].
    /// The caller runs one reconfiguration at a time. Blocks.
    ///
    /// # Errors
    /// Names the first key whose pattern, policy, password or backend is invalid.
    pub fn reconfiguration(&self, config: Arc<Config>) -> Result<Reconfiguration<'_>, String> {
        let previous = self.config();
        Ok(Reconfiguration {
            node: self,
            rules: self.rules.successor(&previous, &config)?,
            previous,
            config,
        })
    }
}

impl Reconfiguration<'_> {
    /// Makes the configuration that of new connections and requests.
    pub fn commit(&self) {
        self.node.rules.replace(Arc::clone(&self.rules));
        self.node.base.current_config.set(&self.config);
    }

    /// Applies the alarm thresholds and the log exchange, after [`Self::commit`]. Blocks on a stalled
    /// disk, and needs the context of the node's runtime.
    pub fn finish(self) {
        self.node.monitor.follow_config(&self.previous);
        if self.config.queues.consumer_timeout_ms != self.previous.queues.consumer_timeout_ms {
            for connection in self.node.base().connections.list() {
                connection.outbox.request_consumer_check(ConsumerCheck::All);
            }
        }
        if self.config.log.exchange.is_on && !self.previous.log.exchange.is_on {
            self.node.event_exchange.declare_log_exchange();
        }
    }
}
