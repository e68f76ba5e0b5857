//! `--dry-run`: checks at both brokers all that the real run needs, and reports every problem.
//!
//! It logs in over HTTP and AMQP as the real run does. The definitions go into a [`Trial`], which
//! also shows the password and the permissions that the destination's user has afterwards. The only
//! object that it creates is an exclusive queue, which shows whether both addresses are one broker.

mod rights;
mod trial;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed};
use serde_json::Value;
use tokio::time::timeout;

use self::rights::Need;
use self::trial::Trial;
use super::definitions::Definitions;
use super::http::{Http, quote};
use super::leftovers::Survey;
use super::live::{LOCK, line};
use super::pair::{NAME, Pair};
use super::queues::{self, Queue};
use super::state::State;
use super::streams::Streams;
use super::{count, text};

const SOURCE: &str = "source";
const DESTINATION: &str = "destination";
/// The name of the default exchange in permissions.
const DEFAULT_EXCHANGE: &str = "amq.default";
/// Timeout for a request whose answer is short.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit on the printed problems. Further ones are only counted.
const PROBLEMS_MAX: usize = 50;

/// The migration to check.
pub struct DryRun<'a> {
    pub source: &'a Http,
    pub destination: &'a Http,
    pub vhost: Option<&'a str>,
    pub state: &'a State,
    /// The source's definitions, with its queues.
    pub definitions: &'a Definitions,
    /// The streams that the real run copies.
    pub streams: Option<&'a Streams<'a>>,
    pub is_live: bool,
    /// Whether the operator was asked to change the destination's `leveret.compatibility`.
    pub lacks_setting: bool,
    /// Whether the real run fails if messages stay at the source.
    pub empties_source: bool,
    /// Whether the messages of skipped queues may stay at the source.
    pub leaves_skipped: bool,
}

/// The reasons why the real run would fail.
#[derive(Default)]
struct Problems(Vec<String>);

impl Problems {
    fn add(&mut self, side: &str, problem: impl std::fmt::Display) {
        self.0.push(format!("{side}: {problem}"));
    }

    fn ok<T>(&mut self, side: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|why| self.add(side, why)).ok()
    }
}

/// What is known of one broker.
struct Side {
    name: &'static str,
    amqp: Uri,
    /// The permissions while messages move. A user of an external backend has no entries.
    permissions: Value,
    /// A connection has failed without a reply, so no further one is tried.
    is_unreachable: Cell<bool>,
}

async fn soon<T>(request: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let answer = timeout(ANSWER_TIMEOUT, request).await;
    answer.unwrap_or_else(|_| Err("the broker does not answer".to_owned()))
}

