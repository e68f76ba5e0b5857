//! The released entry point that takes a program's [`Config`].

use std::sync::Arc;

use leveret_config::Config;
use leveret_config::internal::Configuration;

use crate::chain::Auth;

impl Auth {
    /// Builds the configured backends, without contacting them. Returns `None` if only stored users
    /// may log in.
    ///
    /// # Errors
    /// Names the first setting that is missing or invalid.
    pub fn new(config: &Config) -> Result<Option<Arc<Auth>>, String> {
        Auth::from_configuration(&Configuration::from_released(config))
    }
}
