//! The part of a changed configuration that a running node takes, and the keys that have changed.
//!
//! The key table says which keys need a restart. A test holds [`Config::reloaded`] to it.

use std::collections::BTreeMap;

use crate::keys::{Effect, KeySpec, find};
use crate::reader::Key;
use crate::{Config, Explicit};

/// The keys that were added, removed or given another value, in alphabetical order. Values are left
/// out, because some are secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// The node uses their new values.
    pub applied: Vec<String>,
    /// The node keeps their previous values until it restarts.
    pub need_restart: Vec<String>,
    /// Leveret accepts them, and they have no effect.
    pub ignored: Vec<String>,
}

fn spec_of(key: &str) -> Option<&'static KeySpec> {
    find(&Key::from_shown(key)).map(|(_, spec)| spec)
}

fn needs_restart(key: &str) -> bool {
    spec_of(key).is_some_and(|spec| spec.effect == Effect::Used && spec.needs_restart)
}

impl Changes {
    fn between(running: &Config, read: &Config) -> Changes {
        let mut values = BTreeMap::<&str, [Option<&str>; 2]>::new();
        for (side, config) in [running, read].into_iter().enumerate() {
            for (key, value) in &config.given {
                values.entry(key).or_default()[side] = Some(value);
            }
        }
        let mut changes = Changes::default();
        for (key, _) in values.into_iter().filter(|(_, [old, new])| old != new) {
            let list = match spec_of(key) {
                Some(spec) if spec.effect == Effect::NoEffect => &mut changes.ignored,
                _ if needs_restart(key) => &mut changes.need_restart,
                _ => &mut changes.applied,
            };
            list.push(key.to_owned());
        }
        changes
    }
}

impl Config {
    /// The configuration of a node that runs with `self` and has now read `read`. It keeps the
    /// settings that need a restart, so each reload reports their keys until then.
    pub fn reloaded(&self, read: Config) -> (Config, Changes) {
        let changes = Changes::between(self, &read);
        let kept = self.settings().filter(|((key, _), _)| needs_restart(key));
        let taken = read.settings().filter(|((key, _), _)| !needs_restart(key));
        let (given, origins) = kept.chain(taken).unzip();
        let mut next = Config {
            net: read.net,
            tls: read.tls,
            limits: read.limits,
            resources: read.resources,
            log: read.log,
            management: read.management,
            prometheus: read.prometheus,
            auth: read.auth,
            restrictions: read.restrictions,
            protocols: read.protocols,
            explicit: Explicit {
                compatibility: self.explicit.compatibility,
                queue_groups: self.explicit.queue_groups,
                leader_locator: self.explicit.leader_locator,
                event_exchange: self.explicit.event_exchange,
                ..read.explicit
            },
            ignored: read.ignored,
            files: read.files,
            warnings: read.warnings,
            given,
            origins,
            ..self.clone()
        };
        next.tls.reload_interval_ms = self.tls.reload_interval_ms;
        next.resources.monitor_interval_ms = self.resources.monitor_interval_ms;
        next.protocols.mqtt.exchange = self.protocols.mqtt.exchange.clone();
        next.queues.consumer_timeout_ms = read.queues.consumer_timeout_ms;
        next.queues.default_prefetch = read.queues.default_prefetch;
        next.access.mechanisms = read.access.mechanisms;
        // The keys of the default user also decide whether `guest` is confined, and need a restart.
        let is_of_loopback = |key: &String| key.starts_with("loopback_users");
        if changes.applied.iter().any(is_of_loopback) {
            next.access.loopback_users = read.access.loopback_users;
            next.access.confines_default_password = read.access.confines_default_password;
        }
        (next, changes)
    }

    /// Each given key and value, with its origin. An option of the command line may have none.
    fn settings(&self) -> impl Iterator<Item = ((String, String), String)> {
        let origins = self.origins.iter().cloned();
        let origins = origins.chain(std::iter::repeat(String::new()));
        self.given.iter().cloned().zip(origins)
    }
}
