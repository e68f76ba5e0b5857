//! Binds the sockets of changed settings, for all services or for none.
//!
//! A socket whose address stays is never closed. One that goes is closed early only if its port or
//! file is needed, as when a port moves to another interface, and only after all else is bound.

use std::future::poll_fn;
use std::pin::pin;

use leveret_config::ListenerSettings;
use leveret_net::{ListenError, Listeners, LocalAddr, Place, Serving};
use litemap::LiteMap;
use tokio::runtime::Handle;

use super::service::Service;

/// The listeners of a service that is turned on.
#[derive(Default)]
pub(super) struct Entry {
    pub(super) settings: Option<ListenerSettings>,
    /// `None` if the certificates cannot be used.
    pub(super) listeners: Option<Listeners>,
    pub(super) serving: Option<Serving>,
    /// The addresses that were last bound. They remain while the node accepts no clients.
    pub(super) addresses: Vec<LocalAddr>,
    /// Why the node runs without these listeners.
    pub(super) failure: Option<String>,
}

impl Entry {
    pub(super) fn is_bound(&self) -> bool {
        let listeners = self.listeners.as_ref();
        listeners.is_some_and(|listeners| listeners.unbound().next().is_none())
    }

    /// Closes the sockets. Their connections stay open.
    pub(super) async fn close(&mut self) {
        if let Some(serving) = self.serving.take() {
            serving.stop().await;
        }
        if let Some(listeners) = &mut self.listeners {
            listeners.close(|_| true);
        }
    }

    /// Stops accepting, and keeps the sockets. New clients wait in their backlogs.
    pub(super) async fn pause(&mut self) {
        if let Some(serving) = self.serving.take() {
            serving.hand_over().await;
        }
    }

    /// Binds the addresses that do not collide with `held`. The sockets belong to `runtime`.
    async fn listen(
        &mut self,
        held: &[Place],
        runtime: Option<&Handle>,
    ) -> Result<(), ListenError> {
        let Some(listeners) = self.listeners.as_mut().filter(|_| self.failure.is_none()) else {
            return Ok(());
        };
        let mut binding = pin!(listeners.listen(held));
        poll_fn(|context| {
            let _runtime = runtime.map(Handle::enter);
            binding.as_mut().poll(context)
        })
        .await
    }
}

/// The change of one service.
pub(super) struct Step<'a> {
    pub(super) service: Service,
    /// It has no settings if the service is turned off.
    pub(super) next: Entry,
    /// A failure cancels all steps. Otherwise the service is left without listeners.
    pub(super) is_required: bool,
    /// The runtime of the service's sockets, unless it is the current one.
    pub(super) runtime: Option<&'a Handle>,
}

impl Step<'_> {
    fn fail(&mut self, error: &ListenError) -> Result<(), String> {
        let error = error.to_string();
        if self.is_required {
            return Err(self.service.explain(&error));
        }
        self.next.failure = Some(error);
        if let Some(listeners) = &mut self.next.listeners {
            listeners.close(|_| true);
        }
        Ok(())
    }

    /// The bound addresses of the service that the step gives up.
    fn leaves(&self, entries: &LiteMap<Service, Entry>) -> Vec<Place> {
        let current = entries
            .get(&self.service)
            .and_then(|it| it.listeners.as_ref());
        current.map_or_default(|current| current.left_by(self.next.listeners.as_ref()))
    }
}

async fn listen(steps: &mut [Step<'_>], held: &[Place]) -> Result<(), String> {
    for step in steps {
        if let Err(error) = step.next.listen(held, step.runtime).await {
            step.fail(&error)?;
        }
    }
    Ok(())
}

/// Reads the certificates and binds the sockets of `steps`. It may pause `entries`.
///
/// # Errors
/// A required step has failed. `entries` then have their sockets as before.
pub(super) async fn bind<'a>(
    entries: &mut LiteMap<Service, Entry>,
    mut steps: Vec<Step<'a>>,
) -> Result<Vec<Step<'a>>, String> {
    for step in &mut steps {
        let current = entries
            .get(&step.service)
            .and_then(|it| it.listeners.as_ref());
        let settings = step.next.settings.as_ref();
        match settings.map(|it| Listeners::new(it, current)).transpose() {
            Ok(listeners) => step.next.listeners = listeners,
            Err(error) => step.fail(&error)?,
        }
    }
    let held = Vec::from_iter(steps.iter().flat_map(|step| step.leaves(entries)));
    listen(&mut steps, &held).await?;

    let pending = steps.iter().filter(|step| step.next.failure.is_none());
    let pending = pending.filter_map(|step| step.next.listeners.as_ref());
    let needed = Vec::from_iter(pending.flat_map(Listeners::unbound).cloned());
    let mut freed = Vec::new();
    for step in &steps {
        let mut places = step.leaves(entries);
        places.retain(|place| needed.iter().any(|other| other.collides_with(place)));
        if let Some(entry) = entries
            .get_mut(&step.service)
            .filter(|_| !places.is_empty())
        {
            entry.pause().await;
            if let Some(listeners) = &mut entry.listeners {
                listeners.close(|place| places.contains(place));
            }
            freed.push((step.service, step.runtime));
        }
    }
    let Err(mut error) = listen(&mut steps, &[]).await else {
        return Ok(steps);
    };
    drop(steps);
    for (service, runtime) in freed {
        if let Some(entry) = entries.get_mut(&service)
            && let Err(lost) = entry.listen(&[], runtime).await
        {
            // Another program has taken the address in this moment.
            error = format!("{error}. A previous listener stays closed too: {lost}");
        }
    }
    Err(error)
}
