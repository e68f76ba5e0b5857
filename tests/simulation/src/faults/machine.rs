//! Faults of processes, disks, memory and clocks that destroy no synced data.

use std::io::ErrorKind;

use leveret_storage::disk::sim;
use tokio::sync::oneshot;

use super::Fault;
use crate::host::{Hardware, MEMORY_BYTES};
use crate::world::{Event, NodeIndex, Outage, World};

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

impl Fault {
    /// Ends the node between two polls, or just before one of its next disk operations.
    pub(super) async fn end_process(&mut self, end: fn(&World, NodeIndex) -> Outage) {
        if self.random.one_in(2) {
            let (sender, halted) = oneshot::channel();
            self.world.hardware(self.node).halt = Some((self.random.skewed(1, 60), sender));
            tokio::select! {
                Ok(()) = halted => self.world.reached("fault: end at a disk operation"),
                () = self.wait(2000) => {}
            }
        }
        let _outage = end(&self.world, self.node);
        self.last().await;
    }

    pub(super) async fn restart(&mut self) {
        let _outage = self.world.terminate(self.node).await;
        let reboots = self.random.one_in(4);
        let _reboot = reboots.then(|| self.world.cut_power(self.node));
        self.last().await;
    }

    /// Ends several nodes at once. They return one by one.
    pub(super) async fn blackout(&mut self) {
        let end = if self.random.one_in(3) {
            World::crash
        } else {
            World::cut_power
        };
        let nodes = self.several_nodes().into_iter();
        let mut outages: Vec<_> = nodes.map(|node| end(&self.world, node)).collect();
        self.random.shuffle(&mut outages);
        for _outage in outages {
            let ms = self.random.skewed(1, 2000);
            self.wait(ms).await;
        }
    }

    pub(super) async fn freeze(&mut self) {
        let nodes = self.some_nodes();
        let processes = nodes.iter().filter_map(|node| self.world.process(*node));
        let processes: Vec<_> = processes.collect();
        self.world.note(format_args!("fault: froze {nodes:?}"));
        processes.iter().for_each(|process| process.freeze());
        self.last().await;
        processes.iter().for_each(|process| process.thaw());
        self.world.note(format_args!("fault: thawed {nodes:?}"));
    }

    /// Adds `amount` to a figure of some machines while the fault lasts. Returns those machines.
    async fn raise(
        &mut self,
        amount: u64,
        figure: fn(&mut Hardware) -> &mut u64,
    ) -> Vec<NodeIndex> {
        let (nodes, name) = (self.some_nodes(), self.kind.name());
        self.world
            .note(format_args!("fault: {name} +{amount} on {nodes:?}"));
        for &node in &nodes {
            *figure(&mut self.world.hardware(node)) += amount;
        }
        self.last().await;
        for &node in &nodes {
            *figure(&mut self.world.hardware(node)) -= amount;
        }
        self.world
            .note(format_args!("fault: {name} -{amount} on {nodes:?}"));
        nodes
    }

    pub(super) async fn slow_disk(&mut self) {
        let ms = self.random.skewed(10, 1500);
        self.raise(ms, |hardware| &mut hardware.sync_ms).await;
    }

    pub(super) async fn stall_disk(&mut self) {
        let nodes = if self.random.one_in(2) {
            self.raise(1, |it| &mut it.stalls).await
        } else {
            self.raise(1, |it| &mut it.journal_stalls).await
        };
        // A hung machine is often reset, and has much unsynced data by then.
        if self.random.one_in(3) && !self.world.has_faults_ended() {
            let _outages = Vec::from_iter(nodes.iter().map(|node| self.world.cut_power(*node)));
            self.last().await;
        }
    }

    /// Exceeds the memory budget, or also the alarm's watermark.
    pub(super) async fn use_memory(&mut self) {
        let bytes = MEMORY_BYTES / self.random.choose([4, 2]);
        self.raise(bytes, |hardware| &mut hardware.extra_memory_bytes)
            .await;
    }

    /// Leaves less free space than the alarm's limit, or none.
    pub(super) async fn fill_disk(&mut self) {
        /// Just above the default of `disk_free_limit`, so that the clients raise the alarm.
        const NEAR_ALARM_BYTES: u64 = 50_200_000;
        let nodes = self.some_nodes();
        let free = self.random.choose([0, 1 << 20, 30 << 20, NEAR_ALARM_BYTES]);
        self.world
            .note(format_args!("fault: {free} bytes free on {nodes:?}"));
        for &node in &nodes {
            self.world.set_free_space(node, Some(free));
        }
        self.last().await;
        for &node in &nodes {
            self.world.set_free_space(node, None);
        }
        self.world
            .note(format_args!("fault: space again on {nodes:?}"));
    }

    pub(super) async fn fail_disk(&mut self) {
        let error = self
            .random
            .choose([ErrorKind::StorageFull, ErrorKind::Other]);
        let fault = self
            .random
            .choose([sim::Fault::Sync, sim::Fault::Write(error)]);
        self.world.note(format_args!("fault: {fault:?}"));
        self.world
            .disk(self.node)
            .fail(self.random.skewed(1, 30), fault);
        self.last().await;
        self.world.disk(self.node).calm();
    }

    /// Sets wall clocks forwards or back, and usually corrects them later.
    pub(super) async fn step_clock(&mut self) {
        let nodes = self.some_nodes();
        let ms = self.random.skewed(100, YEAR_MS) as i64 * self.random.choose([1, -1]);
        self.step(&nodes, ms);
        // A node trusts the wall clock most when it starts.
        if self.random.one_in(4) {
            self.world.crash(self.node);
        }
        if !self.random.one_in(4) {
            self.last().await;
            self.step(&nodes, -ms);
        }
    }

    fn step(&self, nodes: &[NodeIndex], ms: i64) {
        self.world.note(format_args!("fault: clocks step {ms} ms"));
        for &node in nodes {
            self.world.hardware(node).clock_offset_ms += ms;
            self.world.record(Event::ClockStepped(node));
        }
    }
}
