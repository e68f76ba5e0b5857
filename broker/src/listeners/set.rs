//! All listeners of a node. The start, a reload, a change of plugins and the reopening after a
//! pause take the same steps: compare with what is wanted, [bind](super::switch), and accept.
//!
//! The listeners of clients open and close together. Those of HTTP stay open while the node runs.

use std::sync::{Arc, Weak};

use leveret_config::{Config, Protocol};
use leveret_net::Listeners;
use leveret_node::outbox::CloseCause;
use leveret_node::{Node, listener_of};
use litemap::LiteMap;
use tokio::runtime::Handle;

use super::http::HttpServices;
use super::plugin_list::{self, PluginList};
use super::service::Service;
use super::switch::{self, Entry, Step};
use super::{admission, optional};

/// The listeners of a running node. Dropping it closes them.
pub(crate) struct ListenerSet {
    node: Arc<Node>,
    /// The runtime of the clients' connections.
    runtime: Handle,
    http: Option<HttpServices>,
    state: tokio::sync::Mutex<State>,
}

struct State {
    phase: Phase,
    entries: LiteMap<Service, Entry>,
}

/// What the listeners of clients do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// They are bound, and clients wait until the node has started.
    Starting,
    Accepting,
    Closed,
    /// The node shuts down, and the listeners of HTTP are closed too.
    Ended,
}

/// The reason for a change. It decides which failures cancel the change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Start,
    Reopening,
    Plugins,
    Reload,
}

/// The node's way to its listeners. It is weak, because they hold the node.
#[derive(Default)]
struct Slot(parking_lot::Mutex<Weak<ListenerSet>>);

impl ListenerSet {
    /// Binds the listeners, and serves HTTP. Clients wait for [`Self::open`].
    ///
    /// # Errors
    /// A configured address or certificate cannot be used.
    pub(crate) async fn start(
        node: &Arc<Node>,
        http: Option<HttpServices>,
    ) -> Result<Arc<ListenerSet>, String> {
        let set = Arc::new(ListenerSet {
            node: Arc::clone(node),
            runtime: Handle::current(),
            http,
            state: tokio::sync::Mutex::new(State {
                phase: Phase::Starting,
                entries: LiteMap::new(),
            }),
        });
        set.follow(&mut *set.state.lock().await, Occasion::Start)
            .await?;
        *node.extension::<Slot>().0.lock() = Arc::downgrade(&set);
        Ok(set)
    }

