//! Runs each operation as a client or an operator does, and records its reply.

use std::slice;

use futures_util::future::join_all;
use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{
    BasicCancel, BasicConsume, ExchangeDelete, QueueBind, QueueDelete, QueuePurge, QueueUnbind,
};
use leveret_client::amqp::{Client, Closed};
use serde_json::{Value, json};

use super::client::{CellClient, ENTRY, confirm, persistent, publish, short};
use super::model::{PLANNED, PROBE, Reply};
use super::rows::{Operation, State};
use super::{Table, VHOSTS};
use crate::operator::{ctl, plan_of};

fn count(value: &Value) -> usize {
    value.as_u64().expect("a count") as usize
}

fn items(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

impl Table {
    /// Runs one operation on all its cells.
    pub(super) async fn operate(&self, row: &[CellClient<'_>]) {
        let operation = row[0].cell.operation;
        let policy = operation.policy();
        if policy.is_none() && !operation.is_node_wide() && operation != Operation::DeleteVhost {
            let cells = row.iter().map(async |client| {
                let connection = client.connect_for_operation().await;
                let operate = client.operate(connection);
                self.during_states(slice::from_ref(client), operate).await;
            });
            join_all(cells).await;
            return;
        }
        let connections = join_all(row.iter().map(CellClient::connect_for_operation)).await;
        let operate = async {
            let reply = match policy {
                Some(keys) => {
                    let pattern = format!("^{}\\.", operation.name());
                    self.set_policy(VHOSTS[0], operation.name(), &pattern, 1, &keys)
                        .await;
                    Reply::Done
                }
                None => self.operate_on_nodes(operation).await,
            };
            let cells = row.iter().zip(connections).map(|(client, connection)| {
                client.reply.set(reply);
                client.operate(connection)
            });
            join_all(cells).await;
        };
        self.during_states(row, operate).await;
    }
}

impl CellClient<'_> {
    /// Connects beforehand, so that the operation meets a state in flight.
    async fn connect_for_operation(&self) -> Option<Client> {
        let operation = self.cell.operation;
        let is_needed = operation.is_amqp_method()
            || operation == Operation::AutoDelete
            || operation.has_probe() && !self.cell.state.is_in_delay_queue();
        if !is_needed {
            return None;
        }
        let client = self.table.connect_with_confirms(self.cell.vhost()).await;
        Some(self.require("connect", client))
    }

    async fn operate(&self, connection: Option<Client>) {
        let table = self.table;
        let cell = self.cell;
        let parked = json!({"queue": "parked"});
        if let Some(mut client) = connection {
            if cell.state == State::Pending && cell.operation.is_amqp_method() {
                client = self.holder.take().expect("the connection of the rejects");
            }
            let reply = match self.send(&mut client).await {
                Err(Closed::Refused(404 | 406, _)) => Ok(Reply::Refused),
                result => result,
            };
            return self.reply.set(self.require("run its operation", reply));
        }
        let reply = match cell.operation {
            Operation::Replicas if table.run.is_cluster => {
                (table.ctl(&["sync_queue", "-p", cell.vhost(), &cell.queue()])).await;
                Ok(Reply::Done)
            }
            Operation::Pause => self.tool("pause", Value::Null).await.map(|_| Reply::Done),
            Operation::PlannedPurge => self.purge_by_plan().await,
            Operation::Read => self.read().await,
            Operation::Replay if cell.state.is_in_delay_queue() => {
                self.run_job(json!({"action": "replay"})).await
            }
            Operation::Replay => {
                let filter = json!({"origin": cell.queue()});
                (self.run_job(json!({"action": "replay", "filter": filter}))).await
            }
            Operation::Move => {
                (self.run_job(json!({"action": "move", "destination": parked}))).await
            }
            Operation::Copy => {
                (self.run_job(json!({"action": "copy", "destination": parked}))).await
            }
            Operation::DeleteMessages => {
                self.run_job(json!({"action": "delete", "all": true})).await
            }
            Operation::Import => {
                let line = json!({"payload": self.body(PROBE)}).to_string();
                let imported = self.tool("import", json!({"lines": line})).await;
                imported.map(|_| Reply::Done)
            }
            // A job ends after its current batch.
            Operation::Cancel if cell.state == State::Job => {
                let id = self.job.borrow().clone();
                self.tool("cancel", id).await.map(|_| Reply::Done)
            }
            _ => return,
        };
        self.reply.set(reply.unwrap_or(Reply::Refused));
    }

    async fn send(&self, client: &mut Client) -> Result<Reply, Closed> {
        let cell = self.cell;
        let queue = short(self.cell.queue());
        let is_exchange = cell.state.is_in_delay_queue();
        let reply = match cell.operation {
            Operation::Purge => {
                let purge = QueuePurge {
                    queue,
                    ..Default::default()
                };
                client.call(purge).await?
            }
            Operation::AutoDelete if is_exchange => {
                let queue = short("target");
                let exchange = short(cell);
                let bind = QueueBind {
                    queue: queue.clone(),
                    exchange: exchange.clone(),
                    ..Default::default()
                };
                client.call(bind).await?;
                let unbind = QueueUnbind {
                    queue,
                    exchange,
                    ..Default::default()
                };
                client.call(unbind).await?
            }
            Operation::AutoDelete => {
                let consumer_tag = short("brief");
                let consume = BasicConsume {
                    queue,
                    consumer_tag: consumer_tag.clone(),
                    ..Default::default()
                };
                client.call(consume).await?;
                let cancel = BasicCancel {
                    consumer_tag,
                    ..Default::default()
                };
                client.call(cancel).await?
            }
            operation if operation.has_probe() => {
                publish(client, &cell.queue(), &persistent(), &self.body(PROBE));
                let is_acked = confirm(client, 1).await?;
                return Ok(if is_acked {
                    Reply::Done
                } else {
                    Reply::Refused
                });
            }
            operation if is_exchange => {
                let delete = ExchangeDelete {
                    exchange: short(cell),
                    if_unused: operation != Operation::Delete,
                    ..Default::default()
                };
                client.call(delete).await?
            }
            operation => {
                let delete = QueueDelete {
                    queue,
                    if_empty: operation == Operation::DeleteIfEmpty,
                    if_unused: operation == Operation::DeleteIfUnused,
                    ..Default::default()
                };
                client.call(delete).await?
            }
        };
        Ok(match reply {
            Method::QueuePurgeOk(purged) => Reply::Count(purged.message_count as usize),
            Method::QueueDeleteOk(deleted) => Reply::Count(deleted.message_count as usize),
            _ => Reply::Done,
        })
    }

    async fn purge_by_plan(&self) -> Result<Reply, String> {
        let cell = self.cell;
        let arrive = async |number| -> Result<(), Closed> {
            if cell.state.is_in_delay_queue() || cell.state == State::Shovel {
                return Ok(());
            }
            let mut client = self.table.connect_with_confirms(cell.vhost()).await?;
            publish(
                &mut client,
                &cell.queue(),
                &persistent(),
                &self.body(number),
            );
            confirm(&mut client, 1).await?;
            client.close().await
        };
        let words = ["purge_queue", "-p", cell.vhost(), &cell.queue()];
        self.require("publish", arrive(PLANNED).await);
        let token = plan_of(&self.table.world, ENTRY, &words).await?;
        self.require("publish", arrive(PROBE).await);
        let words = [&words[..], &["--plan", &token]].concat();
        let purged = ctl(&self.table.world, ENTRY, &words).await;
        purged.map(|_| Reply::Done)
    }

    async fn read(&self) -> Result<Reply, String> {
        let tools = ["search", "summary", "unacked", "export", "jobs"];
        let mut pages = Vec::new();
        for page in join_all(tools.map(|tool| self.tool(tool, json!({})))).await {
            pages.push(page?);
        }
        let groups = items(&pages[1]["groups"]).iter();
        let letters = groups.filter(|group| group["origin"] == self.cell.queue());
        Ok(Reply::Read([
            items(&pages[0]["messages"]).len(),
            letters.map(|group| count(&group["messages"])).sum(),
            items(&pages[2]["messages"]).len(),
            count(&pages[3]["messages"]),
            items(&pages[4]).len(),
        ]))
    }

    async fn run_job(&self, order: Value) -> Result<Reply, String> {
        let _permit = self.table.operating_jobs.acquire().await;
        // A command that waits for its job also sees the end of one that outlasts its queue.
        let attending = ["--attending"];
        let started = self.tool_with("start", order, &attending).await?;
        let job = self.await_job(&started["id"], &attending).await?;
        match job["error"].as_str() {
            Some(error) => Err(error.to_owned()),
            None => Ok(Reply::Count(count(&job["done"]))),
        }
    }
}
