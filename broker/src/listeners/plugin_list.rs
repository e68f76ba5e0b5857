//! The enabled plugins of a process that was started as `rabbitmq-server`.
//!
//! The list starts as `enabled_plugins` or its variable says. `rabbitmq-plugins` changes it and the
//! file, as in RabbitMQ. A process of `leveret server` has no list.

use std::path::PathBuf;
use std::sync::Arc;

use leveret_config::{Config, Protocol, Protocols};
use leveret_ctl::enabled_plugins::{self, implies};
use leveret_ctl::environment::Environment;
use leveret_ctl::protocol::Request;
use parking_lot::Mutex;

const MANAGEMENT: &str = "rabbitmq_management";

static LIST: Mutex<Option<Arc<PluginList>>> = Mutex::new(None);

/// The plugins, and the settings that apply without them.
pub(crate) struct PluginList {
    names: Mutex<Vec<String>>,
    /// The names before any command has changed them.
    as_read: Vec<String>,
    /// The file that the next start reads, unless the variable replaces it.
    pub(crate) file: Option<PathBuf>,
    /// The protocols' settings without the listed plugins.
    pub(crate) protocols: Protocols,
    /// Whether the settings enable the event exchange without the list.
    pub(crate) has_events: bool,
}

/// The list of this process.
pub(crate) fn get() -> Option<Arc<PluginList>> {
    LIST.lock().clone()
}

impl PluginList {
    /// Reads the list. `config` has the settings of the configuration files alone.
    pub(crate) fn read(environment: &Environment, config: &Config) -> Result<Self, String> {
        let path = enabled_plugins::path(environment);
        let names = enabled_plugins::read(environment);
        let mut names = names.map_err(|error| format!("{}: {error}", path.display()))?;
        // A key such as `leveret.plugins.mqtt = false` takes precedence.
        for (plugin, _) in enabled_plugins::SWITCHED {
            let is_switched_off = match Protocol::of_plugin(plugin) {
                Some(protocol) => config.explicit.plugins.get(&protocol) == Some(&false),
                None => config.explicit.event_exchange && !config.event_exchange.enabled,
            };
            if is_switched_off {
                let removed = Vec::from_iter(names.extract_if(.., |name| implies(name, plugin)));
                // `rabbitmq_stream_management` may be the only name that opens the HTTP API.
                if removed.iter().any(|name| implies(name, MANAGEMENT)) {
                    names.push(MANAGEMENT.to_owned());
                }
            }
        }
        let mut protocols = config.protocols.clone();
        protocols.all_interfaces |= !config.explicit.all_interfaces;
        let is_replaced = environment.variable(enabled_plugins::VARIABLE).is_some();
        // A reload keeps the changes that a command could not write to the file.
        let running = get().filter(|running| running.as_read == names);
        Ok(PluginList {
            names: Mutex::new(running.map_or_else(|| names.clone(), |running| running.names())),
            as_read: names,
            file: (!is_replaced).then_some(path),
            protocols,
            has_events: config.event_exchange.enabled,
        })
    }

    /// Makes this the list of the process.
    pub(crate) fn install(self: Arc<Self>) {
        *LIST.lock() = Some(self);
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.names.lock().clone()
    }

    /// Whether `plugin` is listed, or needed by a listed one.
    pub(crate) fn has(&self, plugin: &str) -> bool {
        self.names.lock().iter().any(|name| implies(name, plugin))
    }

    /// Applies `enable`, `disable` or `set`.
    ///
    /// # Errors
    /// Returns the reason why the next start will not see the change. It is in effect until then.
    pub(crate) fn change(&self, request: &Request) -> Result<(), String> {
        enabled_plugins::apply(request, &mut self.names.lock());
        let Some(path) = &self.file else {
            return Err(format!("{} is set", enabled_plugins::VARIABLE));
        };
        let changed = enabled_plugins::change_file(path, request);
        changed.map_err(|error| format!("{}: {error}", path.display()))
    }
}
