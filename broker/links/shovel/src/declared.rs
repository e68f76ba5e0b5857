//! Runs the declarations of a static shovel, and collects their binds.

use leveret_amqp_codec::{Method, ShortStr};
use leveret_client::amqp::{Client, Closed};

/// What the declarations for one end of a shovel have made.
#[derive(Default)]
pub(crate) struct Declared {
    /// The queue that was declared last.
    pub last_queue: ShortStr,
    /// The binds, with the names of their queues and with `no_wait`. The shovel repeats them,
    /// because an exchange or a queue that was deleted and declared again has lost them.
    pub binds: Vec<Method>,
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
                    bind.no_wait = true;
                    declared.binds.push(bind.into());
                }
                Method::ExchangeBind(mut bind) => {
                    bind.no_wait = true;
                    declared.binds.push(bind.into());
                }
                _ => {}
            }
        }
        Ok(declared)
    }
}
