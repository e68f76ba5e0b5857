//! Brings the messages of a cell into their state, and out of it again.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use leveret_amqp_codec::method::{
    BasicAck, BasicConsume, BasicGet, BasicNack, BasicPublish, BasicQos, BasicReject,
    ExchangeDeclare, QueueBind, QueueDeclare, TxCommit, TxSelect,
};
use leveret_amqp_codec::{FieldTable, Method, ReplyCode};
use leveret_bytes::QueueId;
use leveret_client::amqp::{Client, Closed};
use leveret_queue::history::{self, Event, Hold};
use serde_json::json;
use tokio::sync::{SemaphorePermit, oneshot};

use super::client::{CellClient, confirm, persistent, publish, short};
use super::model::{Commit, NUMBERS, PUSHERS};
use super::rows::{BODY_BYTES, HOUR_MS, Operation, State};
use super::{Cell, TTL_MS, Table};

thread_local! {
    static NAMES: RefCell<BTreeMap<QueueId, String>> = const { RefCell::new(BTreeMap::new()) };
    /// The queues in which a job holds a batch, and those that have got a new leader meanwhile.
    static HELD: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
    static INTERRUPTED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
    /// The cells that wait until a job has reserved their messages.
    static WAITING: RefCell<BTreeMap<String, oneshot::Sender<()>>> =
        const { RefCell::new(BTreeMap::new()) };
}

/// Watches the queue machines, because no client can see the moment in which a job holds a batch.
pub(super) fn observe_jobs() {
    history::observe(|queue, event| match event {
        Event::Declared { name, .. } => {
            NAMES.with_borrow_mut(|names| names.insert(queue, name.to_owned()));
        }
        Event::Hold(Hold::Reserved(_)) => {
            let name = NAMES.with_borrow(|names| names[&queue].clone());
            if let Some(cell) = WAITING.with_borrow_mut(|waiting| waiting.remove(&name)) {
                HELD.with_borrow_mut(|held| held.insert(name));
                let _ = cell.send(());
            }
        }
        Event::Began => {
            if let Some(name) = NAMES.with_borrow(|names| names.get(&queue).cloned())
                && HELD.with_borrow(|held| held.contains(&name))
            {
                INTERRUPTED.with_borrow_mut(|interrupted| interrupted.insert(name));
            }
        }
        _ => {}
    });
}

/// Whether the cell's queue got a new leader during its job, as leader balancing can cause.
pub(super) fn has_changed_leader(cell: Cell) -> bool {
    INTERRUPTED.with_borrow(|interrupted| interrupted.contains(&cell.queue()))
}

impl Table {
    /// Runs `operation` while the states of these cells are in flight, and then commits their open
    /// transactions.
    pub(super) async fn during_states(
        &self,
        clients: &[CellClient<'_>],
        operation: impl Future<Output = ()>,
    ) {
        let prepared = clients.iter().map(CellClient::prepare_flight);
        join_all(prepared).await;
        let permits = join_all(clients.iter().map(CellClient::start_job)).await;
        let commits = join_all(clients.iter().map(CellClient::begin_flight)).await;
        let commits = clients.iter().zip(commits).map(async |(client, holder)| {
            client.await_commit(holder).await;
        });
        tokio::join!(operation, join_all(commits));
        join_all(clients.iter().map(CellClient::finish)).await;
        drop(permits);
    }
}

impl CellClient<'_> {
    pub(super) async fn enter_state(&self) {
        let entered = self.try_enter_state().await;
        self.require("enter its state", entered);
    }

