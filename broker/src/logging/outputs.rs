//! Passes each line to the outputs that select it. A reload replaces the outputs.
//!
//! `tracing_subscriber::reload` cannot do that, because a layer with a filter of its own must be
//! there when the subscriber is built. A line that no output selects costs nothing: `tracing` caches
//! that for each call site.

use std::sync::{Arc, LazyLock};

use leveret_config::LogLevel;
use parking_lot::RwLock;
use tracing::subscriber::Interest;
use tracing::{Event, Metadata};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::Context;
use tracing_subscriber::{Layer, Registry};

use super::filter::Selection;

/// One destination of the log, with its format.
pub(super) struct Output {
    selection: Selection,
    /// The selection at the level in effect.
    targets: RwLock<Targets>,
    pub(super) layer: Box<dyn Layer<Registry> + Send + Sync>,
}

impl Output {
    pub(super) fn new(selection: Selection, layer: impl Layer<Registry> + Send + Sync) -> Output {
        Output {
            targets: RwLock::new(selection.targets(None)),
            selection,
            layer: Box::new(layer),
        }
    }

    fn selects(&self, line: &Metadata<'_>) -> bool {
        !line.is_span()
            && self
                .targets
                .read()
                .would_enable(line.target(), line.level())
    }
}

static OUTPUTS: LazyLock<RwLock<Arc<Vec<Output>>>> = LazyLock::new(RwLock::default);

/// The caller holds no lock, so an output may log.
fn current() -> Arc<Vec<Output>> {
    Arc::clone(&OUTPUTS.read())
}

pub(super) fn replace(outputs: Vec<Output>) {
    let previous = std::mem::replace(&mut *OUTPUTS.write(), Arc::new(outputs));
    tracing::callsite::rebuild_interest_cache();
    drop(previous);
}

/// Sets the level of all outputs, until the node restarts or a reload changes the log.
pub(crate) fn set_level(level: LogLevel) {
    for output in current().iter() {
        *output.targets.write() = output.selection.targets(Some(level));
    }
    tracing::callsite::rebuild_interest_cache();
}

/// The only layer of the process's subscriber.
pub(super) struct Dispatcher;

impl Layer<Registry> for Dispatcher {
    fn register_callsite(&self, line: &'static Metadata<'static>) -> Interest {
        if current().iter().any(|output| output.selects(line)) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn enabled(&self, line: &Metadata<'_>, _: Context<'_, Registry>) -> bool {
        current().iter().any(|output| output.selects(line))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let hint = |output: &Output| Layer::<Registry>::max_level_hint(&*output.targets.read());
        current().iter().filter_map(hint).max()
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, Registry>) {
        for output in current().iter() {
            if output.selects(event.metadata()) {
                output.layer.on_event(event, context.clone());
            }
        }
    }
}
