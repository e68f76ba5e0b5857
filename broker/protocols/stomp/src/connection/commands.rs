//! Validates each frame, and translates it into steps.

use leveret_node::session::{BindingSpec, Held, TransactionSize};
use leveret_queue::Settle;
use leveret_queue::memory::{Area, Charge};

use super::Connection;
use super::steps::{Consumer, Step};
use crate::destination::{Destination, Kind, TEMP_QUEUE, is_durable};
use crate::error::{Error, Result, fatal, invalid_header, shown};
use crate::frame::Frame;
use crate::headers::consumer_arguments;
use crate::writer::{AckMode, ID_TAG};

/// Open transactions of one connection.
const TRANSACTIONS_MAX: usize = 64;
/// The longest id of a subscription or a transaction.
const ID_BYTES_MAX: usize = 1024;

/// The steps that wait for a COMMIT.
pub(super) struct Transaction {
    pub steps: Vec<Step>,
    /// The receipts of its SEND frames, which follow the commit.
    receipts: Vec<Step>,
    size: TransactionSize,
    /// The memory of its steps.
    bytes: usize,
    charge: Charge,
    held: Held,
}

fn bad_transaction(id: &[u8]) -> Error {
    fatal(
        "Bad transaction",
        format!("Invalid transaction identifier: {:?}\n", shown(id)),
    )
}

/// The consumer tag of a subscription. Version 1.0 may name one by its destination.
fn consumer_tag(frame: &Frame) -> Result<Vec<u8>> {
    match frame.get("id") {
        Some(id) if id.starts_with(TEMP_QUEUE) => Err(fatal(
            "Invalid id",
            format!("{} 'id' may not start with /temp-queue/\n", frame.command),
        )),
        Some(id) if id.len() > ID_BYTES_MAX => Err(invalid_header("id", "at most 1024 bytes long")),
        Some(id) => Ok([ID_TAG, id].concat()),
        None if is_durable(frame) => Err(fatal(
            "Missing Header",
            "Header 'id' is required for durable subscriptions",
        )),
        None => match frame.get("destination") {
            Some(destination) => Ok([b"Q_", destination].concat()),
            None => Err(fatal(
                "Missing destination or id",
                "UNSUBSCRIBE must include a 'destination' or 'id' header",
            )),
        },
    }
}

/// The consumer tag of the private queue that a SEND frame asks for.
pub(super) fn reply_tag(frame: &Frame) -> Option<Vec<u8>> {
    let reply_to = frame.get("reply-to")?;
    let is_private = reply_to.starts_with(TEMP_QUEUE) && reply_to.len() <= ID_BYTES_MAX;
    is_private.then(|| [ID_TAG, reply_to].concat())
}

impl Connection {
    pub(super) fn translate(&mut self, frame: Frame) -> Result {
        match frame.command {
            "SEND" => return self.send(frame),
            "ACK" | "NACK" => self.acknowledge(&frame)?,
            "SUBSCRIBE" => self.subscribe(&frame)?,
            "UNSUBSCRIBE" => self.unsubscribe(&frame)?,
            "BEGIN" => self.begin(&frame)?,
            "COMMIT" | "ABORT" => self.end_transaction(&frame)?,
            "DISCONNECT" => self.steps.extend([Step::AwaitConfirms, Step::CloseSession]),
            _ => return self.connect(&frame),
        }
        self.steps.extend(self.receipt.clone().map(Step::Receipt));
        if frame.command == "DISCONNECT" {
            self.steps.push_back(Step::End(None));
        }
        Ok(())
    }

    fn destination(&self, frame: &Frame) -> Result<Destination> {
        Destination::of(frame, &self.writer.settings.stomp.topic_exchange)
    }

