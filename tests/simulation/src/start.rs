//! A process of a node, from its start on.

mod placed;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_cluster::power::Power;
use leveret_cluster::raft::group::{GroupConfig, Inbound, RaftGroup, Role};
use leveret_cluster::raft::node::AnyMachine;
use leveret_cluster::raft::types::{MemberId, epoch_of, generation_of, member_id};
use leveret_cluster::{
    GroupId, LogStore, LogStoreConfig, METADATA_GROUP, Mode, Recovered, RecoveredGroup, Replica,
    is_durable, is_placed,
};
use leveret_node::metadata::replicated::QueueMachine;
use leveret_queue::SessionId;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::{Journal, Record, ReplayError};
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;

use crate::broker::client::{Clients, Phase};
use crate::broker::host::{Host, Kept, Making};
use crate::broker::machine::Watched;
use crate::hosted::{Client, Group, Hosted};
use crate::judge::{Judge, SeenLog};
use crate::leader::{GroupState, Modelled, Tell, queues};
use crate::members::{Looked, Members};
use crate::metadata;
use crate::network::{Net, Take};
use crate::node::{Common, DiskWeather, Level};
use crate::random::Random;
use crate::repair::Repairer;
use crate::runtime::{NodeRuntime, Process};
use crate::session::{Frame, Session};

/// Bytes of a segment.
const SEGMENT_BYTES: u32 = 32 << 10;
/// Milliseconds that an append without a waiter may stay unsynced.
const SYNC_MS: u64 = 50;
/// How often a node looks at what there is to do.
const LOOK: Duration = Duration::from_millis(10);
/// Looks until the tasks of a group that was stopped have ended: longer than a disk hangs.
const END_LOOKS: u32 = 4000;

struct NoReplica;

impl Replica for NoReplica {
    fn restore(&mut self, _: GroupId, _: &[u8]) -> Result<(), ReplayError> {
        Err("there are no local groups".into())
    }

    fn replay(&mut self, _: GroupId, _: Record) -> Result<(), ReplayError> {
        // Messages of a snapshot: the checkpoint that came with them says where they are.
        Ok(())
    }
}

/// Whether an error comes from a fault that was set for the disk, and is not a finding of whoever read it.
fn is_the_disks(error: &str) -> bool {
    let faults = [
        "the power is cut",
        "simulated I/O error",
        "no storage space",
        "other error",
    ];
    faults.iter().any(|fault| error.contains(fault))
}

/// What a process begins with.
pub(crate) struct Start {
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    /// Which start of the machine.
    pub(crate) boot: u64,
    pub(crate) disk: SimDisk,
    pub(crate) weather: Arc<DiskWeather>,
    pub(crate) clock_ms: Arc<AtomicI64>,
    pub(crate) common: Arc<Common>,
    pub(crate) net: Net,
    pub(crate) judge: Arc<Judge>,
    pub(crate) phase: Arc<Mutex<Phase>>,
    pub(crate) process: Arc<Process>,
    pub(crate) groups: Arc<Mutex<Vec<Arc<dyn Hosted>>>>,
    pub(crate) clients: Arc<Mutex<Vec<Arc<dyn Client>>>>,
    pub(crate) host: Arc<Mutex<Option<Arc<Host>>>>,
    pub(crate) failed: Arc<AtomicBool>,
    pub(crate) journal: Arc<Mutex<Weak<Journal>>>,
    pub(crate) repairer: Option<Arc<Repairer>>,
}

impl Start {
    fn store_config() -> LogStoreConfig {
        LogStoreConfig {
            dir: PathBuf::from("data"),
            segment_size_bytes: SEGMENT_BYTES,
            sync_interval_ms: SYNC_MS,
        }
    }

    async fn open_or_repair(&self) -> Result<(Arc<LogStore>, Recovered), String> {
        match (self.open(), &self.repairer) {
            (Err(error), Some(repairer)) if leveret_cluster::repair::is_damage(&error) => {
                let repaired = repairer.repair_store(&Start::store_config()).await;
                repaired.map_err(|cause| format!("{error}: {cause}"))?;
                self.open().map_err(|error| error.to_string())
            }
            (opened, _) => opened.map_err(|error| error.to_string()),
        }
    }

