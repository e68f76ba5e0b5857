//! Background work that bounds memory and disk use: alarms, checkpoints, reclaim and timers.

pub(crate) mod allocator;
mod breakdown;
mod budget;
mod idle;
pub(crate) mod incoming;
mod locators;
pub(crate) mod maintenance;
mod monitor;
mod reclaim;
mod space;
