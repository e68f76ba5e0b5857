//! State that higher layers, such as the HTTP API and the shovels, attach to a node.

use std::any::Any;
use std::sync::OnceLock;

/// The number of different types that can be attached to one node.
const EXTENSIONS_MAX: usize = 16;

/// One value per type. A slot is filled on first use and never changes its type.
#[derive(Default)]
pub(crate) struct Extensions([OnceLock<Box<dyn Any + Send + Sync>>; EXTENSIONS_MAX]);

impl Extensions {
    pub(crate) fn get<T: Any + Default + Send + Sync>(&self) -> &T {
        let mut slots = self.0.iter();
        slots
            .find_map(|slot| slot.get_or_init(|| Box::new(T::default())).downcast_ref())
            .expect("at most EXTENSIONS_MAX types are attached to a node")
    }
}
