//! The clients of a run. They speak over the simulated network, reconnect after failures, and
//! record what they see in a history, which [`crate::checks`] judges.

mod amqp10;
mod backlogs;
mod calls;
mod changes;
mod connection;
mod consumer;
mod content;
mod context;
mod declare;
mod device;
mod diagnosis;
mod dialect;
mod draw;
pub(crate) mod features;
mod jobs;
mod lifetimes;
mod made_durable;
mod metadata;
mod methods;
mod moves;
mod mqtt;
mod mqtt_link;
mod plans;
mod publisher;
mod recent;
mod recovery;
mod replies;
pub(crate) mod rules;
mod stomp;
mod stream_protocol;
pub(crate) mod topology;
mod transfers;
mod webhooks;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures_util::future::join_all;
use leveret_amqp_codec::ReplyCode;

use crate::checks::{History, OUTCOMES};
use crate::random::Random;
use crate::world::{Plan, Stored, World};
use backlogs::Backlogs;
pub(crate) use connection::login;
use context::Context;
use device::Device;
use features::{Feature, Features};
use metadata::Metadata;
use publisher::Publisher;
use replies::ReplyKind;
use topology::{Outlet, Topology};

/// The coverage names that a long run must reach.
pub(crate) fn expected() -> Vec<String> {
    let features = Feature::ALL.iter().map(|feature| feature.name());
    let replies = ReplyKind::ALL.map(ReplyKind::name);
    features
        .chain(replies)
        .chain([calls::PAIRED])
        .chain([diagnosis::REPORTED, consumer::REFUSED_COMMIT])
        .chain(OUTCOMES.map(|(name, _)| name))
        .map(str::to_owned)
        .collect()
}

pub(crate) struct Workload {
    features: Features,
    topology: Topology,
    topology_features: Vec<Feature>,
    /// No fault steps a wall clock. After a step back, a delivery time could be a year away.
    pub(crate) has_true_clocks: Cell<bool>,
    /// A factor on the rate of all clients.
    intensity: u64,
    random: RefCell<Random>,
    history: RefCell<History>,
    metadata: Rc<Metadata>,
    backlogs: Option<Backlogs>,
    mqtt: mqtt::Mqtt,
    device: Device,
    transfers: transfers::Transfers,
    made_durable: made_durable::MadeDurable,
    stream_clients: stream_protocol::StreamClients,
    webhooks: webhooks::Webhooks,
    /// The queues that must be gone at the end, each with the storage that its deletion relies on.
    temporary_queues: RefCell<Vec<(String, Option<Stored>)>>,
    /// When each route was last declared. A route is missing while a client declares it again.
    whole_routes: RefCell<BTreeMap<usize, u64>>,
    /// The fewest messages that the final checks have found in the queues.
    lowest_backlog: Cell<usize>,
}

impl Workload {
    pub(crate) fn draw(random: &mut Random, plan: &mut Plan, favoured: &[Feature]) -> Rc<Workload> {
        let mut features = Features::draw(random);
        features.favour(favoured);
        crate::trace::note(format_args!("{features:?}"));
        let (mut topology, mut topology_features) =
            draw::topology(random, &features, rules::Precedence::of(plan));
        if plan.get("leveret.compatibility") == Some("rabbitmq-4.3") {
            draw::follow_rabbitmq_43(&mut topology);
        }
        let has_mqtt_settings = features.uses(Feature::MqttSettings, random, 3);
        topology_features.extend(has_mqtt_settings.then_some(Feature::MqttSettings));
        if plan.standalone {
            draw::make_upstreams_durable(&mut topology);
        }
        if let Some(count) = topology.default_replicas {
            plan.set("cluster.default_replicas", count);
        }
        let mut counts = topology
            .queues
            .iter()
            .map(|queue| queue.replicas)
            .chain([topology.default_replicas]);
        plan.has_single_replicas |= counts.any(|count| count == Some(1));
        let has_backlogs = plan.nodes >= 3 && features.uses(Feature::SmallDisks, random, 3);
        topology_features.extend(has_backlogs.then_some(Feature::SmallDisks));
        Rc::new(Workload {
            backlogs: has_backlogs.then(Backlogs::default),
            features,
            has_true_clocks: Cell::new(false),
            lowest_backlog: Cell::new(usize::MAX),
            whole_routes: RefCell::new((0..topology.routes.len()).map(|it| (it, 0)).collect()),
            topology,
            topology_features,
            intensity: random.choose([1, 1, 1, 1, 1, 2, 2, 6]),
            random: RefCell::new(random.fork()),
            history: RefCell::default(),
            metadata: Rc::default(),
            mqtt: Default::default(),
            transfers: Default::default(),
            made_durable: Default::default(),
            stream_clients: Default::default(),
            webhooks: Default::default(),
            device: Device::new(has_mqtt_settings),
            temporary_queues: RefCell::default(),
        })
    }

    fn context(self: &Rc<Self>, world: &World) -> Context {
        Context {
            world: world.clone(),
            workload: self.clone(),
        }
    }

    /// Gives the nodes the settings in which they differ, before they start.
    pub(crate) fn configure(&self, world: &World) {
        if self.device.has_changing_settings() {
            device::draw_settings(world);
        }
    }

    /// Moves backlogs on small disks, while the cluster has no other client.
    pub(crate) async fn move_backlogs(self: &Rc<Self>, world: &World) {
        if let Some(backlogs) = &self.backlogs {
            Box::pin(backlogs.prepare(&self.context(world))).await;
        }
    }

