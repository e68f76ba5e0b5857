//! Released items that the broker does not use. They convert to the working types of
//! [`crate::protocol`], and call the one implementation.

mod convert;
pub(crate) mod leader;
pub mod message;
mod renamed;
pub(crate) mod session;
#[cfg(test)]
mod tests;
