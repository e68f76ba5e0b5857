//! Faults of the network.

use serde_json::Value;

use super::Fault;
use crate::checks::Check;
use crate::network::{self, Link};
use crate::operator::ctl;
use crate::world::{CLIENTS, DisturbanceKind, Disturbing, Role};

/// The links that a fault affects.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    /// Between one node and its peers. Clients still reach it.
    Isolated,
    /// Between one node and all machines, those of the clients too.
    Unplugged,
    Inbound,
    Outbound,
    /// Between two nodes.
    Pair,
    /// Between two sets of nodes.
    Split,
    /// Between all nodes but one, which can relay.
    Bridge,
    /// Each direction of each link by chance.
    Random,
    All,
}

impl Shape {
    pub(super) const ALL: [Shape; 9] = [
        Shape::Isolated,
        Shape::Unplugged,
        Shape::Inbound,
        Shape::Outbound,
        Shape::Pair,
        Shape::Split,
        Shape::Bridge,
        Shape::Random,
        Shape::All,
    ];
}

fn change(links: &[(usize, usize)], change: impl Fn(&mut Link)) {
    for &(from, to) in links {
        network::with(|network| change(network.link(from, to)));
    }
}

impl Fault {
    fn links(&mut self, shape: Shape) -> Vec<(usize, usize)> {
        let (node, side, mut machines) = (self.node, self.several_nodes(), self.world.nodes());
        let other = self.random.between(1, machines.len() as u64) as usize;
        machines.extend(matches!(shape, Shape::Unplugged).then_some(CLIENTS));
        let from_each = |&from| machines.iter().map(move |&to| (from, to));
        let mut links: Vec<_> = machines.iter().flat_map(from_each).collect();
        links.retain(|(from, to)| from != to);
        links.retain(|&(from, to)| match shape {
            Shape::Isolated | Shape::Unplugged => from == node || to == node,
            Shape::Inbound => to == node,
            Shape::Outbound => from == node,
            Shape::Pair => (from, to) == (node, other) || (from, to) == (other, node),
            Shape::Split => side.contains(&from) != side.contains(&to),
            Shape::Bridge => from != node && to != node,
            Shape::Random => self.random.one_in(3),
            Shape::All => true,
        });
        links
    }

    fn disturb_clients(&self, shape: Shape) -> Option<Disturbing> {
        matches!(shape, Shape::Unplugged).then(|| {
            self.world
                .disturb(Some(self.node), DisturbanceKind::ClientLink)
        })
    }

    pub(super) async fn partition(&mut self) {
        let any = self.random.choose(Shape::ALL);
        let shape = self.random.choose([Shape::Isolated, any, any]);
        let links = self.links(shape);
        let _clients = self.disturb_clients(shape);
        self.world.reached(&format!("fault: partition, {shape:?}"));
        self.world.note(format_args!("fault: cut {links:?}"));
        change(&links, |link| link.cuts += 1);
        self.last().await;
        change(&links, |link| link.cuts -= 1);
        self.world.note(format_args!("fault: healed {links:?}"));
        // A firewall that was down has forgotten its connections.
        if self.random.one_in(3) {
            self.world
                .note("fault: reset the connections on those links");
            network::with(|network| network.reset_links(&links));
        }
    }

    /// Drops the traffic in flight between a node and its peers. Each cut is short, so that leaders
    /// continue to send into it and clients stay connected.
    pub(super) async fn flap(&mut self) {
        let shape = self.random.choose([Shape::Isolated, Shape::Inbound]);
        let links = self.links(shape);
        for _ in 0..self.random.between(1, 3) {
            let (cut_ms, pause_ms) = (
                self.random.between(100, 700),
                self.random.between(200, 1000),
            );
            self.world.note(format_args!("fault: cut {links:?}"));
            change(&links, |link| link.cuts += 1);
            self.wait(cut_ms).await;
            change(&links, |link| link.cuts -= 1);
            self.world
                .note(format_args!("fault: healed and reset {links:?}"));
            network::with(|network| network.reset_links(&links));
            self.wait(pause_ms).await;
        }
    }

    /// Resets connections and refuses new ones, so that running nodes look as if they had exited.
    pub(super) async fn reject(&mut self) {
        let any = self.random.choose(Shape::ALL);
        let shape =
            self.random
                .choose([Shape::Isolated, Shape::Isolated, Shape::Inbound, any, any]);
        let links = self.links(shape);
        let _clients = self.disturb_clients(shape);
        self.world.note(format_args!("fault: rejects {links:?}"));
        change(&links, |link| link.rejects += 1);
        network::with(|network| network.reset_links(&links));
        if matches!(shape, Shape::Inbound) {
            self.await_reverse_connections().await;
        }
        self.last().await;
        change(&links, |link| link.rejects -= 1);
        self.world.note(format_args!("fault: accepts {links:?}"));
    }

    /// Waits until the peers reach the fault's node, whose port refuses them. Only another fault or
    /// an operation may prevent that.
    async fn await_reverse_connections(&self) {
        const POLL_MS: u64 = 1000;
        const TIMEOUT_MS: u64 = 8000;
        let (world, since_ms) = (&self.world, self.world.now_ms());
        let name = Value::from(world.name(self.node));
        loop {
            self.wait(POLL_MS).await;
            let members = world.with_roles(&[Role::Member]);
            if world.has_faults_ended() || members.len() < 2 || !members.contains(&self.node) {
                return;
            }
            let mut cut_off = Vec::new();
            for peer in members.into_iter().filter(|peer| *peer != self.node) {
                let status = ctl(world, peer, &["cluster_status", "--formatter", "json"]).await;
                let status: Value =
                    serde_json::from_str(&status.unwrap_or_default()).unwrap_or_default();
                let running = status["running_nodes"].as_array();
                if !running.is_some_and(|running| running.contains(&name)) {
                    cut_off.push(peer);
                }
            }
            let disturbances = world.disturbances();
            // One of them is this fault.
            if (disturbances
                .iter()
                .filter(|other| other.until_ms >= since_ms))
            .count()
                > 1
            {
                return;
            }
            if cut_off.is_empty() || world.now_ms() > since_ms + TIMEOUT_MS {
                let detail = || format!("{cut_off:?} do not reach n{}", self.node);
                return Check::OneWayLink.enforce(cut_off.is_empty(), detail);
            }
        }
    }

    pub(super) async fn slow_link(&mut self) {
        let shape = self.random.choose(Shape::ALL);
        let links = self.links(shape);
        let _clients = self.disturb_clients(shape);
        let (ms, loss) = (self.random.skewed(5, 600), self.random.choose([0, 20, 200]));
        let text = format!("fault: {ms} ms and {loss} losses in 1000 on {links:?}");
        self.world.note(text);
        change(&links, |link| link.delay_ms += ms);
        change(&links, |link| link.loss_permille += loss);
        self.last().await;
        change(&links, |link| link.delay_ms -= ms);
        change(&links, |link| link.loss_permille -= loss);
    }

    pub(super) async fn reset(&mut self) {
        for _ in 0..self.random.skewed(1, 5) {
            let (one_in, pause_ms) = (self.random.choose([1, 3, 8]), self.random.skewed(1, 300));
            network::with(|network| network.reset(self.node, one_in));
            self.wait(pause_ms).await;
        }
    }
}
