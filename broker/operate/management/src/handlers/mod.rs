//! Route handlers, one module for each kind of object.

pub mod absent;
pub mod access;
mod amqp;
pub mod bindings;
pub mod cluster;
pub mod connections;
pub mod ctl;
mod dedup;
pub mod definitions;
pub mod doctor;
pub mod exchanges;
pub mod federation;
pub mod groups;
pub mod health;
pub mod limits;
mod link_users;
pub mod message_tools;
pub mod messages;
pub mod parameters;
pub mod policies;
pub mod queues;
pub mod replicas;
pub mod shovels;
pub mod traces;
pub mod upgrade;
pub mod users;
pub mod vhosts;
