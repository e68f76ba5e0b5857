//! Methods that programs written against 0.1.0 call, and that new code does not need.

/// The methods that name types of the HTTP and shovel crates. The `leveret` crate enables the
/// feature; nothing else in this crate depends on those two.
#[cfg(feature = "compat")]
mod upper_layers {
    use std::sync::Arc;

    use leveret_management::{Api, ApiSlot};
    use leveret_shovel::registry::Shovels;

    use crate::Node;

    #[doc(hidden)]
    impl Node {
        pub fn set_api(&self, api: &Arc<Api>) {
            self.extension::<ApiSlot>().set(api);
        }

        pub fn api(&self) -> Option<Arc<Api>> {
            self.extension::<ApiSlot>().get()
        }

        pub fn shovels(&self) -> &Shovels {
            self.extension()
        }
    }
}

/// The import check of a node whose caller has set none.
#[cfg(feature = "compat")]
pub(crate) const DEFAULT_VALIDATOR: crate::admin::ParameterValidator =
    leveret_shovel::registry::check_import;
#[cfg(not(feature = "compat"))]
pub(crate) const DEFAULT_VALIDATOR: crate::admin::ParameterValidator = |_| Ok(());
