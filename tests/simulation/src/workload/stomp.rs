//! A STOMP 1.2 client. A receipt stands for a confirm or for the reply to a method.

use std::collections::{BTreeMap, VecDeque};

use leveret_amqp_codec::method::{BasicAck, BasicCancel, BasicDeliver, BasicQosOk};
use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue, Method, ReplyCode};
use leveret_client::amqp::{Closed, Content, Incoming};

use super::connection::Result;
use super::dialect::Dialect;
use super::methods::short;
use super::topology::Address;

/// Stands for the error that ends a connection after a full queue has refused one of its messages.
pub(super) const REFUSED: ReplyCode = ReplyCode::PreconditionFailed;
const TRANSACTION: &str = "transaction:t\n";

#[derive(Default)]
pub(super) struct Stomp {
    /// The number of publishes, once they need receipts.
    published: Option<u64>,
    /// The header that joins the transaction, or nothing.
    transaction: &'static str,
    prefetch: u16,
    delivered: u64,
    /// The `ack` headers, by delivery tag.
    unacked: BTreeMap<u64, String>,
    /// The methods that the expected receipts stand for.
    receipts: VecDeque<Method>,
    /// A method without a frame awaits its reply.
    owes_reply: bool,
}

fn put(out: &mut Vec<u8>, head: &str, body: &[u8]) {
    out.extend([head.as_bytes(), b"\n", body, b"\0"].concat());
}

/// The callers read no field of a reply.
fn reply() -> Method {
    BasicQosOk {}.into()
}

fn header_lines(table: &FieldTable) -> String {
    let line = |(name, value): &(_, FieldValue)| match (value.as_integer(), format!("{name}")) {
        (Some(offset), name) if name == "x-stream-offset" => format!("{name}:offset={offset}\n"),
        (Some(number), name) => format!("{name}:{number}\n"),
        (None, name) => format!("{name}:{}\n", value.as_text().expect("a text or a number")),
    };
    table.iter().map(line).collect()
}

impl Stomp {
    fn call(&mut self, out: &mut Vec<u8>, head: &str) {
        self.receipts.push_back(reply());
        put(out, &format!("{head}receipt:r\n"), b"");
    }

    fn settle(&mut self, out: &mut Vec<u8>, tag: u64, multiple: bool, requeue: Option<bool>) {
        let command = requeue.map_or("ACK".to_owned(), |it| format!("NACK\nrequeue:{it}"));
        self.unacked.retain(|held, id| {
            let is_meant = *held == tag || multiple && *held < tag;
            if is_meant {
                put(
                    out,
                    &format!("{command}\nid:{id}\n{}", self.transaction),
                    b"",
                );
            }
            !is_meant
        });
    }

    fn delivery(
        &mut self,
        headers: &BTreeMap<&str, &str>,
        body: Vec<u8>,
    ) -> (Method, Option<Content>) {
        self.delivered += 1;
        self.unacked.extend(
            headers
                .get("ack")
                .map(|id| (self.delivered, (*id).to_owned())),
        );
        let field = |(name, value): (&&str, &&str)| match *name {
            "x-stream-offset" => (
                short(name),
                FieldValue::Long(value.parse().expect("a number")),
            ),
            _ => (short(name), FieldValue::from(*value)),
        };
        let properties = BasicProperties {
            headers: Some(headers.iter().map(field).collect()),
            delivery_mode: Some(1 + u8::from(headers.get("persistent") == Some(&"true"))),
            priority: headers.get("priority").and_then(|it| it.parse().ok()),
            message_id: headers.get("amqp-message-id").map(|id| short(id)),
            ..Default::default()
        };
        let deliver = BasicDeliver {
            delivery_tag: self.delivered,
            redelivered: headers["redelivered"] == "true",
            ..Default::default()
        };
        let properties = properties.to_bytes();
        (deliver.into(), Some(Content { properties, body }))
    }
}

impl Dialect for Stomp {
    fn port(&self) -> u16 {
        61613
    }

