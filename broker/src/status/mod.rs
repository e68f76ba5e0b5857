//! The state of this node and of its peers, as the HTTP API, the CLI and `doctor` show it.

pub(crate) mod certificates;
pub(crate) mod queries;
pub(crate) mod report;