    async fn try_enter_state(&self) -> Result<(), Closed> {
        let table = self.table;
        let cell = self.cell;
        if matches!(cell.state, State::OpenPublish | State::Committing) {
            let mut client = table.connect(cell.vhost()).await?;
            self.declare(&mut client).await?;
            if cell.state == State::OpenPublish {
                self.publish_in_transaction(&mut client).await?;
            }
            self.holder.replace(Some(client));
            return Ok(());
        }
        let mut client = table.connect_with_confirms(cell.vhost()).await?;
        self.declare(&mut client).await?;
        self.fill(&mut client).await?;
        match cell.state {
            State::Ready | State::Delayed | State::Due | State::Expired | State::Overflowed => {}
            State::Pending | State::Job | State::OpenPublish | State::Committing => {}
            State::Unacked => {
                client.put(BasicQos {
                    prefetch_count: NUMBERS.len() as u16,
                    ..Default::default()
                });
                client.put(BasicConsume {
                    queue: short(cell),
                    ..Default::default()
                });
                for _ in NUMBERS {
                    while client.receive().await?.content.is_none() {}
                }
                self.holder.replace(Some(client));
                return Ok(());
            }
            State::OpenAck => {
                drop(client);
                let mut client = table.connect(cell.vhost()).await?;
                self.get_all(&mut client).await?;
                client.put(TxSelect::default());
                client.put(BasicAck {
                    delivery_tag: NUMBERS.len() as u64,
                    multiple: true,
                });
                client.flush().await;
                self.holder.replace(Some(client));
                return Ok(());
            }
            State::Retrying
            | State::Exhausted
            | State::Rejected
            | State::Refused
            | State::Unavailable => {
                self.get_all(&mut client).await?;
                for number in NUMBERS {
                    client.put(BasicReject {
                        delivery_tag: number.into(),
                        requeue: matches!(cell.state, State::Retrying | State::Exhausted),
                    });
                }
            }
            State::Shovel | State::Webhook => {
                let here = format!("amqp:///{}", cell.vhost());
                let mut shovel = json!({
                    "src-uri": here, "src-queue": cell.queue(),
                    "src-predeclared": true, "src-prefetch-count": NUMBERS.len(), "reconnect-delay": 1,
                });
                if cell.state == State::Webhook {
                    shovel["dest-uri"] = crate::web_server::url().into();
                } else {
                    shovel["dest-uri"] = here.into();
                    shovel["dest-exchange"] = "amq.direct".into();
                }
                let name = cell.to_string();
                let shovel = shovel.to_string();
                let words = [
                    "set_parameter",
                    "-p",
                    cell.vhost(),
                    "shovel",
                    &name,
                    &shovel,
                ];
                table.ctl(&words).await;
            }
        }
        client.close().await
    }

    async fn declare(&self, client: &mut Client) -> Result<(), Closed> {
        let cell = self.cell;
        let mut arguments = FieldTable::new();
        let auto_delete = cell.operation == Operation::AutoDelete;
        if cell.state.is_in_delay_queue() {
            arguments.insert("x-delayed-type", "direct");
            let declare = ExchangeDeclare {
                exchange: short(cell),
                kind: short("x-delayed-message"),
                auto_delete,
                arguments,
                ..Default::default()
            };
            return client.call(declare).await.map(drop);
        }
        if cell.operation == Operation::MessageExpiry {
            arguments.insert("x-message-ttl", TTL_MS as i64);
        }
        if cell.state == State::Retrying {
            arguments.insert("x-delayed-retry-type", "all");
            arguments.insert("x-delayed-retry-min", HOUR_MS);
        } else if cell.state == State::Overflowed {
            arguments.insert("x-max-length", PUSHERS.len() as i32);
        } else if cell.state == State::Exhausted {
            arguments.insert("x-delivery-limit", 0);
        }
        let declare = QueueDeclare {
            queue: short(cell),
            durable: true,
            auto_delete,
            arguments,
            ..Default::default()
        };
        client.call(declare).await.map(drop)
    }

    async fn fill(&self, client: &mut Client) -> Result<(), Closed> {
        let cell = self.cell;
        let mut properties = persistent();
        let mut numbers = NUMBERS.to_vec();
        let mut method = BasicPublish {
            routing_key: short(cell),
            mandatory: true,
            ..Default::default()
        };
        if cell.state.is_in_delay_queue() {
            let delay_ms = if cell.state == State::Due { 1 } else { HOUR_MS };
            (properties.headers.get_or_insert_default()).insert("x-delay", delay_ms);
            method.exchange = short(cell);
        } else if cell.state == State::Expired {
            properties.expiration = Some(short(1));
        } else if cell.state == State::Overflowed {
            numbers.extend(PUSHERS);
        }
        for &number in &numbers {
            let body = self.body(number);
            client.publish(method.clone(), &properties.to_bytes(), body.as_bytes());
        }
        let is_confirmed = confirm(client, numbers.len() as u64).await?;
        is_confirmed.ok_or_else(|| Closed::Lost("a publish was refused".to_owned()))
    }

