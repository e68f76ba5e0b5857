//! The listeners of the optional protocols, and the reasons why a listener refuses clients.

pub(crate) mod admission;
pub(crate) mod optional;
