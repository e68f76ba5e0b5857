//! A node: its disk, and its lives.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_cluster::GroupId;
use leveret_cluster::raft::types::MemberId;
use leveret_storage::Journal;
use leveret_storage::disk::sim::SimDisk;
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;

use crate::broker::client::Phase;
use crate::broker::host::Host;
use crate::directory::Directory;
use crate::hosted::{Client, Hosted};
use crate::judge::Judge;
use crate::metadata::truth::Truth;
use crate::network::Net;
use crate::random::Random;
use crate::runtime::{NodeRuntime, Process};
use crate::start::Start;

/// What runs on the groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// A model of leaders and sessions.
    Model,
    /// The broker's own, with consumers.
    Broker,
    /// The metadata: the broker's own, with clients that change them.
    Metadata,
}

/// What all nodes of a run have in common.
pub struct Common {
    /// What runs on the groups.
    pub level: Level,
    /// The groups.
    pub groups: Vec<GroupId>,
    /// The founders.
    pub founders: Vec<u64>,
    /// What the metadata have of the nodes.
    pub directory: Arc<Directory>,
    /// Of 1000 looks, how many let a client publish, or consume.
    pub load: (u64, u64),
    /// Bytes of log that stay behind a checkpoint.
    pub log_keep_bytes: u64,
    /// What clients were told of the metadata.
    pub truth: Arc<Truth>,
    /// Present in a run in which nodes repair each other.
    pub repairs: Option<Arc<crate::repair::Repairs>>,
}

/// How a node's disk is at the moment.
#[derive(Debug)]
pub struct DiskWeather {
    /// Microseconds between two looks of the journal's writer, at least and at most.
    pub delay_us: Mutex<(u64, u64)>,
    /// It does nothing.
    pub hung: AtomicBool,
}

impl Default for DiskWeather {
    fn default() -> Self {
        DiskWeather {
            delay_us: Mutex::new(DiskWeather::FINE),
            hung: AtomicBool::new(false),
        }
    }
}

impl DiskWeather {
    /// A disk that is well.
    pub const FINE: (u64, u64) = (300, 2500);
}

/// A process of a node.
pub struct Life {
    /// Its tasks.
    pub process: Arc<Process>,
    /// Its groups, once they run.
    pub groups: Arc<Mutex<Vec<Arc<dyn Hosted>>>>,
    /// Its clients.
    pub clients: Arc<Mutex<Vec<Arc<dyn Client>>>>,
    /// What it has besides at the broker's level.
    pub host: Arc<Mutex<Option<Arc<Host>>>>,
    /// The journal failed: the process has to end.
    pub failed: Arc<AtomicBool>,
    journal: Arc<Mutex<Weak<Journal>>>,
}

/// A node.
pub struct Node {
    /// Its id, from 1 on.
    pub id: u64,
    /// Its disk.
    pub disk: SimDisk,
    /// How that is.
    pub weather: Arc<DiskWeather>,
    /// How far its clock is off.
    pub clock_ms: Arc<AtomicI64>,
    /// Its disk is gone, and so is the node.
    pub is_wiped: bool,
    /// Its process.
    pub life: Option<Life>,
    /// Its last process, counted from 1 on.
    pub lives: u64,
    /// Who it was in its groups when its last process ended.
    pub members: Vec<(GroupId, MemberId)>,
    /// How often its machine started.
    boots: u64,
}

impl Node {
    /// With an empty disk.
    pub fn new(id: u64) -> Node {
        Node {
            id,
            disk: SimDisk::new(),
            weather: Arc::default(),
            clock_ms: Arc::default(),
            is_wiped: false,
            life: None,
            lives: 0,
            members: Vec::new(),
            boots: 0,
        }
    }

    /// Begins a process.
    pub fn start(
        &mut self,
        common: &Arc<Common>,
        net: &Net,
        judge: &Arc<Judge>,
        phase: &Arc<Mutex<Phase>>,
        random: &mut Random,
    ) {
        self.lives += 1;
        judge.note(format_args!("node {} starts, life {}", self.id, self.lives));
        let life = Life {
            process: Arc::default(),
            groups: Arc::default(),
            clients: Arc::default(),
            host: Arc::default(),
            failed: Arc::default(),
            journal: Arc::default(),
        };
        net.join(self.id, &life.process);
        let start = Start {
            id: self.id,
            incarnation: self.lives,
            boot: self.boots,
            disk: self.disk.clone(),
            weather: Arc::clone(&self.weather),
            clock_ms: Arc::clone(&self.clock_ms),
            common: Arc::clone(common),
            net: net.clone(),
            judge: Arc::clone(judge),
            phase: Arc::clone(phase),
            process: Arc::clone(&life.process),
            groups: Arc::clone(&life.groups),
            clients: Arc::clone(&life.clients),
            host: Arc::clone(&life.host),
            failed: Arc::clone(&life.failed),
            journal: Arc::clone(&life.journal),
            repairer: None,
        };
        let random = random.fork();
        drop(life.process.spawn(start.run(random)));
        self.life = Some(life);
    }

    /// Ends the process where it stands. `power`: as the power goes, and what was not synced is lost or torn by this seed, also what an
    /// earlier process left.
    pub async fn kill(&mut self, net: &Net, judge: &Judge, power: Option<u64>) {
        let life = self.life.take();
        if let Some(life) = &life {
            let groups = life.groups.lock();
            let rafts = groups.iter().filter_map(|state| state.raft());
            self.members = rafts.map(|raft| (raft.group(), raft.member())).collect();
        }
        if power.is_some() {
            self.boots += 1;
            for (group, member) in &self.members {
                judge.lost_power(*group, *member);
            }
        }
        let Some(life) = life else {
            if let Some(seed) = power {
                judge.note(format_args!("node {} loses power as it is down", self.id));
                self.disk.crash(seed);
            }
            return;
        };
        let how = if power.is_some() {
            "loses power"
        } else {
            "is killed"
        };
        judge.note(format_args!("node {} {how}", self.id));
        net.leave(self.id);
        match power {
            Some(seed) => self.disk.crash(seed),
            None => self.disk.kill(),
        }
        life.process.kill();
        let journal = life.journal.lock().clone();
        drop(life);
        for _ in 0..1000 {
            if journal.strong_count() == 0 {
                return;
            }
            NodeRuntime::sleep(Duration::from_micros(10)).await;
        }
        judge.fail(format_args!(
            "the journal of node {} outlives its process",
            self.id
        ));
    }
}

impl DiskWeather {
    /// The disk is well again.
    pub fn mend(&self) {
        self.hung.store(false, Ordering::Relaxed);
        *self.delay_us.lock() = DiskWeather::FINE;
    }
}