    fn open(&self) -> Result<(Arc<LogStore>, Recovered), leveret_cluster::OpenError> {
        let config = Start::store_config();
        let mode = Mode {
            clustered: true,
            manual: true,
        };
        let failed = Arc::clone(&self.failed);
        let (store, recovered) = LogStore::open_as(
            &config,
            mode,
            Arc::new(self.disk.clone()),
            &mut NoReplica,
            Box::new(move |_| failed.store(true, Ordering::Relaxed)),
        )?;
        Ok((Arc::new(store), recovered))
    }

    /// The process has to end.
    fn fails(&self) {
        self.failed.store(true, Ordering::Relaxed);
    }

    /// The epoch of the logs that do not wait for the disk, as the node finds it at its start.
    fn epoch(&self, recovered: &Recovered) -> io::Result<u16> {
        let groups = self.common.groups.iter().copied();
        let transient: Vec<GroupId> = groups.filter(|group| !is_durable(*group)).collect();
        if transient.is_empty() {
            return Ok(0);
        }
        let found = transient.iter().filter_map(|g| recovered.raft_member(*g));
        let found = found.map(epoch_of).max();
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let boot_id = self.boot.to_le_bytes();
        Ok(Power::open(disk, Path::new("data/cluster"), &boot_id, found)?.epoch())
    }

    pub(crate) async fn run(mut self, mut random: Random) {
        self.repairer = Repairer::new(&self);
        let (id, judge) = (self.id, &self.judge);
        let (store, recovered) = match self.open_or_repair().await {
            Ok(opened) => opened,
            Err(error) if is_the_disks(&error) => return self.fails(),
            Err(error) => return judge.fail(format_args!("node {id} does not open: {error}")),
        };
        *self.journal.lock() = Arc::downgrade(store.journal());
        if let Some(repairer) = &self.repairer {
            repairer.begin(&store, &recovered);
        }
        let epoch = match self.epoch(&recovered) {
            Ok(epoch) => epoch,
            Err(error) if is_the_disks(&error.to_string()) => return self.fails(),
            Err(error) => return judge.fail(format_args!("node {id} does not start: {error}")),
        };
        let directory = &self.common.directory;
        let members = Members::new(self.session(), epoch, directory, judge, &self.net);
        let (weather, writer_random) = (Arc::clone(&self.weather), random.fork());
        drop(NodeRuntime::spawn(write(
            Arc::clone(&store),
            weather,
            writer_random,
        )));
        match self.common.level {
            Level::Model => {
                self.model(&store, &members, recovered, &mut random).await;
            }
            Level::Broker if self.common.groups.iter().any(|g| is_placed(*g)) => {
                self.placed(&store, epoch, recovered, &mut random).await;
            }
            Level::Broker => {
                self.broker(&store, members, recovered, &mut random).await;
            }
            Level::Metadata => {
                self.metadata(&store, &members, recovered, &mut random)
                    .await;
            }
        }
    }

    fn session(&self) -> SessionId {
        SessionId {
            node: self.id,
            incarnation: self.incarnation,
        }
    }

    async fn model(
        &self,
        store: &Arc<LogStore>,
        members: &Members,
        mut recovered: Recovered,
        random: &mut Random,
    ) {
        let (id, judge) = (self.id, &self.judge);
        let (mut states, sessions) = (Vec::new(), Arc::new(Mutex::new(Vec::new())));
        for group in &self.common.groups {
            let tell = self.tell(*group, &sessions);
            let state = GroupState::new(*group, id, store, judge, &self.clock_ms, tell);
            let machine = AnyMachine(Box::new(Modelled(Arc::clone(&state))));
            let hosted = Arc::clone(&state) as Arc<dyn Hosted>;
            let (member, found) = (members.own(*group, 0), recovered.take_raft(*group));
            if !self
                .start_group(&hosted, machine, store, member, found)
                .await
            {
                return;
            }
            self.groups.lock().push(hosted);
            let session = Session::new(self.session(), *group, &self.net, judge);
            self.clients.lock().push(session.clone());
            sessions.lock().push(session);
            states.push(state);
        }
        let sessions = sessions.lock().clone();
        self.net.set_take(id, self.take(&states, &sessions));
        self.watch();
        self.work(&states, &sessions, members, random).await;
    }