    fn send(&mut self, method: Method, out: &mut Vec<u8>) {
        match method {
            Method::ConnectionOpen(it) => {
                put(
                    out,
                    &format!("CONNECT\naccept-version:1.2\nhost:{}\n", it.virtual_host),
                    b"",
                );
            }
            Method::ConnectionClose(_) => self.call(out, "DISCONNECT\n"),
            Method::ConfirmSelect(_) => (self.published, self.owes_reply) = (Some(0), true),
            Method::BasicQos(it) => (self.prefetch, self.owes_reply) = (it.prefetch_count, true),
            Method::TxSelect(_) => {
                self.transaction = TRANSACTION;
                self.call(out, &format!("BEGIN\n{TRANSACTION}"));
            }
            Method::TxCommit(_) | Method::TxRollback(_) => {
                let end = if matches!(method, Method::TxCommit(_)) {
                    "COMMIT"
                } else {
                    "ABORT"
                };
                self.call(out, &format!("{end}\n{TRANSACTION}"));
                put(out, &format!("BEGIN\n{TRANSACTION}"), b"");
            }
            Method::BasicConsume(it) => {
                let head = format!(
                    "SUBSCRIBE\nid:s\ndestination:/amq/queue/{}\nack:{}\nprefetch-count:{}\n{}",
                    it.queue,
                    if it.no_ack {
                        "auto"
                    } else {
                        "client-individual"
                    },
                    self.prefetch,
                    header_lines(&it.arguments),
                );
                self.call(out, &head);
            }
            Method::BasicCancel(_) => self.call(out, "UNSUBSCRIBE\nid:s\n"),
            Method::BasicAck(it) => self.settle(out, it.delivery_tag, it.multiple, None),
            Method::BasicNack(it) => {
                self.settle(out, it.delivery_tag, it.multiple, Some(it.requeue))
            }
            Method::BasicReject(it) => self.settle(out, it.delivery_tag, false, Some(it.requeue)),
            other => panic!("STOMP has no {}", other.name()),
        }
    }

    fn publish(&mut self, to: &Address, content: &Content, out: &mut Vec<u8>) {
        let properties = BasicProperties::decode(&content.properties).expect("valid properties");
        let mut headers = properties.headers.unwrap_or_default();
        let destination = match to.exchange.as_str() {
            "" => format!("/amq/queue/{}", to.key),
            name => format!("/exchange/{name}/{}", to.key),
        };
        headers.insert("destination", destination);
        headers.insert("content-length", content.body.len() as i64);
        headers.insert(
            "persistent",
            (properties.delivery_mode == Some(2)).to_string(),
        );
        if let Some(priority) = properties.priority {
            headers.insert("priority", i64::from(priority));
        }
        for (name, text) in [
            ("amqp-message-id", properties.message_id),
            ("expiration", properties.expiration),
        ] {
            if let Some(text) = text {
                headers.insert(name, text.to_string());
            }
        }
        if let Some(count) = &mut self.published {
            *count += 1;
            headers.insert("receipt", "r");
            self.receipts.push_back(
                BasicAck {
                    delivery_tag: *count,
                    multiple: false,
                }
                .into(),
            );
        }
        put(
            out,
            &format!("SEND\n{}{}", header_lines(&headers), self.transaction),
            &content.body,
        );
    }

    fn decode(&mut self, input: &mut Vec<u8>, _: &mut Vec<u8>) -> Result<Option<Incoming>> {
        let incoming = |(method, content)| {
            Ok(Some(Incoming {
                channel: 1,
                method,
                content,
            }))
        };
        if std::mem::take(&mut self.owes_reply) {
            return incoming((reply(), None));
        }
        input.drain(..input.len() - input.trim_ascii_start().len());
        let Some(end) = input.windows(2).position(|it| it == b"\n\n") else {
            return Ok(None);
        };
        let head = String::from_utf8_lossy(&input[..end]).into_owned();
        let headers = BTreeMap::from_iter(head.lines().filter_map(|line| line.split_once(':')));
        let length = headers
            .get("content-length")
            .map_or(0, |it| it.parse().expect("a number"));
        let Some((last, body)) = input
            .get(end + 2..end + 3 + length)
            .and_then(<[u8]>::split_last)
        else {
            return Ok(None);
        };
        assert_eq!(*last, 0, "a frame ends with a zero byte");
        let body = body.to_vec();
        input.drain(..end + 3 + length);
        match (head.lines().next(), headers.get("message").copied()) {
            (Some("CONNECTED"), _) => incoming((reply(), None)),
            (Some("RECEIPT"), _) => incoming((self.receipts.pop_front().expect("a request"), None)),
            (Some("MESSAGE"), _) => incoming(self.delivery(&headers, body)),
            (_, Some("Server cancelled subscription")) => {
                incoming((BasicCancel::default().into(), None))
            }
            (_, message) => {
                let text = format!("{message:?}: {}", String::from_utf8_lossy(&body));
                Err(match message {
                    Some("not_found") => Closed::Refused(ReplyCode::NotFound.code(), text),
                    Some("Message refused" | "precondition_failed") => {
                        Closed::Refused(REFUSED.code(), text)
                    }
                    _ => Closed::Lost(text),
                })
            }
        }
    }
}
