//! Drives AMQP connections over sockets and in-process pipes.

mod in_process;
pub(crate) mod task;

pub use in_process::dial;
pub use task::serve_stream;