    /// The listeners of `node`, from its start to its shutdown.
    pub(crate) fn of(node: &Node) -> Option<Arc<ListenerSet>> {
        node.extension::<Slot>().0.lock().upgrade()
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Accepts clients of all protocols.
    ///
    /// # Errors
    /// An address of AMQP cannot be bound again. All listeners of clients then stay closed.
    pub(crate) async fn open(&self) -> Result<(), String> {
        let mut state = self.state.lock().await;
        state.phase = Phase::Accepting;
        let opened = self.follow(&mut state, Occasion::Reopening).await;
        if let Err(error) = &opened {
            admission::record(&self.node, Protocol::Amqp, Err(error.clone()));
        }
        opened
    }

    /// Closes the listeners of clients. Their connections stay open.
    pub(crate) async fn close(&self) {
        self.enter(Phase::Closed).await;
    }

    /// Closes all listeners for good.
    pub(crate) async fn end(&self) {
        self.enter(Phase::Ended).await;
    }

    async fn enter(&self, phase: Phase) {
        let mut state = self.state.lock().await;
        state.phase = phase;
        self.settle(&mut state).await;
    }

    /// Applies a change of the enabled plugins. Blocks.
    ///
    /// # Errors
    /// A port of HTTP is taken on another interface. All listeners then stay as they are.
    pub(crate) fn follow_plugins(&self) -> Result<(), String> {
        leveret_host::block_on(&self.runtime, async {
            let mut state = self.state.lock().await;
            self.follow(&mut state, Occasion::Plugins).await
        })
    }

    /// Changes to the listeners of `config`. `commit` gives the node that configuration, after the
    /// last step that can fail and before a new listener accepts a client. Blocks.
    ///
    /// # Errors
    /// A new address or certificate cannot be used. Nothing has changed then.
    pub(crate) fn reload(
        &self,
        config: &Config,
        plugins: Option<&PluginList>,
        commit: impl FnOnce() + Send,
    ) -> Result<(), String> {
        let commit = || {
            commit();
            self.http.iter().for_each(|http| http.follow(config));
        };
        leveret_host::block_on(&self.runtime, async {
            let mut state = self.state.lock().await;
            let wanted = (config, plugins);
            self.change(&mut state, wanted, Occasion::Reload, Box::new(commit))
                .await
        })
    }

    /// Changes to the listeners that the node's configuration and plugins ask for.
    async fn follow(&self, state: &mut State, occasion: Occasion) -> Result<(), String> {
        let (config, plugins) = (self.node.config(), plugin_list::get());
        let wanted = (&*config, plugins.as_deref());
        self.change(state, wanted, occasion, Box::new(|| ())).await
    }

    async fn change(
        &self,
        state: &mut State,
        (config, plugins): (&Config, Option<&PluginList>),
        occasion: Occasion,
        commit: Box<dyn FnOnce() + Send + '_>,
    ) -> Result<(), String> {
        if state.phase == Phase::Ended {
            return Err("the node is stopping".to_owned());
        }
        let step = |service| self.step(state, service, (config, plugins), occasion);
        let steps = Service::all().filter_map(step).collect();
        let bound = switch::bind(&mut state.entries, steps).await;
        let result = match bound {
            Ok(steps) => {
                commit();
                for step in steps {
                    self.replace(state, step).await;
                }
                self.record_obstacles(state, config, plugins);
                Ok(())
            }
            Err(error) => Err(error),
        };
        if result.is_err() && occasion == Occasion::Reopening {
            state.phase = Phase::Closed;
        }
        if result.is_ok() || occasion != Occasion::Start {
            self.settle(state).await;
        }
        result
    }

    /// The change that `service` needs, if any.
    fn step(
        &self,
        state: &State,
        service: Service,
        (config, plugins): (&Config, Option<&PluginList>),
        occasion: Occasion,
    ) -> Option<Step<'_>> {
        let mut runtime = None;
        if service.is_http() {
            let http = self
                .http
                .as_ref()
                .filter(|_| occasion != Occasion::Reopening)?;
            runtime = http.runtime.as_ref();
        }
        let (current, settings) = (
            state.entries.get(&service),
            service.settings(config, plugins),
        );
        let is_changed = current.and_then(|entry| entry.settings.as_ref()) != settings.as_ref();
        let needs_sockets = service.is_http() || state.phase != Phase::Closed;
        let lacks_sockets = needs_sockets && current.is_some_and(|entry| !entry.is_bound());
        let has_failed = current.is_some_and(|entry| entry.failure.is_some());
        (is_changed || lacks_sockets).then(|| Step {
            service,
            next: Entry {
                settings,
                ..Entry::default()
            },
            is_required: match occasion {
                Occasion::Start => service.is_configured(config),
                Occasion::Reopening => service == Service::AMQP,
                Occasion::Plugins => is_changed && service.is_http(),
                Occasion::Reload => is_changed && (service.is_configured(config) || !has_failed),
            },
            runtime,
        })
    }

