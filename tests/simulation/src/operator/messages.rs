//! The procedures of `docs/operate/messages.md`: the operator sorts a queue of dead letters.
//!
//! Each round has its own queues. A message's number decides its fate, so the content of every queue
//! is known at the end. A job that resumes repeats no message. A second job may, if it is a copy or
//! the operator has lost track of the first.

use std::cell::Cell;

use leveret_amqp_codec::method::QueueDeclare;
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, short};
use serde_json::{Value, json};

use super::{Procedure, message_tool};
use crate::checks::Check;
use crate::world::Stored;

pub(super) const OUTCOMES: [&str; 4] = [
    "message jobs",
    "resumed message job",
    "repeated message job",
    "refused move",
];
const VHOST: &str = "letters";
/// The action on each class of messages, which also names its destination. The last class stays.
const CLASSES: [&str; 5] = ["replay", "move", "copy", "delete", "keep"];

struct Round<'a> {
    procedure: &'a Procedure,
    name: u64,
    replicas: Option<usize>,
    /// The jobs that may have run without a task, or may still run.
    untracked: Cell<u32>,
}

fn class(number: u64) -> &'static str {
    CLASSES[(number * number / 7 % 5) as usize]
}

fn payload(number: u64) -> String {
    format!("{number} ").repeat(1 + (number * 37 % 400) as usize)
}

impl Procedure {
    pub(super) async fn create_letters_vhost(&self) {
        self.insist_on(&["add_vhost", VHOST]).await;
        self.insist_on(&["set_permissions", "-p", VHOST, "guest", ".*", ".*", ".*"])
            .await;
    }

    pub(super) async fn sort_letters(&self) {
        let round = Round {
            procedure: self,
            name: self.below(1 << 40),
            replicas: self.pick(&[None, None, Some(1), Some(3)]).flatten(),
            untracked: Cell::new(0),
        };
        let count = 1 + self.below(300);
        // After a failed import the content is unknown, and the round is left.
        if round.declare().await.is_ok() && round.import(count).await.is_ok() {
            round.sort(count).await;
        }
    }
}

