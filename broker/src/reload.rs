//! Applies a changed configuration to the running node, on SIGHUP or on `reload_config`.
//!
//! A reload reads and builds everything with the functions of the start. It changes the node only
//! after all of them have succeeded.

use std::sync::{Arc, OnceLock};

use leveret_config::{Changes, Config};
use leveret_host::sync::WaitMutex;
use leveret_node::Node;

use crate::listeners::plugin_list::PluginList;
use crate::listeners::set::ListenerSet;
use crate::logging;

/// Reads the configuration from the sources of this process, with the plugins of `rabbitmq-server`.
type Source = Box<dyn Fn() -> Result<(Config, Option<Arc<PluginList>>), String> + Send + Sync>;

static SOURCE: OnceLock<Source> = OnceLock::new();

/// Held during a reload and during a change of the plugins.
pub(crate) static SETTINGS_WRITER: WaitMutex<()> = WaitMutex::new(());

/// Sets how this process reads its configuration again.
pub(crate) fn set_source(source: Source) {
    SOURCE.get_or_init(|| source);
}

/// Reloads the configuration, and logs the result. Returns the changed keys and the new warnings.
/// Blocks.
///
/// # Errors
/// The reason why the node keeps its previous configuration.
pub(crate) fn run(node: &Node) -> Result<(Changes, Vec<String>), String> {
    let _writer = SETTINGS_WRITER.lock();
    let (changes, warnings) = apply(node).inspect_err(|error| {
        tracing::error!(
            %error,
            "cannot reload the configuration; the node keeps its previous settings. Correct the \
             configuration before the node restarts"
        );
    })?;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }
    tracing::info!(
        applied = changes.applied.join(", "),
        ignored = changes.ignored.join(", "),
        "reloaded the configuration"
    );
    if !changes.need_restart.is_empty() {
        tracing::warn!(
            keys = changes.need_restart.join(", "),
            "changed keys need a restart; the node keeps their previous values. Restart it to \
             apply them"
        );
    }
    Ok((changes, warnings))
}

fn apply(node: &Node) -> Result<(Changes, Vec<String>), String> {
    let source = SOURCE.get();
    let source = source.ok_or("an embedded broker gets its settings from its program")?;
    let listeners = ListenerSet::of(node).ok_or("the node is starting or stopping")?;
    let (read, plugins) = source()?;
    let previous = node.config();
    let (config, changes) = previous.reloaded(read);
    let config = Arc::new(config);
    let reconfiguration = node.reconfiguration(Arc::clone(&config))?;
    // An unchanged log keeps its files, and the level from `set_log_level`.
    let has_new_log = logging::is_changed(&previous, &config);
    let log = has_new_log.then(|| logging::open(&config)).transpose()?;
    listeners.reload(&config, plugins.as_deref(), || {
        reconfiguration.commit();
        plugins.clone().into_iter().for_each(PluginList::install);
        log.into_iter().for_each(logging::Log::install);
    })?;
    logging::exchange::attach(node);
    let _runtime = listeners.runtime().enter();
    reconfiguration.finish();

    let mut warnings = config.warnings.clone();
    warnings.retain(|warning| !previous.warnings.contains(warning));
    if previous.auth != config.auth && !node.connections().is_empty() {
        warnings.push(
            "open connections keep the previous login backends. To have their clients log in \
             again, run `leveret ctl close_all_connections --global reload`"
                .to_owned(),
        );
    }
    Ok((changes, warnings))
}
