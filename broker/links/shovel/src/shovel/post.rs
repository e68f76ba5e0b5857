//! The destination of a shovel that posts to a URL.
//!
//! The shovel's transfer publishes into a pipe, as it would to a broker. This module posts each
//! message from the pipe, one at a time, and confirms it after a 2xx. The transfer therefore acks,
//! keeps and resumes messages as it does for any other destination.

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{BasicAck, BasicNack, BasicPublish, ConfirmSelectOk};
use leveret_client::amqp::{Client, Closed, Content};
use leveret_client::link::webhook::Webhook;
use leveret_transfer::{Failure, hash_of};
use tokio::time::Instant;

use super::Shovel;
use super::attempt::{Attempt, Destination};
use crate::http_headers;

const PIPE_BYTES: usize = 64 << 10;
/// The statuses that refuse one message, so that later ones may pass it. Any other failure concerns
/// the server, and the messages keep their order.
const REFUSALS: [u16; 6] = [400, 409, 413, 415, 422, 431];

impl Shovel {
    /// Runs one attempt with a webhook as its destination.
    pub(super) async fn post(
        &self,
        webhook: &Webhook,
        attempt: usize,
        limit: Option<u64>,
    ) -> Result<Attempt, Failure> {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let destination = Destination {
            client: Client::over(Box::new(near)),
            shown: &webhook.shown,
        };
        let poster = Poster {
            shovel: self,
            webhook: webhook.clone(),
            refused: BTreeMap::new(),
        };
        let mut moving = pin!(self.move_to(destination, attempt, limit));
        let served = tokio::select! {
            ended = &mut moving => return ended,
            served = poster.serve(Client::over(Box::new(far))) => served,
        };
        // The pipe is closed, so the attempt ends, and sends its last acks.
        let ended = moving.await;
        served.map_err(|reason| Failure::Destination(Closed::Lost(reason)))?;
        ended
    }
}

struct Poster<'a> {
    shovel: &'a Shovel,
    webhook: Webhook,
    /// When each refused message may be posted again, by the hash of its content. The transfer
    /// bounds their number.
    refused: BTreeMap<u64, Instant>,
}

impl Poster<'_> {
    /// Answers the transfer until it closes the pipe. Fails if a post does and retries are off.
    async fn serve(mut self, mut pipe: Client) -> Result<(), String> {
        let mut delivery_tag = 0;
        while let Ok(incoming) = pipe.receive().await {
            match (incoming.method, incoming.content) {
                (Method::BasicPublish(publish), Some(content)) => {
                    delivery_tag += 1;
                    if self.deliver(&publish, content).await? {
                        pipe.put(BasicAck {
                            delivery_tag,
                            multiple: false,
                        });
                    } else {
                        pipe.put(BasicNack {
                            delivery_tag,
                            ..Default::default()
                        });
                    }
                }
                (Method::ConfirmSelect(_), _) => pipe.put(ConfirmSelectOk {}),
                _ => {}
            }
            pipe.flush().await;
        }
        // This sends `connection.close-ok`.
        pipe.flush().await;
        Ok(())
    }

    /// Posts a message until the server accepts or refuses it. Returns whether it was accepted.
    async fn deliver(&mut self, publish: &BasicPublish, content: Content) -> Result<bool, String> {
        let key = publish.routing_key.as_bytes();
        let hash = hash_of(&[key, &content.properties, &content.body]);
        if self.refused.get(&hash) > Some(&Instant::now()) {
            return Ok(false);
        }
        let definition = &self.shovel.definition;
        let headers = http_headers::of(&definition.name, publish, &content.properties);
        let body = Bytes::from(content.body);
        loop {
            let (is_refusal, reason) = match self.request(&headers, body.clone()).await {
                Ok(()) => break,
                Err(failure) => failure,
            };
            let Some(delay) = definition.reconnect else {
                return Err(reason);
            };
            self.shovel.set_stalled(Some(&reason));
            if is_refusal {
                self.refused.insert(hash, Instant::now() + delay);
                return Ok(false);
            }
            tokio::time::sleep(delay).await;
        }
        self.refused.remove(&hash);
        if self.refused.is_empty() {
            self.shovel.set_stalled(None);
        }
        Ok(true)
    }

    /// Sends one request. The error says whether only this message is refused, and why.
    async fn request(
        &mut self,
        headers: &Result<Vec<(String, String)>, String>,
        body: Bytes,
    ) -> Result<(), (bool, String)> {
        let headers = (headers.as_ref())
            .map_err(|why| (true, format!("a message cannot be posted: {why}")))?;
        let headers = Vec::from_iter(headers.iter().map(|(name, value)| (&**name, &**value)));
        let posted = self.webhook.post(&headers, body).await;
        let server = &self.webhook.shown;
        match posted {
            Ok(200..300) => Ok(()),
            Ok(status @ 300..400) => Err((
                false,
                format!("{server} answers {status}, and a shovel follows no redirect"),
            )),
            Ok(status) if REFUSALS.contains(&status) => {
                Err((true, format!("{server} refuses a message with {status}")))
            }
            Ok(status) => Err((false, format!("{server} answers {status}"))),
            Err(why) => Err((false, format!("cannot post to {server}: {why}"))),
        }
    }
}
