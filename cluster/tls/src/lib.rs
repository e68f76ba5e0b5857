//! The certificates, keys and revocation lists of every TLS endpoint: listeners, inter-node
//! connections, links, authentication backends and commands.
//!
//! [`Files`] names an endpoint's files, and [`Credentials`] is their content. [`Verifier`] checks a
//! peer against them. [`Watched`] reloads files when they change, and [`status`] reports on all
//! that are watched.
//!
//! Invariants:
//! - rustls-webpki does all path validation, name matching and revocation checking, except for
//!   the dates and the revocation of the CA file's own certificates;
//! - files that do not work never replace files that do;
//! - no error quotes a key or a password.
//!
//! The crate fetches nothing from the network, so it has no OCSP and no CRL downloads.

#![forbid(unsafe_code)]

mod algorithm;
mod chain;
mod credentials;
mod error;
mod expiry;
mod key;
mod pem;
mod pss_key;
mod read;
mod revocation;
mod standing;
mod verifier;
mod view;
mod watch;

pub use chain::chain_gap;
pub use credentials::{Credentials, Files};
pub use error::{FileError, explained, rejection};
pub use expiry::{ca_file_expiry, chain_file_expiry};
pub use pem::certificates_as_text;
pub use read::poll_read_tls;
pub use revocation::CrlCheck;
pub use verifier::Verifier;
pub use watch::{Loaded, Status, Watched, leave_sighup_to_program, poll_at_least_every, status};

/// The cryptography of every TLS endpoint.
pub fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::aws_lc_rs::default_provider()
}

/// The versions for which `provider` has a cipher suite. Another one would be negotiated and then
/// fail.
pub fn versions(
    provider: &rustls::crypto::CryptoProvider,
) -> Vec<&'static rustls::SupportedProtocolVersion> {
    let suites = &provider.cipher_suites;
    let mut versions = rustls::ALL_VERSIONS.to_vec();
    versions.retain(|version| suites.iter().any(|suite| suite.version() == *version));
    versions
}
