//! Paths of release 0.1.0 whose items now live in `leveret-client`.

pub use leveret_client::amqp::{self as client, uri};
pub use leveret_client::tls;
