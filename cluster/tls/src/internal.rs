//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::chain::chain_gap;
pub use crate::pem::certificates_as_text;
pub use crate::read::poll_read_tls;
pub use crate::watch::leave_sighup_to_program;