impl DryRun<'_> {
    /// Prints the result. The exit code is 0 if no problem was found.
    pub async fn run(&self) -> ExitCode {
        let mut problems = Problems::default();
        problems.ok("--state", self.state.check_writable());
        self.check_brokers(&mut problems).await;
        let Problems(problems) = problems;
        if !problems.is_empty() {
            println!("The migration would fail:")
        } else if self.lacks_setting {
            println!("Set `leveret.compatibility` as above first. Nothing else is in the way.")
        } else {
            println!("Both brokers are ready for the migration.")
        }
        for problem in problems.iter().take(PROBLEMS_MAX) {
            line(&format!("  {problem}"));
        }
        if problems.len() > PROBLEMS_MAX {
            println!("  and {} more", problems.len() - PROBLEMS_MAX);
        }
        println!("Nothing was changed (--dry-run).");
        ExitCode::from(u8::from(!problems.is_empty()))
    }

    async fn check_brokers(&self, problems: &mut Problems) -> Option<()> {
        let mut queues = problems.ok(SOURCE, queues::list(self.source, self.vhost).await)?;
        queues.retain(|it| it.why_not.is_none() || self.is_live && it.is_bridged);
        let vhosts = problems.ok(SOURCE, self.vhosts(&queues).await)?;
        self.check_leftovers(problems).await;
        let source = self.source_side(problems).await;
        let (destination, open) = self.destination_side(&vhosts, problems).await.unzip();
        let (mut is_compared, mut has_logged_in) = (false, false);
        for vhost in &vhosts {
            let mut clients = [None, None];
            if let Some(side) = &source {
                self.check_rights(side, vhost, &queues, problems);
                clients[0] = connect(side, vhost, problems).await;
            }
            if let Some(side) = &destination {
                self.check_rights(side, vhost, &queues, problems);
                if open.as_ref().is_some_and(|it| it.contains(vhost)) {
                    has_logged_in = true;
                    clients[1] = connect(side, vhost, problems).await;
                }
            }
            if let [Some(_), Some(_)] = clients
                && !std::mem::replace(&mut is_compared, true)
            {
                clients = self.check_differ(vhost, clients, problems).await;
            }
            for client in clients.into_iter().flatten() {
                let _ = client.close().await;
            }
        }
        let destination = destination?;
        if !has_logged_in {
            // The import has yet to create the virtual hosts, so only the login can be tried.
            let vhost = open.iter().flatten().next().map_or("/", String::as_str);
            match Client::connect(&destination.amqp, vhost, NAME).await {
                Ok(client) => drop(client.close().await),
                Err(why) if why.is(ReplyCode::NotAllowed) => {}
                Err(why) => problems.add(DESTINATION, why),
            }
        }
        if let Some(streams) = self.streams {
            problems.0.extend(streams.problems().await);
        }
        self.check_space(&queues, problems).await
    }

    /// Reports the messages that would stay at the source even after its clients have stopped.
    async fn check_leftovers(&self, problems: &mut Problems) {
        let survey = Survey {
            source: self.source,
            vhost: self.vhost,
            covers: &|queue| queue.must_be_empty() && !(self.is_live && queue.is_of_bridge()),
            // Only a running bridge knows which streams it copies.
            owes: &|_| !self.leaves_skipped && !self.is_live && self.streams.is_none(),
        };
        let leftovers = problems.ok(SOURCE, survey.run().await).unwrap_or_default();
        for leftover in leftovers.iter().filter(|leftover| !leftover.is_movable) {
            if self.empties_source {
                problems.add(SOURCE, &leftover.text)
            } else {
                line(&format!("Before --finish: {}", leftover.text))
            }
        }
    }

    /// The virtual hosts in which the real run connects.
    async fn vhosts(&self, queues: &[Queue]) -> Result<BTreeSet<String>, String> {
        Ok(match self.vhost {
            _ if !self.is_live => queues.iter().map(|it| it.vhost.clone()).collect(),
            Some(vhost) => [vhost.to_owned()].into(),
            None => {
                let listed = self.source.get("/vhosts?columns=name").await?;
                let listed = listed.as_array().into_iter().flatten();
                listed.map(|it| text(it, "name").to_owned()).collect()
            }
        })
    }

    async fn source_side(&self, problems: &mut Problems) -> Option<Side> {
        let amqp = problems.ok(SOURCE, soon(self.source.amqp()).await)?;
        // Only the bridge publishes at the source.
        if self.is_live {
            check_alarms(SOURCE, self.source, problems).await;
        }
        let permissions = self.source.get("/permissions").await.unwrap_or_default();
        Some(Side {
            name: SOURCE,
            amqp,
            permissions,
            is_unreachable: Cell::default(),
        })
    }

    /// Also returns the virtual hosts that the user can open before the import.
    async fn destination_side(
        &self,
        vhosts: &BTreeSet<String>,
        problems: &mut Problems,
    ) -> Option<(Side, BTreeSet<String>)> {
        let (name, http) = (DESTINATION, self.destination);
        let amqp = problems.ok(name, soon(http.amqp()).await)?;
        check_alarms(name, http, problems).await;
        let exported = http.get("/definitions").await;
        let exported =
            exported.map_err(|why| format!("{why} (the user needs the tag administrator)"));
        let exported = problems.ok(name, exported)?;
        let (user, password) = http.login();
        let mut trial = Trial::of(&exported);
        // A user without a password here logs in through another backend, with its permissions.
        let has_password = |trial: &Trial| {
            trial
                .topology
                .user(user)
                .is_some_and(|it| it.password.verify(password.as_bytes()))
        };
        let is_internal = has_password(&trial);
        let open = trial.topology.vhosts().map(|it| it.name().to_string());
        let is_open = |it: &String| {
            !is_internal || rights::entry(&exported["permissions"], user, it).is_some()
        };
        let open = open.filter(is_open).collect();
        if !self.state.definitions_done() {
            for refused in trial.import(self.definitions, self.vhost, user) {
                problems.add(name, format!("it would refuse {refused}"));
            }
        }
        if is_internal && !has_password(&trial) {
            problems.add(name, format!("the import would give user {user} the password that it has at the source. Set that password at the destination first, or use another user"));
        }
        let is_admin = trial
            .topology
            .user(user)
            .is_some_and(|it| it.tags.iter().any(|tag| tag.as_str() == "administrator"));
        if is_internal && !is_admin {
            problems.add(name, format!("the import would take the tag administrator from user {user}, which lacks it at the source. Use another user"));
        }
        let permissions = if is_internal {
            trial.permissions()
        } else {
            Value::Null
        };
        for vhost in vhosts {
            if is_internal && rights::entry(&permissions, user, vhost).is_none() {
                problems.add(
                    name,
                    format!("user {user} has no permissions in virtual host {vhost}"),
                );
            }
        }
        Some((
            Side {
                name,
                amqp,
                permissions,
                is_unreachable: Cell::default(),
            },
            open,
        ))
    }

    fn check_rights(&self, side: &Side, vhost: &str, queues: &[Queue], problems: &mut Problems) {
        let Some(entry) = rights::entry(&side.permissions, side.amqp.login().0, vhost) else {
            return;
        };
        let queues = || queues.iter().filter(|it| it.vhost == vhost);
        let is_destination = side.name == DESTINATION;
        let mut needs: BTreeSet<Need<'_>> = BTreeSet::new();
        if self.is_live || !is_destination {
            needs.extend(queues().map(|it| ("read", &*it.name)));
        }
        if self.is_live || is_destination {
            needs.insert(("write", DEFAULT_EXCHANGE));
        }
        let names: BTreeSet<&str> = queues().map(|it| &*it.name).collect();
        let exchanges = self.definitions.exchanges_of(vhost, &names);
        // A message keeps its exchange, which counts as a publish to it.
        if is_destination {
            needs.extend(exchanges.iter().map(|it| ("write", *it)));
        }
        if self.is_live {
            needs.extend(
                names
                    .iter()
                    .flat_map(|it| [("configure", *it), ("write", *it)]),
            );
            needs.extend(exchanges.iter().map(|it| ("read", *it)));
            needs.extend(is_destination.then_some(("configure", LOCK)));
        }
        for problem in rights::missing(entry, &Vec::from_iter(needs)) {
            problems.add(side.name, problem);
        }
    }

    /// Checks that the two connections lead to different brokers, and hands them back.
    async fn check_differ(
        &self,
        vhost: &str,
        clients: [Option<Client>; 2],
        problems: &mut Problems,
    ) -> [Option<Client>; 2] {
        let [Some(source), Some(destination)] = clients else {
            return clients;
        };
        let mut pair = Pair {
            vhost: vhost.to_owned(),
            source,
            destination,
        };
        match pair.is_one(self.source).await {
            Ok(false) => {}
            Ok(true) => problems.add(
                "--from and --to",
                "they lead to the same broker, or to nodes of one cluster",
            ),
            Err(error) => problems.0.push(error.into_text()),
        }
        // This is no problem, because a dry run also lists the clients beside a running bridge.
        let lock = format!("/queues/{}/{LOCK}", quote(vhost));
        if self.is_live && soon(self.destination.get(&lock)).await.is_ok() {
            println!("A bridge is running. Stop it before you start another.");
        }
        [Some(pair.source), Some(pair.destination)]
    }

    /// Checks that some node of the destination has room for the backlog.
    async fn check_space(&self, queues: &[Queue], problems: &mut Problems) -> Option<()> {
        let nodes = soon(self.destination.get("/nodes")).await.ok()?;
        let nodes = nodes
            .as_array()?
            .iter()
            .filter(|it| it["disk_free"].is_u64());
        let spare = nodes
            .map(|it| count(it, "disk_free").saturating_sub(count(it, "disk_free_limit")))
            .max()?;
        let moved = queues.iter().filter(|it| it.why_not.is_none());
        let bytes = moved.fold(0_u64, |sum, it| sum.saturating_add(it.bytes));
        if bytes > spare {
            problems.add(
                DESTINATION,
                format!("the messages have {bytes} bytes, and its disk has room for {spare}"),
            );
        }
        Some(())
    }
}

async fn connect(side: &Side, vhost: &str, problems: &mut Problems) -> Option<Client> {
    if side.is_unreachable.get() {
        return None;
    }
    let client = Client::connect(&side.amqp, vhost, NAME).await;
    side.is_unreachable
        .set(matches!(client, Err(Closed::Lost(_))));
    problems.ok(
        side.name,
        client.map_err(|why| format!("virtual host {vhost}: {why}")),
    )
}

async fn check_alarms(side: &str, http: &Http, problems: &mut Problems) {
    // RabbitMQ before 3.8.10 lacks this check.
    if soon(http.status("/health/checks/alarms")).await == Ok(503) {
        problems.add(
            side,
            "it has a memory or disk alarm, which blocks publishers",
        );
    }
}
