//! The integration tests of this crate, in one binary because each binary costs build time.

mod bulk;
mod limits;
mod proxy;
mod reload;
mod support;
mod tls;
