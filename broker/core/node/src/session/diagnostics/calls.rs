//! Shows a connection's publishes and deliveries to the view of calls.

use std::sync::Arc;

use leveret_calls::{Client, Destination, Message, Observation};
use leveret_queue::NewMessage;
use leveret_topology::QueueInfo;

use crate::base::call_views::SharedView;
use crate::base::clock::Clock;
use crate::session::{ClientSession, Content};

/// A connection's link to the view of its virtual host.
pub(in crate::session) struct CallTap {
    view: SharedView,
    client: Arc<Client>,
    clock: Clock,
    /// The connection serves the HTTP API. An operator who looks at a request is not its service.
    is_for_http: bool,
    has_recorded: bool,
}

impl std::fmt::Debug for CallTap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CallTap")
    }
}

/// The steps of calls in an open transaction, whose size limit bounds them. The view gets them at
/// the commit, so it shows none that was rolled back.
#[derive(Default)]
pub(in crate::session) struct UncommittedCalls(Vec<Observation>);

impl std::fmt::Debug for UncommittedCalls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "UncommittedCalls({})", self.0.len())
    }
}

impl ClientSession {
    /// Links an open connection to the current view of its virtual host, if there is one.
    #[cold]
    pub(in crate::session) fn refresh_call_tap(&mut self) {
        let Some(info) = &self.info else { return };
        self.calls_epoch = self.base.call_views.epoch();
        let has_recorded = self.calls.as_ref().is_some_and(|tap| tap.has_recorded);
        self.calls = self.base.call_views.get(&info.vhost).map(|view| {
            let name = info.client_name.as_deref().unwrap_or_default();
            let client = Client::new(
                &info.name,
                name,
                &info.user,
                self.base.name(),
                info.opened_ms,
            );
            Box::new(CallTap {
                view,
                client: Arc::new(client),
                clock: self.base.clock.clone(),
                is_for_http: info.for_http,
                has_recorded,
            })
        });
    }
}

/// The service's queue among those of a route.
fn destination<'a>(queues: &'a [Arc<QueueInfo>], routing_key: &[u8]) -> Destination<'a> {
    match queues {
        [] => Destination::Nowhere,
        [only] if only.delayed_exchange().is_none() => Destination::Queue(&only.name),
        [first, ..] => match queues
            .iter()
            .find(|queue| queue.name.as_bytes() == routing_key)
        {
            Some(named) => Destination::Queue(&named.name),
            None => Destination::Unknown(&first.name),
        },
    }
}

impl CallTap {
    /// Observes a publish before it is enqueued.
    #[cold]
    pub(in crate::session) fn published(
        &mut self,
        message: &NewMessage<'_>,
        queues: &[Arc<QueueInfo>],
        uncommitted: Option<&mut UncommittedCalls>,
    ) {
        self.observe_publish(
            message,
            destination(queues, message.routing_key),
            uncommitted,
        );
    }

    /// Observes a publish to a direct reply-to address.
    #[cold]
    pub(in crate::session) fn replied_directly(
        &mut self,
        message: &NewMessage<'_>,
        is_taken: bool,
        uncommitted: Option<&mut UncommittedCalls>,
    ) {
        let destination = if is_taken {
            Destination::Unknown("amq.rabbitmq.reply-to")
        } else {
            Destination::Nowhere
        };
        self.observe_publish(message, destination, uncommitted);
    }

    /// Observes a transaction's publishes before they are enqueued.
    #[cold]
    pub(in crate::session) fn commit(&mut self, calls: UncommittedCalls) {
        for observation in calls.0 {
            self.record(Some(observation));
        }
    }

    #[cold]
    pub(in crate::session) fn delivered(
        &mut self,
        queue: &str,
        (exchange, routing_key, properties, body): Content<'_>,
    ) {
        if !self.is_for_http {
            let message = Message {
                exchange,
                routing_key,
                properties,
                body,
            };
            self.record(Observation::of_delivery(message, queue, &self.client));
        }
    }

    #[cold]
    pub(in crate::session) fn closed(&mut self) {
        self.record(
            self.has_recorded
                .then(|| Observation::of_close(&self.client)),
        );
    }

    fn observe_publish(
        &mut self,
        message: &NewMessage<'_>,
        destination: Destination<'_>,
        uncommitted: Option<&mut UncommittedCalls>,
    ) {
        let message = Message {
            exchange: message.exchange,
            routing_key: message.routing_key,
            properties: message.properties,
            // A client's message has one part.
            body: message.body.first().copied().unwrap_or_default(),
        };
        let may_roll_back = uncommitted.is_some();
        let observation =
            Observation::of_publish(message, destination, may_roll_back, &self.client);
        match uncommitted {
            Some(calls) => calls.0.extend(observation),
            None => self.record(observation),
        }
    }

    fn record(&mut self, observation: Option<Observation>) {
        if let Some(observation) = observation {
            let now_us = self.clock.now_us();
            self.view.lock().record(observation, now_us);
            self.has_recorded = true;
        }
    }
}