    /// Declares the topology, before any fault.
    pub(crate) async fn prepare(self: &Rc<Self>, world: &World) {
        let cx = self.context(world);
        for feature in &self.topology_features {
            world.reached(feature.name());
        }
        for id in (0..self.topology.queues.len()).filter(|&id| self.topology.queues[id].may_end()) {
            let (kept, after_crash) = (lifetimes::keep(cx.clone(), id), cx.clone());
            world.spawn(async move {
                tokio::join!(biased; kept, lifetimes::keep_after_crash(after_crash, id));
            });
        }
        let declare = async |index: usize| {
            let route = &self.topology.routes[index];
            world.note(format_args!("route {index} is {route:?}"));
            for id in route.queues() {
                world.note(format_args!("q{id} is {:?}", self.topology.queues[id]));
            }
            let may_end = route.queues().any(|id| self.topology.queues[id].may_end());
            let deadline = cx.deadline();
            while let Err(error) = declare::route(&cx, index).await {
                let detail = format!("route {index}: {error}");
                if !(may_end && error.is(ReplyCode::NotFound)) {
                    world.fail("a route cannot be declared", &detail);
                }
                deadline.pause(detail).await;
            }
        };
        join_all((0..self.topology.routes.len()).map(declare)).await;
        if cx.uses(Feature::StreamProtocol, 1) {
            stream_protocol::prepare(&cx).await;
        }
        if (self.device.has_changing_settings() || cx.uses(Feature::MqttDevices, 2))
            && let Err(error) = self.device.prepare(&cx).await
        {
            world.fail("a route cannot be declared", format!("the device: {error}"));
        }
        if let Err(error) = self.transfers.prepare(&cx).await {
            world.fail("a route cannot be declared", format!("an account: {error}"));
        }
    }

    /// Runs the clients until the faults end.
    pub(crate) async fn run(self: &Rc<Self>, world: &World) {
        let (cx, mut clients) = (self.context(world), Vec::new());
        for route in 0..self.topology.routes.len() {
            for _ in 0..cx.between(1, 2) {
                clients.push(world.spawn(Publisher::new(cx.clone(), route).run()));
            }
        }
        for (id, queue) in self.topology.queues.iter().enumerate() {
            for _ in 0..queue.consumers {
                clients.push(world.spawn(consumer::run(cx.clone(), id, false)));
            }
            if queue.consumers > 0
                && queue.may(|it| it.timeout.is_some())
                && cx.uses(Feature::HungWorkers, 1)
            {
                clients.push(world.spawn(consumer::run_hung(cx.clone(), id)));
            }
            if queue.outlet == Some(Outlet::Job) {
                clients.push(world.spawn(jobs::move_messages(cx.clone(), id)));
            }
        }
        clients.push(world.spawn(changes::run(cx.clone())));
        clients.push(world.spawn(lifetimes::delete(cx.clone())));
        clients.push(world.spawn(diagnosis::run(cx.clone())));
        if cx.uses(Feature::QueueMoves, 1) {
            clients.push(world.spawn(moves::run(cx.clone())));
            clients.push(world.spawn(moves::count_during_moves(cx.clone())));
        }
        if self.backlogs.is_some() {
            clients.push(world.spawn(Backlogs::run(cx.clone())));
        }
        if cx.uses(Feature::Metadata, 1) {
            clients.push(world.spawn(self.metadata.clone().run(cx.clone())));
        }
        clients.push(world.spawn(Device::run(cx.clone())));
        clients.push(world.spawn(transfers::Transfers::run(cx.clone())));
        // These clients cannot learn that their sessions are short.
        if !self.device.has_changing_settings() && cx.uses(Feature::Mqtt, 2) {
            clients.push(world.spawn(mqtt::Mqtt::run(cx.clone())));
        }
        clients.push(world.spawn(stream_protocol::run(cx.clone())));
        if cx.uses(Feature::CallView, 2) {
            clients.push(world.spawn(calls::run(cx.clone())));
        }
        if cx.uses(Feature::DurableRedeclares, 2) {
            clients.push(world.spawn(made_durable::run(cx.clone())));
        }
        if cx.uses(Feature::Webhooks, 2) {
            clients.push(world.spawn(webhooks::run(cx.clone())));
        }
        if cx.uses(Feature::RecentHistory, 2) {
            clients.push(world.spawn(recent::run(cx.clone())));
        }
        if cx.uses(Feature::ReplyQueues, 1) {
            clients.extend((0..2).map(|_| world.spawn(replies::run(cx.clone()))));
            for node in world.members() {
                clients.push(world.spawn(replies::run_idle(cx.clone(), node)));
            }
        }
        if cx.uses(Feature::ReplicaChecks, 1) {
            clients.push(world.spawn(recovery::monitor(cx.clone())));
        }
        join_all(clients).await;
    }

    /// The number of deliveries, without the repeats of a message from one queue, and the lowest
    /// backlog. Neither can change forever.
    pub(crate) fn progress(&self) -> (usize, usize) {
        let deliveries = &self.history.borrow().deliveries;
        let arrivals = BTreeSet::from_iter(deliveries.iter().map(|it| (it.message, it.queue)));
        (arrivals.len(), self.lowest_backlog.get())
    }

    /// Empties the queues, and judges the history.
    pub(crate) async fn verify(self: &Rc<Self>, world: &World) {
        recovery::verify(&self.context(world)).await;
    }
}
