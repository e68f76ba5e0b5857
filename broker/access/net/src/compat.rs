//! The released entry points that take a program's [`Config`].

use leveret_config::internal::ListenerSettings;
use leveret_config::{Config, TlsLimits};

use crate::listeners::{ListenError, Listeners};

impl Listeners {
    /// Listens on every address of `config`, and reads the certificates if any is for TLS.
    ///
    /// # Errors
    /// The first address or file that cannot be used.
    pub async fn bind(config: &Config) -> Result<Self, ListenError> {
        Self::bind_with(config, &config.restrictions().amqp_tls).await
    }

    /// Like [`Listeners::bind`], with `limits` in place of those that `config` has for AMQP.
    ///
    /// # Errors
    /// As [`Listeners::bind`].
    pub async fn bind_with(config: &Config, limits: &TlsLimits) -> Result<Self, ListenError> {
        let settings = ListenerSettings {
            net: config.net.clone(),
            tls: config.tls.clone(),
            limits: limits.clone(),
        };
        Listeners::from_settings(&settings).await
    }
}
