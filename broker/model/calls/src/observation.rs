//! Reduces a message to the little that the view keeps. This needs no state, and so no lock.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::call::Call;
use crate::feed::Event;
use crate::reader::{Depth, Message, Reading, Status, read, reply_key};
use crate::table::RowName;
use crate::text::{bounded, hash};

/// A connection that makes or takes calls.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Client {
    /// The connection's name, `peer -> local`.
    pub connection: String,
    /// The name that the client gave its connection, or nothing.
    pub name: String,
    /// The connection's user.
    pub user: String,
    /// The connection's node.
    pub node: String,
    /// When the connection was opened, in milliseconds since the Unix epoch.
    pub connected_at: u64,
}

impl Client {
    /// Describes a connection, with each text cut to the view's bound.
    pub fn new(connection: &str, name: &str, user: &str, node: &str, connected_at: u64) -> Client {
        let [connection, name, user, node] =
            [connection, name, user, node].map(|text| bounded(text.as_bytes()));
        Client {
            connection,
            name,
            user,
            node,
            connected_at,
        }
    }

    pub(crate) fn key(&self) -> u64 {
        hash(self.connected_at, self.connection.as_bytes())
    }

    /// A key that the connections of one process share. oslo.messaging listens and calls on
    /// different connections, which it names `PROGRAM:PID:UUID`.
    pub(crate) fn process_key(&self) -> u64 {
        let (process, _) = self.name.rsplit_once(':').unwrap_or((&self.name, ""));
        hash(hash(0, self.user.as_bytes()), process.as_bytes())
    }
}

/// Where a published message went.
#[derive(Clone, Copy, PartialEq)]
pub enum Destination<'a> {
    /// The message reached no queue.
    Nowhere,
    /// Its recipient reads this queue. Deliveries from other queues are copies or dead letters.
    Queue(&'a str),
    /// The recipient's queue is not known. A call is listed under this name.
    Unknown(&'a str),
}

/// One step of a call, for [`View::record`](crate::view::View::record).
pub struct Observation(pub(crate) Step);

pub(crate) enum Step {
    Request(Box<Call>),
    Cast(RowName),
    Sighting { key: u64, event: Event<Arc<Client>> },
}

fn address_key(address: &[u8]) -> u64 {
    hash(0, reply_key(address))
}

impl Observation {
    /// Observes a publish. With `may_roll_back`, the message belongs to a transaction, whose
    /// commit can still fail.
    pub fn of_publish(
        message: Message<'_>,
        destination: Destination<'_>,
        may_roll_back: bool,
        publisher: &Arc<Client>,
    ) -> Option<Observation> {
        let is_routed = destination != Destination::Nowhere;
        let queue = match destination {
            Destination::Queue(name) | Destination::Unknown(name) => name.as_bytes(),
            Destination::Nowhere => message.routing_key,
        };
        let mut inflated = Vec::new();
        Some(Observation(
            match read(message, Depth::Full, &mut inflated) {
                Reading::Request(request) if request.is_retry => return None,
                Reading::Request(request) => {
                    let address = address_key(&request.reply_to);
                    Step::Request(Box::new(Call {
                        key: hash(address, &request.id),
                        address,
                        queue: matches!(destination, Destination::Queue(_)).then(|| hash(0, queue)),
                        name: RowName::new(queue, &request.method),
                        id: bounded(&request.id),
                        request_id: request.request_id.as_deref().map(bounded),
                        caller: Arc::clone(publisher),
                        timeout_us: request.timeout_us,
                        heartbeat_timeout_us: request.heartbeat_timeout_us,
                        has_unique_id: request.has_unique_id,
                        may_reply_elsewhere: request.may_reply_elsewhere,
                        is_routed,
                        may_roll_back,
                        progress: Default::default(),
                    }))
                }
                // The queues of a fanout change with each restart of a service.
                Reading::Cast { method } if message.routing_key.is_empty() => {
                    Step::Cast(RowName::new(message.exchange, &method))
                }
                Reading::Cast { method } => Step::Cast(RowName::new(queue, &method)),
                Reading::Reply { id, status } => Step::Sighting {
                    key: hash(address_key(message.routing_key), &id),
                    event: Event::Replied(status, is_routed),
                },
                Reading::Unreadable => Step::Sighting {
                    key: address_key(message.routing_key),
                    event: Event::Unreadable,
                },
                Reading::Unrelated => return None,
            },
        ))
    }

    /// Observes a delivery from `queue`.
    pub fn of_delivery(
        message: Message<'_>,
        queue: &str,
        consumer: &Arc<Client>,
    ) -> Option<Observation> {
        let mut inflated = Vec::new();
        let (key, event) = match read(message, Depth::Identity, &mut inflated) {
            Reading::Request(request) => (
                hash(address_key(&request.reply_to), &request.id),
                Event::Delivered(Arc::clone(consumer), hash(0, queue.as_bytes())),
            ),
            Reading::Reply { id, status } if status != Status::Heartbeat => {
                (hash(address_key(message.routing_key), &id), Event::Received)
            }
            _ => return None,
        };
        Some(Observation(Step::Sighting { key, event }))
    }

    /// Observes the end of a connection.
    pub fn of_close(client: &Client) -> Observation {
        Observation(Step::Sighting {
            key: client.key(),
            event: Event::Closed,
        })
    }
}
