//! Keeps a member in the registry, so that new nodes find it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::own_name;
use super::registry::{Founder, Registry};
use crate::base::cluster_config::{founders, own_address};
use crate::{Base, Presence};

/// The longest interval between two renewals.
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// How long a node that stops waits for the registry. The registration expires in any case.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// The task that renews a member's registration.
pub struct Registration {
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

impl Registration {
    /// Starts the task, if the configuration names a registry.
    pub fn start(base: &Arc<Base>) -> Option<Registration> {
        let (mut registry, own) = prepare(base).inspect_err(|error| warn(error)).ok()??;
        let (stop, must_stop) = oneshot::channel();
        let (done, stopped) = oneshot::channel();
        let base = Arc::clone(base);
        leveret_host::spawn(async move {
            tokio::select! {
                biased;
                _ = must_stop => {}
                () = keep(&base, &mut registry, &own) => {}
            }
            if let Err(error) = registry.deregister().await {
                tracing::debug!(error, "cannot remove this node's registration");
            }
            let _ = done.send(());
        });
        Some(Registration { stop, stopped })
    }

    /// Removes the registration, and ends the task.
    pub async fn withdraw(self) {
        drop(self.stop);
        let _ = tokio::time::timeout(WITHDRAW_TIMEOUT, self.stopped).await;
    }
}

/// The registry, and the record that this member writes if the registry has no founder.
fn prepare(base: &Base) -> Result<Option<(Registry, Founder)>, String> {
    let config = &base.config;
    let Some(registry) = Registry::of(config)? else {
        return Ok(None);
    };
    let own = Founder {
        address: own_address(config, &own_name(config)?, &founders(config)?),
        disk: None,
    };
    Ok(Some((registry, own)))
}

async fn keep(base: &Base, registry: &mut Registry, own: &Founder) {
    let mut has_failed = false;
    loop {
        let renewed = renew(base, registry, own).await;
        match &renewed {
            Err(error) if !has_failed => warn(error),
            Ok(()) if has_failed => tracing::info!("the registry answers again"),
            _ => {}
        }
        has_failed = renewed.is_err();
        tokio::time::sleep(INTERVAL_MAX.min(registry.ttl() / 3)).await;
    }
}

async fn renew(base: &Base, registry: &mut Registry, own: &Founder) -> Result<(), String> {
    // The registry has lost its data, or the cluster has formed from a list of nodes.
    if registry.founder().await?.is_none() {
        registry.claim(own).await?;
    }
    // Clients may look the nodes up in Consul, so only a node that serves them is registered.
    if base.config.discovery.registers && base.serving_state().presence() == Presence::Here {
        registry.register(&own.address).await
    } else {
        registry.deregister().await
    }
}

fn warn(error: &str) {
    tracing::warn!(
        error,
        "cannot register this node for peer discovery; the cluster is not affected, but new nodes may not find it. Check the registry and its settings"
    );
}
