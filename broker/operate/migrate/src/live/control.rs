//! The connection that declares, inspects and deletes objects in one virtual host of one broker.
//!
//! It forwards no messages, so a refused method repeats none. A task keeps it alive between calls.

use std::rc::Rc;

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicGet, QueueDeclare, QueueDelete};
use leveret_client::amqp::{Client, CloseCause, Closed, Event, short};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::broker::{Broker, NODE_TIMEOUT};

/// The limit on unanswered gets.
const GETS_MAX: u64 = 200;

enum Task {
    Call(Method),
    /// Sends a get this many times, and drops the messages.
    Discard(BasicGet, u64),
}

type Request = (Task, oneshot::Sender<Result<Option<Method>, Closed>>);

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
        let reply = self.request(Task::Call(method.into())).await?;
        reply.ok_or_else(|| Closed::Lost("the broker did not answer an AMQP method".to_owned()))
    }

    /// Removes the oldest `count` messages of a queue.
    pub async fn discard(&self, queue: &str, count: u64) -> Result<(), Closed> {
        let get = BasicGet {
            queue: short(queue)?,
            no_ack: true,
            ..Default::default()
        };
        self.request(Task::Discard(get, count)).await.map(drop)
    }

    async fn request(&self, task: Task) -> Result<Option<Method>, Closed> {
        let (sender, reply) = oneshot::channel();
        // A failed send drops `sender`, which the next line reports.
        let _ = self.0.send((task, sender)).await;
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
            Ok(other) => Err(Closed::Lost(format!(
                "the broker answered queue.declare with {}",
                other.name()
            ))),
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

async fn discard(client: &mut Client, get: &BasicGet, count: u64) -> Result<(), Closed> {
    let (mut sent, mut answered) = (0, 0);
    let mut deadline = Instant::now() + NODE_TIMEOUT;
    while answered < count {
        while sent < count.min(answered + GETS_MAX) {
            client.put(get.clone());
            sent += 1;
        }
        let event = timeout_at(deadline, client.step(true)).await;
        let event = event.map_err(|_| Closed::Lost("timed out waiting for a reply".to_owned()))?;
        if let Some(Event::Delivery(_) | Event::Method(Method::BasicGetEmpty(_))) = event? {
            answered += 1;
            deadline = Instant::now() + NODE_TIMEOUT;
        }
    }
    Ok(())
}

/// Answers requests until the connection is lost or the [`Control`] is dropped.
async fn serve(
    mut client: Client,
    first: Request,
    requests: &mut mpsc::Receiver<Request>,
) -> Result<(), Closed> {
    let mut next = Some(first);
    while let Some((task, reply)) = next {
        let result = match task {
            Task::Call(method) => client.call(method).await.map(Some),
            Task::Discard(get, count) => discard(&mut client, &get, count).await.map(|()| None),
        };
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
