//! Runs the declarations of a static shovel, and keeps their bindings in place.

use leveret_client::amqp::{BACKLOG_BYTES, Client, Closed};
use leveret_protocol::{Method, ShortStr};

/// What the declarations for one end of a shovel have made.
#[derive(Default)]
pub(crate) struct Declared {
    /// The queue that was declared last.
    pub last_queue: ShortStr,
    /// The binds, with the names of their queues.
    binds: Vec<Method>,
}

impl Declared {
    pub async fn run(client: &mut Client, declarations: &[Method]) -> Result<Declared, Closed> {
        let mut declared = Declared::default();
        for method in declarations {
            if let Method::QueueDeclareOk(ok) = client.call(method.clone()).await? {
                declared.last_queue = ok.queue;
            }
            match method.clone() {
                Method::QueueBind(mut bind) => {
                    // An empty name means the last queue, and so does an empty key beside it.
                    if bind.queue.is_empty() {
                        bind.queue = declared.last_queue.clone();
                        if bind.routing_key.is_empty() {
                            bind.routing_key = bind.queue.clone();
                        }
                    }
                    declared.binds.push(bind.into());
                }
                bind @ Method::ExchangeBind(_) => declared.binds.push(bind),
                _ => {}
            }
        }
        Ok(declared)
    }

    /// Sends the binds again, because an exchange or a queue that was deleted and declared again
    /// has lost them. If one is missing, the channel closes and the shovel restarts.
    pub fn renew(&self, client: &mut Client) {
        if client.backlog() < BACKLOG_BYTES && !client.is_blocked() {
            self.binds.iter().for_each(|bind| client.put(bind.clone()));
        }
    }
}
