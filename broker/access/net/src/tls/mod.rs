//! TLS for the listeners: loading and reloading the configuration, and session details.

mod files;
mod handshake;
mod peer;
mod sessions;
mod sni;

use std::sync::Arc;
use std::time::Duration;

use leveret_config::TlsConfig;
use leveret_tls::{FileError, Loaded, Watched};

pub use files::{Acceptor, TlsError};
use files::{files, load};
pub(crate) use handshake::Handshakes;
pub use leveret_tls::chain_file_expiry as certificate_end;
pub(crate) use peer::info;
pub use peer::{PeerCertificate, TlsInfo};

/// The TLS configuration that new connections get, and the files that it came from.
#[derive(Debug)]
pub struct TlsState {
    config: TlsConfig,
    acceptor: Arc<Watched<Acceptor, TlsError>>,
    /// The certificates that clients get only by asking for one of their names.
    named: Vec<Arc<Watched<Acceptor, TlsError>>>,
}

/// The result of checking the certificate files for changes.
#[derive(Debug, PartialEq, Eq)]
pub enum Reload {
    /// The files are unchanged.
    Unchanged,
    /// New connections use the new files.
    Replaced,
    /// The files are unusable for this reason; new connections use the previous ones.
    Failed(String),
}

impl TlsState {
    /// Reads the files. Blocks.
    ///
    /// # Errors
    /// A file is unusable, or the limits leave no cipher suite for the certificate.
    pub fn load(config: &TlsConfig) -> Result<Self, TlsError> {
        let mut named = Vec::new();
        for (at, own) in config.by_certificate().into_iter().enumerate() {
            let paths = files(&own)?.paths();
            let read = if at == 0 { load } else { sni::load };
            named.push(Watched::load("TLS certificates", paths, move || {
                read(&own)
            })?);
        }
        Ok(Self {
            config: config.clone(),
            acceptor: named.remove(0),
            named,
        })
    }

    /// Has the files reloaded when they change and on SIGHUP.
    pub(crate) fn watch(&self) {
        leveret_tls::poll_at_least_every(Duration::from_millis(self.config.reload_interval_ms));
        self.acceptor.watch();
        self.named.iter().for_each(Watched::watch);
    }

    /// The configuration for a new connection that asks for no name.
    pub fn current(&self) -> Arc<Acceptor> {
        self.acceptor.current()
    }

    fn acceptors(&self) -> impl Iterator<Item = Arc<Acceptor>> {
        let all = std::iter::once(&self.acceptor).chain(&self.named);
        all.map(|watched| watched.current())
    }

    /// Why clients would reject one of the certificates now.
    pub(crate) fn flaw(&self) -> Option<FileError> {
        self.acceptors().find_map(|acceptor| acceptor.flaw())
    }

    /// The configuration for a new connection that asks for `name`.
    pub(crate) fn for_name(&self, name: Option<&str>) -> Arc<Acceptor> {
        let chosen = name.and_then(|name| sni::choose(self.acceptors(), name));
        chosen.unwrap_or_else(|| self.current())
    }

    /// How the names of logins are taken from certificates.
    pub(crate) fn config(&self) -> &TlsConfig {
        &self.config
    }

    /// Reads the default certificate again if its files changed, could not be used before, or with
    /// `always`. Blocks.
    pub fn reload(&self, always: bool) -> Reload {
        match self.acceptor.reload(always) {
            None => Reload::Unchanged,
            Some(Ok(())) => Reload::Replaced,
            Some(Err(error)) => Reload::Failed(error.to_string()),
        }
    }
}
