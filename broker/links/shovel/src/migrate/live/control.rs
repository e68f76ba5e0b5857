//! The connection that declares, inspects and deletes objects in one virtual host of one broker.
//!
//! It carries no messages, so a refused method repeats none. A task keeps it alive between calls.

use std::rc::Rc;

use leveret_client::amqp::{Client, CloseCause, Closed, short};
use leveret_protocol::Method;
use leveret_protocol::method::{QueueDeclare, QueueDelete};
use tokio::sync::{mpsc, oneshot};

use super::broker::Broker;

type Request = (Method, oneshot::Sender<Result<Method, Closed>>);

/// The exact numbers of a queue, unlike those of RabbitMQ's HTTP API.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub ready: u32,
    pub consumers: u32,
}

pub struct Control(mpsc::Sender<Request>);

impl Control {
    pub fn start(broker: Rc<Broker>, vhost: String) -> Control {
        let (sender, mut requests) = mpsc::channel::<Request>(1);
        tokio::task::spawn_local(async move {
            while let Some(request) = requests.recv().await {
                match broker.connect(&vhost).await {
                    Ok(client) => drop(serve(client, request, &mut requests).await),
                    Err(why) => drop(request.1.send(Err(Closed::Lost(why)))),
                }
            }
        });
        Control(sender)
    }

    pub async fn call(&self, method: impl Into<Method>) -> Result<Method, Closed> {
        let (sender, reply) = oneshot::channel();
        // A failed send drops `sender`, which the next line reports.
        let _ = self.0.send((method.into(), sender)).await;
        reply
            .await
            .map_err(|_| Closed::Lost("the connection ended".to_owned()))?
    }

    /// Returns `None` if the queue does not exist. The call restarts the queue's `x-expires`.
    pub async fn counts(&self, queue: &str) -> Result<Option<Counts>, Closed> {
        match self
            .call(QueueDeclare {
                queue: short(queue)?,
                passive: true,
                ..Default::default()
            })
            .await
        {
            Ok(Method::QueueDeclareOk(ok)) => Ok(Some(Counts {
                ready: ok.message_count,
                consumers: ok.consumer_count,
            })),
            Ok(other) => Err(Closed::Lost(format!("unexpected {}", other.name()))),
            Err(why) if why.cause() == Some(CloseCause::NoQueue) => Ok(None),
            Err(why) => Err(why),
        }
    }

    /// Deletes a queue if its counts allow it, and returns whether it is gone. RabbitMQ's quorum
    /// queues support neither `if-unused` nor `if-empty`.
    pub async fn delete_if(&self, queue: &str, allows: fn(Counts) -> bool) -> Result<bool, Closed> {
        match self.counts(queue).await? {
            Some(counts) if allows(counts) => {
                let delete = QueueDelete {
                    queue: short(queue)?,
                    ..Default::default()
                };
                self.call(delete).await.map(|_| true)
            }
            counts => Ok(counts.is_none()),
        }
    }
}

/// Answers requests until the connection is lost or the [`Control`] is dropped.
async fn serve(
    mut client: Client,
    first: Request,
    requests: &mut mpsc::Receiver<Request>,
) -> Result<(), Closed> {
    let mut next = Some(first);
    while let Some((method, reply)) = next {
        let result = client.call(method).await;
        let error = result.as_ref().err().cloned();
        let _ = reply.send(result);
        match error {
            Some(Closed::Refused(..)) => client.open_again().await?,
            Some(lost) => return Err(lost),
            None => {}
        }
        next = loop {
            tokio::select! {
                request = requests.recv() => break request,
                event = client.step(true) => drop(event?),
            }
        };
    }
    client.close().await
}