    async fn get_all(&self, client: &mut Client) -> Result<(), Closed> {
        for _ in NUMBERS {
            client.put(BasicGet {
                queue: short(self.cell),
                ..Default::default()
            });
            loop {
                match client.receive().await?.method {
                    Method::BasicGetOk(_) => break,
                    Method::BasicGetEmpty(_) => return Err(Closed::Lost("no message".to_owned())),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    async fn publish_in_transaction(&self, client: &mut Client) -> Result<(), Closed> {
        client.call(TxSelect::default()).await?;
        // The largest part decides the group in which the transaction commits.
        for _ in 0..=NUMBERS.len() {
            publish(client, "ballast", &persistent(), &" ".repeat(BODY_BYTES));
        }
        for number in NUMBERS {
            publish(
                client,
                &self.cell.queue(),
                &persistent(),
                &self.body(number),
            );
        }
        client.flush().await;
        Ok(())
    }

    /// Forgets the connection that the handover has closed.
    pub(super) fn note_handover(&self) {
        if !self.table.run.keeps_connections() {
            self.holder.take();
        }
    }

    /// Takes all steps towards a state in flight but the last.
    async fn prepare_flight(&self) {
        let prepare = async {
            if matches!(self.cell.state, State::Pending | State::Committing) {
                let mut client = self.table.connect(self.cell.vhost()).await?;
                if self.cell.state == State::Pending {
                    self.get_all(&mut client).await?;
                } else {
                    self.publish_in_transaction(&mut client).await?;
                }
                self.holder.replace(Some(client));
            }
            Ok::<_, Closed>(())
        };
        self.require("prepare its state", prepare.await);
    }

    /// Returns when the job of [`State::Job`] has reserved its batch.
    async fn start_job(&self) -> Option<SemaphorePermit<'_>> {
        if self.cell.state != State::Job {
            return None;
        }
        let permit = self.table.holding_jobs.acquire().await.ok();
        let (sender, reserved) = oneshot::channel();
        WAITING.with_borrow_mut(|waiting| waiting.insert(self.cell.queue(), sender));
        let order = json!({"action": "move", "destination": {"queue": "moved"}});
        let mut job = self.require("start a job", self.tool("start", order).await);
        self.job.replace(job["id"].take());
        self.require("start a job", reserved.await);
        permit
    }

    /// Sends the rejects or the commit. Returns the connection that awaits the commit's reply.
    async fn begin_flight(&self) -> Option<Client> {
        if !matches!(self.cell.state, State::Pending | State::Committing) {
            return None;
        }
        let mut client = self.holder.take()?;
        if self.cell.state == State::Committing {
            client.put(TxCommit::default());
            client.flush().await;
            return Some(client);
        }
        client.put(BasicNack {
            delivery_tag: NUMBERS.len() as u64,
            multiple: true,
            requeue: false,
        });
        // A purge or a delete follows on this connection. Other operations could overtake the
        // rejects, unless the queue's leader has answered a later request.
        if !self.cell.operation.is_amqp_method() {
            let declare = QueueDeclare {
                queue: short(self.cell),
                passive: true,
                ..Default::default()
            };
            self.require("reject its messages", client.call(declare).await);
        }
        self.holder.replace(Some(client));
        None
    }

    async fn await_commit(&self, client: Option<Client>) {
        let Some(mut client) = client else { return };
        let mut commit = Commit::Done;
        loop {
            match client.receive().await.map(|incoming| incoming.method) {
                Ok(Method::BasicReturn(_)) => commit = Commit::Refused,
                Ok(Method::TxCommitOk(_)) => break,
                Ok(_) => {}
                Err(error) => {
                    self.table
                        .world
                        .note(format_args!("{}: {error}", self.cell));
                    let is_refused = error.is(ReplyCode::PreconditionFailed);
                    commit = if is_refused {
                        Commit::Refused
                    } else {
                        Commit::Unknown
                    };
                    break;
                }
            }
        }
        self.commit.set(Some(commit));
    }

    /// Commits an open transaction, or waits for the end of the job.
    async fn finish(&self) {
        if matches!(self.cell.state, State::OpenPublish | State::OpenAck) {
            let mut holder = self.holder.take();
            if let Some(client) = &mut holder {
                client.put(TxCommit::default());
            }
            self.await_commit(holder).await;
        } else if self.cell.state == State::Job {
            // The census shows what the job has done, also if its queue is gone.
            let id = self.job.take();
            let _ = self.await_job(&id, &[]).await;
            HELD.with_borrow_mut(|held| held.remove(&self.cell.queue()));
        }
    }

    /// Ends the consumer, the shovel or the pause, or gives the due messages a queue.
    pub(super) async fn release(&self) {
        let table = self.table;
        let cell = self.cell;
        self.holder.take();
        if cell.operation == Operation::DeleteVhost {
            return;
        }
        if cell.operation == Operation::Pause && !cell.state.is_in_delay_queue() {
            self.require("resume", self.tool("resume", json!(null)).await);
        }
        if cell.state.has_shovel() {
            let name = cell.to_string();
            let words = ["clear_parameter", "-p", cell.vhost(), "shovel", &name];
            table.ctl(&words).await;
        } else if cell.state == State::Due {
            let mut client = self.require("connect", table.connect(cell.vhost()).await);
            let bind = QueueBind {
                queue: short("target"),
                exchange: short(cell),
                routing_key: short(cell),
                ..Default::default()
            };
            // The operation may have deleted the exchange.
            let _ = client.call(bind).await;
        }
    }
}
