//! The procedure of `docs/operate/restore-queue.md`: one queue comes back under another name, or
//! behind the messages of a queue that is in use.
//!
//! The queues owe dead letters to a queue that does not exist, so their content stays known.

use leveret_amqp_codec::method::{BasicConsume, BasicPublish, BasicReject, QueueDeclare};
use leveret_client::amqp::{Closed, Event, short};
use serde_json::json;

use super::archive::{PERSISTENT, VHOST, confirmed, next_event};
use super::{Procedure, message_tool};
use crate::checks::Check;
use crate::world::Stored;

pub(super) const OUTCOMES: [&str; 3] = [
    "restore of one queue",
    "resumed restore of one queue",
    "restore of a dead letter",
];

/// Each message's body, and whether it is an owed dead letter.
type Content = Vec<(String, bool)>;

fn body(queue: &str, number: u64) -> String {
    format!("{queue} {number:03}")
}

/// Whether a backup has the message with this body as a dead letter, or `None` if it lacks it. A
/// fault can undo a reject, so only the file knows.
fn is_dead_letter(file: &[u8], body: &str) -> Option<bool> {
    /// In the payload of a message with one place: its flags, and the top byte of its count.
    const FLAGS_AT: usize = 20;
    const MARK_AT: usize = 40;
    let mut rest = &file[12..];
    loop {
        let length = u32::from_le_bytes(*rest.get(1..)?.first_chunk()?) as usize;
        let payload = &rest[9..9 + length];
        if rest[0] == 4 && payload.ends_with(body.as_bytes()) {
            return Some(payload[FLAGS_AT] & 2 != 0 && payload[MARK_AT] >= 0x80);
        }
        rest = &rest[13 + length..];
    }
}

impl Procedure {
    /// Creates a queue with `count` messages, and rejects every third.
    async fn fill_and_reject(&self, name: &str, count: u64) -> Result<(), Closed> {
        let (mut client, queue) = (self.connect(self.member()).await?, short(name)?);
        let mut declare = QueueDeclare {
            queue: queue.clone(),
            durable: true,
            ..Default::default()
        };
        for (key, value) in [
            ("x-queue-type", "quorum"),
            ("x-overflow", "reject-publish"),
            ("x-dead-letter-strategy", "at-least-once"),
            ("x-dead-letter-exchange", ""),
            ("x-dead-letter-routing-key", "missing"),
        ] {
            declare.arguments.insert(key, value);
        }
        client.call(declare).await?;
        for number in 1..=count {
            let publish = BasicPublish {
                routing_key: queue.clone(),
                ..Default::default()
            };
            client.publish(publish, &PERSISTENT, body(name, number).as_bytes());
        }
        confirmed(&mut client, count).await?;
        client
            .call(BasicConsume {
                queue,
                ..Default::default()
            })
            .await?;
        let mut delivery_tag = 0;
        while delivery_tag < count {
            if let Some(Event::Delivery(delivery)) = next_event(&mut client).await? {
                delivery_tag = delivery.tag;
                if delivery_tag % 3 == 0 {
                    client.put(BasicReject {
                        delivery_tag,
                        requeue: false,
                    });
                }
            }
        }
        client.close().await
    }

    fn may_have_lost_queues(&self) -> bool {
        let mut counts = [None, Some(3), self.world.plan().default_replicas()].into_iter();
        counts.any(|replicas| {
            self.world.may_have_lost(
                Stored {
                    durable: true,
                    replicas,
                },
                0,
            )
        })
    }

    pub(super) async fn restore_one_queue(&self) {
        let round = self.below(1 << 40);
        let (source, target) = (format!("saved-{round}"), format!("restored-{round}"));
        let (count, appends) = (1 + self.below(40), self.one_in(2));
        // After a failure the content is unknown, and the round is left.
        if self.fill_and_reject(&source, count).await.is_ok()
            && (!appends || self.fill_and_reject(&target, 1).await.is_ok())
        {
            let file = self.back_up(&["backup", "--vhost", VHOST]).await.file;
            let mut expected = Content::from_iter(appends.then(|| (body(&target, 1), false)));
            for body in (1..=count).map(|number| body(&source, number)) {
                let is_dead = is_dead_letter(&file, &body);
                Check::ArchiveKept
                    .enforce(is_dead.is_some() || self.may_have_lost_queues(), || {
                        body.clone()
                    });
                // A new copy has no dead-letter exchange.
                expected.push((body, appends && is_dead == Some(true)));
            }
            self.restore_as(&file, &source, &target, appends).await;
            self.await_content(&target, &expected).await;
        }
        for queue in [source, target] {
            self.insist("delete a queue", async || {
                match self
                    .ctl(self.member(), &["delete_queue", "-p", VHOST, &queue])
                    .await
                {
                    Err(error) if !error.contains("not found") => Err(error),
                    _ => Ok(()),
                }
            })
            .await;
        }
    }

    async fn restore_as(&self, file: &[u8], source: &str, target: &str, appends: bool) {
        let (mut attempts, mut is_sent, mut resumes) = (0, false, false);
        self.insist("restore one queue", async || {
            attempts += 1;
            let mut words = vec!["restore", "--queue", source, "--as", target];
            words.extend((appends && !is_sent).then_some("--append"));
            words.extend(resumes.then_some("--resume"));
            let Err(error) = self.run_tool(self.member(), &words, file).await else {
                return Ok(());
            };
            resumes |= error.contains("add --resume");
            is_sent |= error.contains("All messages were sent");
            if is_sent && error.contains("is not empty") || self.may_have_lost_queues() {
                Ok(())
            } else {
                Err(error)
            }
        })
        .await;
        self.completed(OUTCOMES[usize::from(attempts > 1)]);
    }

    /// A search shows a dead letter only once it is stuck, so the content may take a moment.
    async fn await_content(&self, queue: &str, expected: &[(String, bool)]) {
        self.insist(
            "find the content of a backup in the restored queue",
            async || {
                let query = json!({"limit": 1000});
                let page =
                    message_tool(&self.world, self.member(), (VHOST, queue), "search", query).await;
                if self.may_have_lost_queues() {
                    return Ok(());
                }
                let page = page?;
                let found = page["messages"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|message| {
                        let body = message["payload"].as_str().unwrap_or_default();
                        (body.to_owned(), message["state"] == "stuck")
                    });
                let found = Content::from_iter(found);
                let detail = || format!("{queue} has {found:?}, not {expected:?}");
                Check::ArchiveOnce.enforce(found.len() <= expected.len(), detail);
                if found != expected {
                    return Err(detail());
                }
                if found.iter().any(|(_, is_dead)| *is_dead) {
                    self.completed("restore of a dead letter");
                }
                Ok(())
            },
        )
        .await;
    }
}
