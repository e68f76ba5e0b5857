//! The checks of a configuration that a node makes while it starts, without starting one.

use leveret_cluster::name::NodeName;
use std::path::Path;

use leveret_config::Config;
use leveret_topology::{ImportOptions, plan_import};

use crate::cluster_config::founders;
use crate::cluster_config::listener::load_inter_node_tls;
use crate::definitions::files as definition_files;

/// Checks the restrictions, the form of the definitions, the node names, the cookie and the
/// inter-node certificates. Changes nothing.
///
/// # Errors
/// Returns the reason why a node would not start, or could not connect to its peers.
pub fn check_config(config: &Config) -> Result<(), String> {
    crate::check_restrictions(config)?;
    if let Some(path) = &config.definitions.path {
        check_definitions(path)?;
    }
    if founders(config)?.is_empty() {
        return Ok(());
    }
    if let Some(name) = &config.node.name {
        NodeName::parse(name).map_err(|e| format!("leveret.node_name: {e}"))?;
    }
    if config.cluster.cookie_file.is_some() {
        crate::cluster_config::load_cookie(config)?;
    }
    let flaw = load_inter_node_tls(config)?.and_then(|tls| tls.flaw());
    flaw.map_or(Ok(()), |flaw| Err(flaw.to_string()))
}

fn check_definitions(path: &Path) -> Result<(), String> {
    for (file, text) in definition_files::read(path).map_err(|e| e.to_string())? {
        if definition_files::is_optional(path, &file) {
            continue;
        }
        let options = ImportOptions {
            vhost: None,
            user: None,
            salt: &mut Default::default,
        };
        plan_import(&text, options).map_err(|e| format!("definitions {}: {e}", file.display()))?;
    }
    Ok(())
}