    /// Whether `max-bytes` lets a SEND pass. Its route is not known yet if it declares its queue,
    /// or belongs to a transaction.
    pub(super) fn is_exempt(&self, frame: &Frame) -> bool {
        self.destination(frame).is_ok_and(|to| {
            let declares = to.kind == Kind::Queue && self.client.known_queue(&to.key).is_none();
            let (exchange, key) = (to.exchange.as_bytes(), to.key.as_bytes());
            !declares
                && frame.get("transaction").is_none()
                && self.client.flow.is_exempt(exchange, key, None)
        })
    }

    fn send(&mut self, frame: Frame) -> Result {
        if frame.get("message-id").is_some() {
            return Err(fatal(
                "Invalid header",
                "'message-id' is not allowed on 'SEND'.\n",
            ));
        }
        let destination = self.destination(&frame)?;
        let queue = (destination.kind == Kind::Queue).then(|| destination.queue(&frame));
        let queue = queue.transpose()?.map(|(_, spec)| spec);
        let new_reply_tag = reply_tag(&frame).filter(|tag| self.writer.active(tag).is_none());
        if queue.is_some() || new_reply_tag.is_some() {
            self.steps.push_back(Step::PrepareSend {
                queue,
                new_reply_tag,
                transaction: frame.get("transaction").map(<[u8]>::to_vec),
            });
        }
        let receipt = self.receipt.clone().map(Step::Receipt);
        if let Some(transaction) = self.transaction_of(&frame)? {
            transaction.steps.push(Step::Publish(destination, frame));
            transaction.receipts.extend(receipt);
        } else {
            self.steps.push_back(Step::Publish(destination, frame));
            self.steps.extend(receipt);
        }
        Ok(())
    }

    fn acknowledge(&mut self, frame: &Frame) -> Result {
        let name = self.writer.ack_header();
        let requeues = frame
            .flag("requeue")
            .unwrap_or(self.writer.settings.stomp.nack_requeues);
        let how = match frame.command {
            "ACK" => Settle::Ack,
            _ if requeues => Settle::Requeue,
            _ => Settle::Drop,
        };
        let step = Step::Settle(frame.required(name, "Missing header")?.to_vec(), how);
        match self.transaction_of(frame)? {
            Some(transaction) => transaction.steps.push(step),
            None => self.steps.push_back(step),
        }
        Ok(())
    }

    fn subscribe(&mut self, frame: &Frame) -> Result {
        let (destination, tag) = (self.destination(frame)?, consumer_tag(frame)?);
        if self.writer.active(&tag).is_some() {
            let detail = format!(
                "A subscription identified by '{}' already exists.",
                shown(&tag)
            );
            return Err(fatal("Duplicated subscription identifier", detail));
        }
        let (queue, mut spec) = destination.queue(frame)?;
        if destination.is_bound()
            && spec.durable
            && frame.flag("auto-delete").is_none()
            && let Some(existing) = self.client.known_queue(&queue)
        {
            // RabbitMQ and earlier releases declare this queue as auto-delete.
            spec.auto_delete = existing.auto_delete;
        }
        // In RabbitMQ, a subscription without a prefetch count has that of the one before it.
        let inherited = if self.writer.mode.stomp_inherits_prefetch {
            self.prefetch
        } else {
            self.client.config().queues.default_prefetch.count
        };
        let asked = frame.number::<i64>("prefetch-count")?;
        self.prefetch = asked.map_or(inherited, |count| {
            count.max(0).try_into().unwrap_or(u32::MAX)
        });
        let consume = Step::Consume(Consumer {
            tag,
            queue: queue.clone(),
            owns_queue: destination.is_bound(),
            mode: match frame.get("ack") {
                None | Some(b"auto") => AckMode::Auto,
                Some(b"client") => AckMode::Cumulative,
                Some(b"client-individual") => AckMode::Individual,
                Some(_) => return Err(invalid_header("ack", "auto, client or client-individual")),
            },
            prefetch: self.prefetch,
            arguments: consumer_arguments(frame)?,
        });
        let is_plain =
            spec.durable && !spec.exclusive && !spec.auto_delete && spec.arguments.is_empty();
        match destination.kind {
            Kind::ExistingQueue => self.steps.push_back(consume),
            Kind::Queue if is_plain => (self.steps).extend([
                Step::Check(queue, None),
                Step::DeclareIfMissing(spec),
                consume,
            ]),
            Kind::Queue => {
                (self.steps).extend([Step::Check(queue, None), Step::Declare(spec), consume])
            }
            Kind::Topic | Kind::Exchange => {
                let binding = BindingSpec {
                    source: destination.exchange.into(),
                    destination: leveret_topology::Destination::Queue(queue.clone()),
                    key: destination.key.as_str().into(),
                    arguments: Default::default(),
                };
                let find = Step::FindExchange(binding.source.clone());
                let check = Step::Check(queue, Some(binding.clone()));
                // If the binding fails, the end of the consumer deletes an auto-delete queue.
                self.steps.extend([
                    find,
                    check,
                    Step::Declare(spec),
                    consume,
                    Step::Bind(binding),
                ]);
            }
        }
        Ok(())
    }