    /// Puts the result of `step` in the place of its service's listeners, and logs what is new.
    async fn replace(&self, state: &mut State, step: Step<'_>) {
        let (service, mut next) = (step.service, step.next);
        let mut previous = state.entries.remove(&service).unwrap_or_default();
        let Some(settings) = &next.settings else {
            previous.close().await;
            if let Service::Clients(protocol) = service {
                self.node.connections().close_where(
                    |connection| listener_of(connection.protocol()) == protocol,
                    "broker forced connection closure with reason 'plugin disabled'",
                    CloseCause::Requested,
                );
            }
            return;
        };
        previous.pause().await;
        next.addresses = next
            .listeners
            .as_ref()
            .map_or_default(Listeners::local_addrs);
        if let Some(error) = next
            .failure
            .as_ref()
            .filter(|_| next.failure != previous.failure)
        {
            service.log_failure(error);
        }
        if next.failure.is_none() && (service.is_http() || state.phase != Phase::Closed) {
            let was_bound = previous.is_bound();
            let is_new = |at: &&_| !was_bound || !previous.addresses.contains(at);
            for at in next.addresses.iter().filter(is_new) {
                let name = service.name(at.tls);
                tracing::info!(address = %at.address, tls = at.tls, "listening for {name}");
            }
            let (old, new) = (previous.settings.as_ref(), &settings.net.unix);
            let is_new = !was_bound || old.is_none_or(|old| old.net.unix != *new);
            if let Some(path) = new.path.as_ref().filter(|_| is_new) {
                let (name, mode) = (service.name(false), format!("{:04o}", new.mode));
                tracing::info!(path = %path.display(), %mode, "listening for {name}");
            }
        }
        if let Service::Clients(protocol) = service {
            let gate = next.listeners.as_ref().map(Listeners::gate);
            let gate = gate.filter(|_| next.failure.is_none());
            let failure = || next.failure.clone().unwrap_or_default();
            admission::record(&self.node, protocol, gate.ok_or_else(failure));
        }
        state.entries.insert(service, next);
    }

    /// Records which of the protocols without listeners are turned off, and which have a bad setting.
    fn record_obstacles(&self, state: &State, config: &Config, plugins: Option<&PluginList>) {
        for protocol in Protocol::OPTIONAL {
            if !state.entries.contains_key(&Service::Clients(protocol)) {
                let settings = optional::settings_of(config, plugins, protocol);
                match config.obstacle(protocol, &settings) {
                    Some(setting) => admission::record_bad_setting(&self.node, protocol, setting),
                    None => admission::forget(&self.node, protocol),
                }
            }
        }
    }

    /// Makes each listener accept or close, as the phase asks. AMQP comes last, because scripts
    /// wait for its port.
    async fn settle(&self, state: &mut State) {
        self.record_addresses(state);
        let amqp = state.entries.get(&Service::AMQP);
        let limit = amqp.and_then(|amqp| Some(amqp.listeners.as_ref()?.limit()));
        for service in Service::all().rev() {
            let Some(entry) = state.entries.get_mut(&service) else {
                continue;
            };
            let idle = entry.listeners.as_ref().filter(|_| entry.serving.is_none());
            match (state.phase, service, idle) {
                (Phase::Ended, ..) | (Phase::Closed, Service::Clients(_), _) => entry.close().await,
                (Phase::Accepting, Service::Clients(protocol), Some(listeners)) => {
                    if let Some(limit) = limit.clone().filter(|_| service != Service::AMQP) {
                        listeners.within(limit);
                    }
                    let node = Arc::clone(&self.node);
                    entry.serving = Some(leveret_transport::accept(listeners, node, protocol));
                }
                (_, Service::Http(endpoint), Some(listeners)) => {
                    listeners.logging_to(self.node.base().refusal_log());
                    entry.serving = self.http.as_ref().map(|it| it.accept(endpoint, listeners));
                }
                _ => {}
            }
        }
    }

    fn record_addresses(&self, state: &State) {
        let (mut amqp, mut others, mut http) = (Vec::new(), Vec::new(), Vec::new());
        for (service, entry) in state.entries.iter() {
            for at in &entry.addresses {
                match *service {
                    Service::AMQP => amqp.push((at.address, at.tls)),
                    Service::Clients(protocol) => others.push((protocol, *at)),
                    Service::Http(endpoint) => {
                        http.push((at.address, endpoint.protocol(at.tls).to_owned()));
                    }
                }
            }
        }
        let addresses = self.node.admin().addresses();
        addresses.set_listeners(amqp);
        addresses.set_http_listeners(http);
        optional::set_addresses(&self.node, others, state.phase == Phase::Accepting);
    }
}