    async fn broker(
        &self,
        store: &Arc<LogStore>,
        members: Members,
        mut recovered: Recovered,
        random: &mut Random,
    ) {
        let host = Host::new(Making {
            id: self.session(),
            nodes: members.nodes(),
            groups: self.common.groups.clone(),
            judge: Arc::clone(&self.judge),
            net: self.net.clone(),
            clock_ms: self.clock_ms.load(Ordering::Relaxed),
            store: Arc::clone(store),
            failed: Arc::clone(&self.failed),
            random: random.fork(),
        });
        let members = Arc::new(members);
        for kept in host.groups() {
            let group = kept.group.id();
            let found = recovered.take_raft(group);
            // The metadata here may be behind the log.
            let begun = found.index.member().map_or(0, generation_of);
            let generation = begun.max(members.generation(group));
            if !self
                .run_kept(&host, kept, generation, store, &members, found)
                .await
            {
                return;
            }
            self.groups.lock().push(Arc::clone(kept) as Arc<dyn Hosted>);
        }
        let listens = Arc::clone(&members);
        self.net.set_words(
            self.id,
            Arc::new(move |from, word| listens.heard(from, &word)),
        );
        let Some(clients) = host.clients().cloned() else {
            return;
        };
        self.listen(&host, &clients);
        self.watch();
        loop {
            NodeRuntime::sleep(LOOK).await;
            match self.look_at_members(&members, random) {
                Looked::Same => {}
                Looked::Changed => host.set_nodes(members.nodes()),
                Looked::Forgotten => return self.fails(),
            }
            let groups = self.groups.lock().clone();
            members.keep_generations(&groups);
            if !self.follow_generations(&host, store, &members).await || !host.look() {
                return self.fails();
            }
            let phase = *self.phase.lock();
            for kept in host.groups() {
                clients.work(kept, random, phase, self.common.load);
            }
        }
    }

    /// Connects the broker and its clients to the network.
    fn listen(&self, host: &Arc<Host>, clients: &Arc<Clients>) {
        self.clients.lock().push(clients.clone());
        *self.host.lock() = Some(Arc::clone(host));
        let listener = Arc::clone(host);
        self.net.set_accept(
            self.id,
            Arc::new(move |from, mut arrived| {
                let host = Arc::clone(&listener);
                Box::pin(async move {
                    let on = host.accepted(from);
                    while host.knows(from.node)
                        && let Some(frame) = arrived.recv().await
                        && !host.is_replaced(from, on)
                    {
                        host.take(from, on, &frame);
                    }
                })
            }),
        );
        let heard = Arc::clone(host);
        self.net.set_take(
            self.id,
            Arc::new(move |from, beat| {
                if let Some(boot) = beat.first_chunk::<8>() {
                    heard.heard(from, u64::from_le_bytes(*boot));
                }
            }),
        );
    }

