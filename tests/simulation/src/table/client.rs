//! The client of one cell: its AMQP connection, and its requests to the message tools.

use std::cell::{Cell as Slot, RefCell};

use leveret_amqp_codec::method::{BasicPublish, ConfirmSelect};
use leveret_amqp_codec::{BasicProperties, Method, ShortStr};
use leveret_client::amqp::{Client, Closed};
use serde_json::Value;

use super::model::{Commit, Reply};
use super::rows::BODY_BYTES;
use super::{Cell, Table};
use crate::operator::message_tool_with;
use crate::trace;
use crate::workload::login;
use crate::world::NodeIndex;

/// The node of all clients and commands. It stays up when another leads the queues and crashes.
pub(super) const ENTRY: NodeIndex = 1;

pub(super) struct CellClient<'a> {
    pub(super) table: &'a Table,
    pub(super) cell: Cell,
    /// The connection that holds the cell's messages or its transaction.
    pub(super) holder: RefCell<Option<Client>>,
    /// The id of the job that holds the cell's messages.
    pub(super) job: RefCell<Value>,
    pub(super) reply: Slot<Reply>,
    pub(super) commit: Slot<Option<Commit>>,
}

pub(super) fn short(text: impl ToString) -> ShortStr {
    ShortStr::truncated(text.to_string().as_bytes())
}

pub(super) fn persistent() -> BasicProperties {
    BasicProperties {
        delivery_mode: Some(2),
        ..Default::default()
    }
}

/// Publishes a mandatory message through the default exchange.
pub(super) fn publish(client: &mut Client, queue: &str, properties: &BasicProperties, body: &str) {
    let publish = BasicPublish {
        routing_key: short(queue),
        mandatory: true,
        ..Default::default()
    };
    client.publish(publish, &properties.to_bytes(), body.as_bytes());
}

/// Waits for the confirm of the publish with this tag, and returns whether it is an ack.
pub(super) async fn confirm(client: &mut Client, tag: u64) -> Result<bool, Closed> {
    loop {
        match client.receive().await?.method {
            Method::BasicAck(ack) if ack.delivery_tag >= tag => return Ok(true),
            Method::BasicNack(_) => return Ok(false),
            _ => {}
        }
    }
}

impl Table {
    pub(super) async fn connect(&self, vhost: &str) -> Result<Client, Closed> {
        let stream = self.world.connect(ENTRY).await;
        let stream = stream.map_err(|error| Closed::Lost(error.to_string()))?;
        Client::open(Box::new(stream), &login(vhost)).await
    }

    pub(super) async fn connect_with_confirms(&self, vhost: &str) -> Result<Client, Closed> {
        let mut client = self.connect(vhost).await?;
        client.put(ConfirmSelect { no_wait: true });
        Ok(client)
    }
}

impl<'a> CellClient<'a> {
    pub(super) fn new(table: &'a Table, cell: Cell) -> CellClient<'a> {
        CellClient {
            table,
            cell,
            holder: RefCell::default(),
            job: RefCell::default(),
            reply: Slot::default(),
            commit: Slot::default(),
        }
    }

    /// The body of a message, which names its cell.
    pub(super) fn body(&self, number: u8) -> String {
        format!("{:BODY_BYTES$}", format!("{number} {}", self.cell))
    }

    /// Ends the run if a step has failed that must succeed in every cell.
    pub(super) fn require<T>(&self, step: &str, result: Result<T, impl ToString>) -> T {
        result.unwrap_or_else(|error| {
            let detail = format!("{}: {}: {}", self.table.run, self.cell, error.to_string());
            trace::fail(&format!("a cell cannot {step}"), detail)
        })
    }

    pub(super) async fn tool(&self, operation: &str, data: Value) -> Result<Value, String> {
        self.tool_with(operation, data, &[]).await
    }

    pub(super) async fn tool_with(
        &self,
        operation: &str,
        data: Value,
        switches: &[&str],
    ) -> Result<Value, String> {
        let queue = (self.cell.vhost(), &*self.cell.queue());
        message_tool_with(&self.table.world, ENTRY, queue, operation, data, switches).await
    }

    /// Returns the last status of a job.
    pub(super) async fn await_job(&self, id: &Value, switches: &[&str]) -> Result<Value, String> {
        loop {
            self.table.world.sleep(150).await;
            let job = self.tool_with("job", id.clone(), switches).await?;
            if !job["ended_at"].is_null() {
                return Ok(job);
            }
        }
    }
}
