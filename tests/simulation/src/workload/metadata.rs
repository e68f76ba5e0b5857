//! Declares, binds and deletes through one node, and checks at once that all others see the change.
//!
//! A *pair* is an exchange and a queue. One operation at a time works on a pair, so its state is
//! known. A pair is abandoned when an operation gets no reply.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join, join_all};
use leveret_amqp_codec::method::{ExchangeDeclare, ExchangeDelete, QueueDeclare, QueueDelete};
use leveret_amqp_codec::{Method, ReplyCode};

use super::Context;
use super::connection::{Connection, Result};
use super::methods::{bind, short, unbind};
use super::topology::{Address, VHOST};
use crate::checks::Check;
use crate::world::{NodeIndex, Stored};

/// The longest pause between operations that follow each other closely.
const BURST_MS: u64 = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct State {
    exchange: bool,
    queue: bool,
    binding: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pair {
    number: usize,
    state: State,
    /// The queue has confirmed a probe, which distinguishes it from another queue of its name.
    has_message: bool,
}

impl Pair {
    fn name(&self) -> String {
        format!("pair{}", self.number)
    }

    /// Chooses an idempotent operation, and applies it to the expected state.
    fn operate(&mut self, cx: &Context) -> Method {
        let (name, auto_delete, before) = (self.name(), self.number.is_multiple_of(3), self.state);
        let state = &mut self.state;
        let method = match cx.between(0, 4) {
            _ if !state.queue => {
                state.queue = true;
                QueueDeclare {
                    queue: short(&name),
                    durable: true,
                    ..Default::default()
                }
                .into()
            }
            _ if !state.exchange => {
                state.exchange = true;
                ExchangeDeclare {
                    exchange: short(&name),
                    kind: short("direct"),
                    durable: true,
                    auto_delete,
                    ..Default::default()
                }
                .into()
            }
            0 => {
                (state.queue, state.binding, self.has_message) = (false, false, false);
                QueueDelete {
                    queue: short(&name),
                    if_unused: cx.one_in(2),
                    ..Default::default()
                }
                .into()
            }
            1 => {
                (state.exchange, state.binding) = (false, false);
                ExchangeDelete {
                    exchange: short(&name),
                    ..Default::default()
                }
                .into()
            }
            _ => {
                state.binding = !state.binding;
                if state.binding {
                    bind(&name, &name).into()
                } else {
                    unbind(&name, &name).into()
                }
            }
        };
        if auto_delete && before.binding && !state.binding {
            state.exchange = false;
        }
        method
    }
}

#[derive(Default)]
pub(super) struct Metadata {
    idle_pairs: RefCell<Vec<Pair>>,
    /// Connections stay open, so that a paused node finds a request waiting when it resumes.
    idle_connections: RefCell<Vec<Connection>>,
    /// By pair number, the `if-empty` deletes that were sent and not refused.
    unrefused_deletes: RefCell<BTreeMap<usize, u32>>,
}

/// Whether a fault may have destroyed the confirmed probes of a pair's queue.
fn may_have_lost_probes(cx: &Context) -> bool {
    let stored = Stored {
        durable: true,
        replicas: cx.topology().default_replicas,
    };
    cx.world.may_have_lost(stored, 0)
}

impl Metadata {
    pub(super) async fn run(self: Rc<Self>, cx: Context) {
        let (pause_ms, mut tasks) = (cx.longest_pause_ms(), Vec::new());
        while !cx.world.has_faults_ended() {
            let idle = self.idle_pairs.borrow_mut().pop();
            let pair = idle.unwrap_or(Pair {
                number: tasks.len(),
                ..Pair::default()
            });
            tasks.push(cx.world.spawn(self.clone().step(cx.clone(), pair)));
            if cx.one_in(4) {
                let race = self.clone().race_delete(cx.clone(), tasks.len());
                tasks.push(cx.world.spawn(async move { _ = race.await }));
            }
            let longest_ms = if cx.one_in(2) { BURST_MS } else { pause_ms };
            cx.world.sleep(cx.between(1, longest_ms)).await;
        }
        join_all(tasks).await;
        self.idle_connections.take();
    }

    /// Checks that every member has each pair as its last reply left it.
    pub(super) async fn verify(&self, cx: &Context) {
        let pairs = self.idle_pairs.take();
        let on_node = async |node| {
            for pair in &pairs {
                let deadline = cx.deadline();
                while let Err(error) = self.observe(cx, node, pair).await {
                    deadline
                        .pause(format!("{} on node {node}: {error}", pair.name()))
                        .await;
                }
            }
        };
        join_all(cx.world.members().into_iter().map(on_node)).await;
        self.idle_connections.take();
    }

    async fn connection(&self, cx: &Context, node: NodeIndex) -> Result<Connection> {
        let index = self
            .idle_connections
            .borrow()
            .iter()
            .position(|it| it.node == node);
        match index {
            Some(index) => Ok(self.idle_connections.borrow_mut().remove(index)),
            None => Connection::open(cx, node, VHOST).await,
        }
    }

    /// Runs one operation, sometimes through two nodes at once.
    async fn step(self: Rc<Self>, cx: Context, mut pair: Pair) {
        let mut connections = Vec::new();
        for _ in 0..if cx.one_in(2) { 2 } else { 1 } {
            connections.extend(self.connection(&cx, cx.any_node()).await);
        }
        if !connections.is_empty() {
            let method = pair.operate(&cx);
            let results = join_all(
                connections
                    .into_iter()
                    .map(|it| self.apply(&cx, it, &method, &pair)),
            )
            .await;
            if results.iter().any(Result::is_err) {
                return;
            }
            pair.has_message |= results.contains(&Ok(true));
        }
        self.idle_pairs.borrow_mut().insert(0, pair);
    }

    /// Publishes to a new queue through one node, while another one deletes it with `if-empty`.
    async fn race_delete(self: Rc<Self>, cx: Context, number: usize) -> Result<()> {
        let name = format!("raced{number}");
        let mut publisher = self.connection(&cx, cx.any_node()).await?;
        let mut cleaner = self.connection(&cx, cx.any_node()).await?;
        let declare = QueueDeclare {
            queue: short(&name),
            durable: true,
            ..Default::default()
        };
        publisher.call(declare).await?;
        let delete = |if_empty| QueueDelete {
            queue: short(&name),
            if_empty,
            ..Default::default()
        };
        let (confirmed, deleted) = join(
            async {
                cx.world.sleep(cx.skewed(1, BURST_MS)).await;
                publisher.probe(&Address::queue(name.clone())).await
            },
            async {
                cx.world.sleep(cx.skewed(1, BURST_MS)).await;
                (cleaner.try_call(delete(true), ReplyCode::PreconditionFailed)).await
            },
        )
        .await;
        let is_lost = confirmed? == Some(true) && deleted == Ok(true);
        if !may_have_lost_probes(&cx) && !cx.may_have_lost_metadata(true) {
            Check::ConditionHolds.enforce(!is_lost, || name.clone());
        }
        if !deleted? {
            cleaner.call(delete(false)).await?;
        }
        self.idle_connections
            .borrow_mut()
            .extend([publisher, cleaner]);
        Ok(())
    }

    /// Returns whether the queue confirmed a probe.
    async fn apply(
        &self,
        cx: &Context,
        mut connection: Connection,
        method: &Method,
        pair: &Pair,
    ) -> Result<bool> {
        // The later of two nodes may find the change applied, while a third node still lacks it.
        cx.world.sleep(cx.skewed(1, BURST_MS)).await;
        let what = format!(
            "{} of {} on node {}",
            method.name(),
            pair.name(),
            connection.node
        );
        cx.world.note(format_args!("{what} begins"));
        if !connection
            .try_call(method.clone(), ReplyCode::NotFound)
            .await?
            && self.is_state_known(cx, pair)
        {
            Check::MetadataVisible.enforce(false, || format!("{what}: 404"));
        }
        cx.world.note(format_args!("{what} is answered"));
        let seen = join_all(
            cx.world
                .members()
                .into_iter()
                .map(|node| self.observe(cx, node, pair)),
        )
        .await;
        if pair.has_message && cx.one_in(3) {
            self.check_if_empty_is_refused(cx, &mut connection, pair)
                .await?;
        }
        self.idle_connections.borrow_mut().push(connection);
        Ok(seen.contains(&Ok(true)))
    }

    async fn check_if_empty_is_refused(
        &self,
        cx: &Context,
        connection: &mut Connection,
        pair: &Pair,
    ) -> Result<()> {
        let name = pair.name();
        let delete = QueueDelete {
            queue: short(&name),
            if_empty: true,
            ..Default::default()
        };
        cx.world
            .note(format_args!("if-empty delete of {name} begins"));
        *self.unrefused_deletes(pair) += 1;
        if !connection
            .try_call(delete, ReplyCode::PreconditionFailed)
            .await?
        {
            *self.unrefused_deletes(pair) -= 1;
            return Ok(());
        }
        cx.world
            .note(format_args!("if-empty delete of {name} succeeds"));
        if !may_have_lost_probes(cx) {
            Check::ConditionHolds.enforce(false, || name);
        }
        Err(leveret_client::amqp::Closed::Lost(
            "the queue is deleted".to_owned(),
        ))
    }

    fn unrefused_deletes(&self, pair: &Pair) -> RefMut<'_, u32> {
        RefMut::map(self.unrefused_deletes.borrow_mut(), |deletes| {
            deletes.entry(pair.number).or_default()
        })
    }

    /// Whether every node must show `pair`. If the queue has lost its probes, the `if-empty` delete
    /// of an operation's first client succeeds, possibly while the second one still uses the pair.
    fn is_state_known(&self, cx: &Context, pair: &Pair) -> bool {
        let may_be_deleted = *self.unrefused_deletes(pair) > 0 && may_have_lost_probes(cx);
        !may_be_deleted && !cx.may_have_lost_metadata(true)
    }

    /// Compares a node's view with `pair`. Returns whether the queue confirmed a probe.
    async fn observe(&self, cx: &Context, node: NodeIndex, pair: &Pair) -> Result<bool> {
        let mut connection = self.connection(cx, node).await?;
        let (mut seen, since_ms) = (pair.state, cx.now());
        let compare = |seen: State| {
            if self.is_state_known(cx, pair) {
                Check::MetadataVisible.enforce(seen == pair.state, || {
                    format!("node {node}, asked at {since_ms} ms, has {seen:?} for {pair:?}")
                });
            }
        };
        let routed = match connection.probe(&Address::exchange(pair.name())).await {
            Err(error) if error.is(ReplyCode::NotFound) => {
                connection.reopen_channel().await.map(|()| None)?
            }
            routed => Some(routed?),
        };
        seen.exchange = routed.is_some();
        seen.binding = routed.flatten().unwrap_or(seen.binding);
        compare(seen);
        seen.queue = connection.has_queue(&pair.name()).await?;
        compare(seen);
        self.idle_connections.borrow_mut().push(connection);
        Ok(routed == Some(Some(true)))
    }
}
