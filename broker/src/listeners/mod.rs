//! The listeners of all protocols and of HTTP, the plugins that open them, and the reasons why a
//! listener refuses clients.

pub(crate) mod admission;
pub(crate) mod http;
pub(crate) mod optional;
pub(crate) mod plugin_list;
mod service;
pub(crate) mod set;
mod switch;
