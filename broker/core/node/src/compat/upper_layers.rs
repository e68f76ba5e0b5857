//! The released methods of [`Node`] that name types of the HTTP API and of the shovels.
//!
//! Only this crate can add methods to `Node`, but it is compiled before those two. The methods are
//! therefore generic over [`UpperLayers`], which the crate `leveret` implements once. With a single
//! implementation the compiler infers the types, so a call such as `node.shovels().list()` needs no
//! annotation.
//!
//! A program that calls these methods without the crate `leveret` enables the feature `compat`.
//! That feature gives them their concrete types, and makes this crate depend on the other two.

use std::any::Any;
use std::sync::Arc;

use crate::Node;

/// The types that a higher crate keeps for a node. `Marker` is a type of that crate.
pub trait UpperLayers<Marker> {
    /// The HTTP API.
    type Api;
    /// The registry of running shovels.
    type Shovels: Any + Default + Send + Sync;

    /// Stores the node's HTTP API.
    fn store_api(&self, api: &Arc<Self::Api>);

    /// The node's HTTP API, while it runs.
    fn stored_api(&self) -> Option<Arc<Self::Api>>;
}

#[cfg(not(feature = "compat"))]
#[doc(hidden)]
impl Node {
    pub fn set_api<M>(&self, api: &Arc<<Self as UpperLayers<M>>::Api>)
    where
        Self: UpperLayers<M>,
    {
        self.store_api(api);
    }

    pub fn api<M>(&self) -> Option<Arc<<Self as UpperLayers<M>>::Api>>
    where
        Self: UpperLayers<M>,
    {
        self.stored_api()
    }

    pub fn shovels<M>(&self) -> &<Self as UpperLayers<M>>::Shovels
    where
        Self: UpperLayers<M>,
    {
        self.extension()
    }
}

#[cfg(feature = "compat")]
#[doc(hidden)]
impl Node {
    pub fn set_api(&self, api: &Arc<leveret_management::Api>) {
        self.extension::<leveret_management::ApiSlot>().set(api);
    }

    pub fn api(&self) -> Option<Arc<leveret_management::Api>> {
        self.extension::<leveret_management::ApiSlot>().get()
    }

    pub fn shovels(&self) -> &leveret_shovel::registry::Shovels {
        self.extension()
    }
}
