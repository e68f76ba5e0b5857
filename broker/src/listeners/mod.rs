//! The listeners of HTTP and of the optional protocols, the plugins that open them, and the reasons
//! why a listener refuses clients.

pub(crate) mod admission;
pub(crate) mod http;
pub(crate) mod optional;
pub(crate) mod plugin_list;