    async fn metadata(
        &self,
        store: &Arc<LogStore>,
        members: &Members,
        mut recovered: Recovered,
        random: &mut Random,
    ) {
        let host = metadata::host::Host::new(metadata::host::Making {
            id: self.session(),
            process: Arc::clone(&self.process),
            nodes: members.nodes(),
            judge: Arc::clone(&self.judge),
            truth: Arc::clone(&self.common.truth),
            directory: Arc::clone(&self.common.directory),
            net: self.net.clone(),
            clock_ms: self.clock_ms.load(Ordering::Relaxed),
            store: Arc::clone(store),
            failed: Arc::clone(&self.failed),
            random: random.fork(),
        });
        let mut release =
            metadata::releases::Release::start(&host, store, &self.net, &self.judge, random.fork());
        let is_initial = self.common.founders.contains(&self.id);
        let machine = metadata::machine::Watched::new(&host, &self.judge);
        let machine = AnyMachine(Box::new(machine));
        let hosted = Arc::clone(&host) as Arc<dyn Hosted>;
        let member = members.own(METADATA_GROUP, 0);
        let found = recovered.take_raft(METADATA_GROUP);
        if !self
            .start_group(&hosted, machine, store, member, found)
            .await
        {
            return;
        }
        self.groups.lock().push(hosted);
        self.clients.lock().push(host.clone());
        let listener = Arc::clone(&host);
        self.net.set_accept(
            self.id,
            Arc::new(move |from, mut arrived| {
                let host = Arc::clone(&listener);
                Box::pin(async move {
                    let on = host.accepted(from);
                    while host.knows(from.node)
                        && let Some(frame) = arrived.recv().await
                        && !host.is_replaced(from, on)
                    {
                        host.take(from, &frame);
                    }
                    host.heard_out(from.node);
                })
            }),
        );
        let heard = Arc::clone(&host);
        self.net.set_take(
            self.id,
            Arc::new(move |from, beat| heard.heard(from, &beat)),
        );
        self.watch();
        let takes_part = Arc::clone(&host).take_part(Arc::clone(&self.phase), random.fork());
        drop(NodeRuntime::spawn(takes_part));
        loop {
            NodeRuntime::sleep(LOOK).await;
            let groups = self.groups.lock().clone();
            let is_busy = *self.phase.lock() == Phase::Busy;
            if !members.look_by(host.new_nodes(), &groups)
                || !host.look()
                || !release.step(is_busy, is_initial)
            {
                return self.fails();
            }
        }
    }

    /// Starts this node's member of a group of the broker's; `false`: it did not start.
    async fn run_kept(
        &self,
        host: &Arc<Host>,
        kept: &Arc<Kept>,
        generation: u32,
        store: &Arc<LogStore>,
        members: &Members,
        found: RecoveredGroup,
    ) -> bool {
        kept.group.set_generation(generation);
        let clock = Arc::downgrade(host);
        let now_ms = Box::new(move || clock.upgrade().map_or(0, |host| host.now_ms()));
        let machine = QueueMachine::new(Arc::clone(&kept.group), now_ms, generation);
        let machine = Watched::new(machine, generation, kept, &self.judge);
        let machine = AnyMachine(Box::new(machine));
        let hosted = Arc::clone(kept) as Arc<dyn Hosted>;
        let member = members.own(kept.group.id(), generation);
        self.start_group(&hosted, machine, store, member, found)
            .await
    }

    /// Starts what the metadata have formed anew; `false`: the node cannot go on.
    async fn follow_generations(
        &self,
        host: &Arc<Host>,
        store: &Arc<LogStore>,
        members: &Members,
    ) -> bool {
        for kept in host.groups() {
            let group = kept.group.id();
            let (Some(formed), Some(raft)) = (members.formed(group), kept.raft()) else {
                continue;
            };
            let now = generation_of(raft.member());
            let begins = formed.members.contains(&raft.member())
                && raft.log().with_index(|index| index.is_empty());
            if formed.generation > now {
                drop(raft);
                if !self
                    .switch(host, kept, formed.generation, store, members)
                    .await
                {
                    return false;
                }
            } else if formed.generation < now || !begins {
                continue;
            }
            // Everybody whom the command names says the same; who has a log already refuses.
            let first: BTreeSet<MemberId> = formed.members.into_iter().collect();
            if let Some(raft) = kept.raft().filter(|raft| first.contains(&raft.member())) {
                let _ = raft.initialize(first).await;
            }
        }
        true
    }

    /// Ends a group's generation here, and begins a later one; `false`: the node cannot go on.
    async fn switch(
        &self,
        host: &Arc<Host>,
        kept: &Arc<Kept>,
        generation: u32,
        store: &Arc<LogStore>,
        members: &Members,
    ) -> bool {
        let (id, group) = (self.id, kept.group.id());
        let Some(old) = kept.raft() else { return true };
        self.judge.note(format_args!(
            "node {id} group {group}: generation {generation}"
        ));
        kept.slot().set(None);
        self.net.remove_group(id, group);
        kept.group.step_down();
        kept.session.set_leader(None);
        old.shutdown().await;
        for _ in 0..END_LOOKS {
            if !old.may_write() {
                break;
            }
            NodeRuntime::sleep(Duration::from_millis(5)).await;
        }
        if old.may_write() {
            self.judge.fail(format_args!(
                "node {id} group {group}: its tasks do not end"
            ));
        }
        if old.log().drop_log().is_err() {
            return false;
        }
        drop(old);
        kept.group.recreate(generation);
        let found = RecoveredGroup::default();
        let runs = self.run_kept(host, kept, generation, store, members, found);
        let runs = runs.await;
        self.watch();
        runs
    }

