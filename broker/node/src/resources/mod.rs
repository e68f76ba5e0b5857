//! Memory and disk: alarms, checkpoints and reclaim.

pub(crate) mod alarms;
pub(crate) mod maintenance;
