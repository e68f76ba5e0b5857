//! The released items that moved to `Admin`, or out of the module `admin`.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;

use leveret_stats::{GroupCondition, NodeCondition};

pub use super::requests::AdminHandler;
pub use crate::tools::definitions::ParameterValidator;
pub use crate::wiring::node::admin_handler::handle_external;
use crate::{AdminLock, Node};

forward! { Node => .admin; pub fn sample_resets() -> &AtomicU64; }
forward! { Node => .admin.overview();
    pub fn cluster_id() -> String;
    pub fn conditions() -> Vec<NodeCondition>;
    pub fn group_conditions() -> Vec<GroupCondition>;
}
forward! { Node => .admin.addresses();
    pub fn listeners() -> Vec<(SocketAddr, bool)>;
    pub fn set_listeners(listeners: Vec<(SocketAddr, bool)>);
    pub fn http_listeners() -> Vec<(SocketAddr, String)>;
    pub fn set_http_listeners(listeners: Vec<(SocketAddr, String)>);
}

#[doc(hidden)]
impl Node {
    pub fn admin_lock(&self) -> &AdminLock {
        self.admin.lock()
    }

    pub fn set_parameter_validator(&mut self, validator: ParameterValidator) {
        self.definitions().set_validator(validator);
    }
}