    /// What the leaders of a group of the model tell sessions.
    fn tell(&self, group: GroupId, sessions: &Arc<Mutex<Vec<Arc<Session>>>>) -> Tell {
        let (id, net, sessions) = (self.id, self.net.clone(), Arc::clone(sessions));
        Box::new(move |to: SessionId, term, number| {
            if to.node != id {
                let frame = Frame::Committed {
                    group,
                    term,
                    incarnation: to.incarnation,
                    number,
                };
                return net.push(id, to.node, frame.encode());
            }
            let found = sessions.lock().iter().find(|s| s.is(to, group)).cloned();
            if let Some(session) = found {
                session.committed(number);
            }
        })
    }

    /// `false`: it did not start.
    async fn start_group(
        &self,
        state: &Arc<dyn Hosted>,
        machine: AnyMachine,
        store: &Arc<LogStore>,
        member: MemberId,
        found: RecoveredGroup,
    ) -> bool {
        let (id, judge, group) = (self.id, &self.judge, state.group());
        let mut config = GroupConfig::new(group, member);
        config.log_keep_bytes = self.common.log_keep_bytes;
        let founders = self.common.founders.iter();
        let founders: BTreeSet<MemberId> = founders.map(|node| member_id(*node, 0)).collect();
        let founds = found.index.is_empty() && founders.contains(&member);
        let started = RaftGroup::start(
            config,
            Arc::clone(store),
            found,
            machine,
            self.net.factory(group, member),
        );
        let raft: Arc<Group> = match started.await {
            Ok(raft) => raft,
            Err(error) if is_the_disks(&error.to_string()) => {
                self.fails();
                return false;
            }
            Err(error) => {
                judge.fail(format_args!("node {id} does not start: {error}"));
                return false;
            }
        };
        let net = self.net.clone();
        raft.follow_timings(Arc::new(move || net.timings()));
        if let Some(repairer) = &self.repairer {
            repairer.guard(&raft);
        }
        state.slot().set(Some(Arc::clone(&raft)));
        self.net
            .add_group(Arc::clone(&raft) as Arc<dyn Inbound<NodeRuntime>>);
        if founds {
            drop(NodeRuntime::spawn(async move {
                // Refused where another founder came first.
                let _ = raft.initialize(founders).await;
            }));
        }
        true
    }

    fn look_at_members(&self, members: &Members, random: &mut Random) -> Looked {
        let groups = self.groups.lock().clone();
        members.look(&groups, random)
    }

    /// What comes from other nodes.
    fn take(&self, groups: &[Arc<GroupState>], sessions: &[Arc<Session>]) -> Take {
        let (groups, sessions) = (groups.to_vec(), sessions.to_vec());
        let (judge, id, incarnation) = (Arc::clone(&self.judge), self.id, self.incarnation);
        Arc::new(move |from, frame| {
            let group_of = |group: GroupId| groups.iter().find(|g| g.group() == group).cloned();
            let session_of = |group: GroupId| sessions.iter().find(|s| s.group() == group).cloned();
            match Frame::decode(&frame) {
                Some(Frame::Leads { group, term }) => {
                    if let Some(session) = session_of(group) {
                        session.led_by(from, term);
                    }
                }
                Some(Frame::Batch {
                    group,
                    term,
                    incarnation,
                    number,
                    entry,
                }) => {
                    let session = SessionId {
                        node: from,
                        incarnation,
                    };
                    if let Some(state) = group_of(group) {
                        state.receive(session, term, number, entry);
                        state.propose();
                    }
                }
                Some(Frame::Committed {
                    group,
                    incarnation: to,
                    number,
                    ..
                }) => {
                    // What was meant for a process before this one.
                    if to == incarnation
                        && let Some(session) = session_of(group)
                    {
                        session.committed(number);
                    }
                }
                None => judge.fail(format_args!("node {id} got a malformed frame")),
            }
        })
    }

