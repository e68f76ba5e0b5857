//! The integration tests of this crate, in one binary because each binary costs build time.

mod acks;
mod connection;
mod ctl;
mod embedded;
mod lapin;
mod leader;
mod node;
mod power_cut;
mod reclaim;
mod released_methods;
mod session;
mod task;
mod wire;