impl Round<'_> {
    fn queue(&self, role: &str) -> String {
        format!("{role}-{}", self.name)
    }

    fn may_have_lost(&self) -> bool {
        let world = &self.procedure.world;
        let default = world
            .plan()
            .settings
            .iter()
            .rfind(|(key, _)| key == "cluster.default_replicas");
        let replicas = self
            .replicas
            .or(default.and_then(|(_, count)| count.parse().ok()));
        [replicas, None].into_iter().any(|replicas| {
            world.may_have_lost(
                Stored {
                    durable: true,
                    replicas,
                },
                0,
            )
        })
    }

    async fn declare(&self) -> Result<(), Closed> {
        let address = self.procedure.world.address(self.procedure.member());
        let uri = Uri::parse(&format!("amqp://{address}")).expect("a URI");
        let mut client = Client::connect(&uri, VHOST, "operator").await?;
        for role in ["source", "replay", "move", "copy", "full"] {
            let mut declare = QueueDeclare {
                queue: short(&self.queue(role))?,
                durable: true,
                ..Default::default()
            };
            let arguments = &mut declare.arguments;
            if let Some(count) = self.replicas {
                arguments.insert("x-queue-type", "quorum");
                arguments.insert("x-quorum-initial-group-size", count as i32);
            } else if self.procedure.one_in(2) {
                arguments.insert("x-max-priority", 2);
            }
            if role == "full" {
                arguments.insert("x-max-length", 0);
                arguments.insert("x-overflow", "reject-publish");
            }
            client.call(declare).await?;
        }
        client.close().await
    }

    async fn call(&self, role: &str, operation: &str, data: Value) -> Result<Value, String> {
        let Procedure { world, .. } = self.procedure;
        message_tool(
            world,
            self.procedure.member(),
            (VHOST, &self.queue(role)),
            operation,
            data,
        )
        .await
    }

    async fn import(&self, count: u64) -> Result<Value, String> {
        let line = |number| {
            let headers =
                json!({"class": class(number), "x-death": [{"queue": self.queue("replay")}]});
            let properties =
                json!({"delivery_mode": 2, "priority": number % 3, "headers": headers});
            json!({"payload": payload(number), "properties": properties}).to_string() + "\n"
        };
        self.call(
            "source",
            "import",
            json!({"lines": String::from_iter((0..count).map(line))}),
        )
        .await
    }

    /// Runs a job to its end, or to that of its node if it has no task yet.
    async fn job(&self, order: &Value) -> Result<(), String> {
        let (world, node, queue) = (
            &self.procedure.world,
            self.procedure.member(),
            self.queue("source"),
        );
        self.untracked.set(self.untracked.get() + 1);
        let mut job = message_tool(world, node, (VHOST, &queue), "start", order.clone()).await?;
        while job["ended_at"].is_null() {
            if job["state"] != "checking" {
                self.untracked.set(self.untracked.get() - 1);
                job = self
                    .follow(&job["id"])
                    .await
                    .ok_or("the job is forgotten")?;
                break;
            }
            world.sleep(100).await;
            match message_tool(world, node, (VHOST, &queue), "job", job["id"].clone()).await {
                Err(error) if error.contains("majority") && !world.has_faults_ended() => {}
                polled => job = polled?,
            }
        }
        job["error"]
            .as_str()
            .map_or(Ok(()), |error| Err(error.to_owned()))
    }

    /// Follows a job that has a task through any node. Returns its last status, if a node has that.
    async fn follow(&self, id: &Value) -> Option<Value> {
        let mut was_interrupted = false;
        let ended = self.insist("see the end of a job", async || {
            match self.call("source", "job", id.clone()).await {
                Err(error) if error.contains("has no job") => Ok(None),
                Ok(job) if job["ended_at"].is_null() => {
                    was_interrupted |= job["state"] == "interrupted";
                    Err(job.to_string())
                }
                polled => polled.map(Some),
            }
        });
        let ended = ended.await??;
        if was_interrupted {
            self.procedure.completed("resumed message job");
        }
        Some(ended)
    }

    /// Like [`Procedure::insist`], but gives up once a fault may have destroyed the queues.
    async fn insist<T>(
        &self,
        name: &str,
        mut step: impl AsyncFnMut() -> Result<T, String>,
    ) -> Option<T> {
        let attempt = async || {
            let result = step().await;
            if self.may_have_lost() {
                Ok(None)
            } else {
                result.map(Some)
            }
        };
        self.procedure.insist(name, attempt).await
    }

    async fn sort(&self, count: u64) -> Option<()> {
        let procedure = self.procedure;
        let pause = procedure.pick(&["pause", "resume"])?;
        self.insist("pause a queue", async || {
            self.call("source", pause, Value::Null).await
        })
        .await?;
        let refused = json!({"action": "move", "destination": {"queue": self.queue("full")}});
        if self
            .job(&refused)
            .await
            .is_err_and(|error| error.contains("destination refused"))
        {
            procedure.completed("refused move");
        }
        for action in &CLASSES[..4] {
            let rate = procedure.pick(&[8, 30, 200, 100_000]);
            let mut order =
                json!({"action": action, "rate": rate, "filter": {"headers": {"class": action}}});
            if matches!(*action, "move" | "copy") {
                order["destination"] = json!({"queue": self.queue(action)});
            }
            let mut attempts = 0;
            self.untracked.set(0);
            self.insist(&format!("{action} messages"), async || {
                attempts += 1;
                self.job(&order).await
            })
            .await?;
            if attempts > 1 {
                procedure.completed("repeated message job");
            }
            if *action != "delete" {
                let may_repeat = attempts > 1 && (*action == "copy" || self.untracked.get() > 0);
                self.verify(action, &[action], count, may_repeat).await?;
            }
        }
        self.verify("source", &["copy", "keep"], count, false)
            .await?;
        self.insist("resume a queue", async || {
            self.call("source", "resume", Value::Null).await
        })
        .await?;
        procedure.completed("message jobs");
        Some(())
    }

    /// Checks that a queue has the messages of `classes`, and no others.
    async fn verify(
        &self,
        role: &str,
        classes: &[&str],
        count: u64,
        may_repeat: bool,
    ) -> Option<()> {
        let (world, mut found, mut query) =
            (&self.procedure.world, Vec::new(), json!({"limit": 100}));
        loop {
            let mut page = self
                .insist("export messages", async || {
                    self.call(role, "export", query.clone()).await
                })
                .await?;
            for line in page["lines"].as_str().expect("lines").lines() {
                let message: Value = serde_json::from_str(line).expect("JSON");
                let text = message["payload"].as_str().unwrap_or_default();
                match text.split(' ').next().and_then(|it| it.parse().ok()) {
                    Some(number) if text == payload(number) => found.push(number),
                    _ => world.fail("a moved message has changed", line),
                }
            }
            query["cursor"] = page["cursor"].take();
            if query["cursor"].is_null() {
                break;
            }
        }
        if may_repeat {
            found.sort_unstable();
            found.dedup();
        }
        let expected =
            Vec::from_iter((0..count).filter(|number| classes.contains(&class(*number))));
        Check::JobResult.enforce(found == expected, || {
            format!("{} has {found:?}, not {expected:?}", self.queue(role))
        });
        Some(())
    }
}
