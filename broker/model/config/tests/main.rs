//! The integration tests of this crate, in one binary because each binary costs build time.

mod corpus;
mod load;
mod page;