    fn unsubscribe(&mut self, frame: &Frame) -> Result {
        let (tag, is_durable) = (consumer_tag(frame)?, is_durable(frame));
        if let Some(subscription) = self.writer.active(&tag) {
            self.steps.push_back(Step::Cancel(tag));
            if is_durable && subscription.owns_queue {
                self.steps
                    .push_back(Step::Delete(subscription.queue.clone()));
            }
        } else if is_durable {
            let detail = "Subscribe to a durable subscription before you delete it.\n";
            return Err(fatal("No subscription found", detail));
        }
        // The broker may have cancelled any other subscription a moment ago.
        Ok(())
    }

    fn begin(&mut self, frame: &Frame) -> Result {
        let id = frame.required("transaction", "Missing transaction")?;
        if id.len() > ID_BYTES_MAX || self.transactions.contains_key(id) {
            return Err(bad_transaction(id));
        }
        if self.transactions.len() >= TRANSACTIONS_MAX {
            let detail = format!("A connection may have {TRANSACTIONS_MAX} open transactions.\n");
            return Err(fatal("Transaction limit exceeded", detail));
        }
        let transaction = Transaction {
            steps: Vec::new(),
            receipts: Vec::new(),
            size: TransactionSize::default(),
            bytes: 0,
            charge: Charge::new(Area::Transactions, 0),
            held: Held::default(),
        };
        self.transactions.insert(id.to_vec(), transaction);
        Ok(())
    }

    /// The transaction that a frame joins, if any. Charges it with the frame's memory.
    fn transaction_of(&mut self, frame: &Frame) -> Result<Option<&mut Transaction>> {
        let Some(id) = frame.get("transaction") else {
            return Ok(None);
        };
        let transaction = self
            .transactions
            .get_mut(id)
            .ok_or_else(|| bad_transaction(id))?;
        transaction.bytes += frame.bytes() + 2 * size_of::<Step>();
        transaction.charge.set(transaction.bytes);
        if frame.command == "SEND" {
            (self.client).add_to_transaction(&mut transaction.size, frame.content_bytes())?;
        }
        self.client.check_open_transactions(transaction.bytes)?;
        (self.client).hold_transaction(&mut transaction.held, transaction.bytes)?;
        Ok(Some(transaction))
    }

    fn end_transaction(&mut self, frame: &Frame) -> Result {
        let id = frame.required("transaction", "Missing transaction")?;
        let transaction = self
            .transactions
            .remove(id)
            .ok_or_else(|| bad_transaction(id))?;
        if frame.command == "COMMIT" {
            // The commit must not overtake earlier messages.
            self.steps.extend([Step::AwaitConfirms, Step::Begin]);
            self.steps.extend(transaction.steps);
            self.steps.push_back(Step::Commit);
            self.steps.extend(transaction.receipts);
        }
        Ok(())
    }
}