    /// Has everything looked at after each step of the process.
    fn watch(&self) {
        struct Seen {
            raft: Arc<Group>,
            log: SeenLog,
            term: u64,
        }
        let groups = self.groups.lock();
        let seen = groups.iter().filter_map(|state| state.raft());
        let seen = seen.map(|raft| Seen {
            raft,
            log: SeenLog::default(),
            term: 0,
        });
        let seen = Mutex::new(seen.collect::<Vec<Seen>>());
        let judge = Arc::clone(&self.judge);
        self.process.after_step(Box::new(move || {
            for Seen { raft, log, term } in &mut *seen.lock() {
                judge.log_changed(raft.log(), log);
                let leads = match raft.role() {
                    Role::Elected { term } | Role::Leading { term, .. } => term,
                    _ => 0,
                };
                if leads > *term {
                    *term = leads;
                    judge.elected(raft.group(), leads, raft.member(), raft.log());
                }
            }
        }));
    }

    /// Clients publish and consume; leaders are looked for.
    async fn work(
        &self,
        groups: &[Arc<GroupState>],
        sessions: &[Arc<Session>],
        members: &Members,
        random: &mut Random,
    ) {
        let (publish, consume) = self.common.load;
        let announced = AtomicU64::new(0);
        loop {
            NodeRuntime::sleep(LOOK).await;
            let now = self.judge.now_ms();
            let announces = now >= announced.load(Ordering::Relaxed) + 100;
            if announces {
                announced.store(now, Ordering::Relaxed);
            }
            let quiet = *self.phase.lock() != Phase::Busy;
            if self.look_at_members(members, random) == Looked::Forgotten {
                return self.fails();
            }
            for (state, session) in groups.iter().zip(sessions) {
                let stopped = state
                    .raft()
                    .is_some_and(|raft| raft.role() == Role::Stopped);
                if stopped {
                    // Its storage failed: a node does not go on with some of its groups.
                    return self.fails();
                }
                let led = state.leads();
                state.look();
                let leads = state.leads();
                if let Some(term) = leads {
                    session.led_by(self.id, term);
                    if announces || leads != led {
                        let group = state.group();
                        let frame = Frame::Leads { group, term }.encode();
                        for node in members.nodes().into_iter().filter(|node| *node != self.id) {
                            self.net.push(self.id, node, frame.clone());
                        }
                    }
                    let queues = queues(state.group());
                    if random.permille(consume)
                        && !quiet
                        && let Some((queue, _)) = random.pick(&queues)
                    {
                        state.consume(*queue);
                    }
                }
                if random.permille(publish) && !quiet {
                    session.publish(random);
                }
                session.look();
                state.propose();
            }
        }
    }
}

/// The journal's writer.
async fn write(store: Arc<LogStore>, weather: Arc<DiskWeather>, mut random: Random) {
    let (mut since, mut idle) = (0, false);
    loop {
        let (low, high) = *weather.delay_us.lock();
        // Most looks of a disk that is well find nothing: fewer of them cost less.
        let rare = if idle && (low, high) == DiskWeather::FINE {
            3
        } else {
            1
        };
        let delay = random.skewed(low, high) * rare;
        NodeRuntime::sleep(Duration::from_micros(delay)).await;
        since += delay;
        if weather.hung.load(Ordering::Relaxed) {
            continue;
        }
        let force = since >= SYNC_MS * 1000;
        // What is written is not synced yet, as a rule: anything may happen between.
        let wrote = store.write_step(force);
        if wrote && !random.one_in(4) {
            let delay = random.skewed(low, high);
            NodeRuntime::sleep(Duration::from_micros(delay)).await;
            since += delay;
            if weather.hung.load(Ordering::Relaxed) {
                continue;
            }
        }
        idle = !store.step(force) && !wrote;
        if force {
            since = 0;
        }
    }
}
