//! The repairs of one process: what `cluster::repair` of the node crate does, over the simulated
//! network.

use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::NodeName;
use leveret_cluster::repair::message::{Fetch, Report};
use leveret_cluster::repair::{Salvage, Standing, Supplied, Unread, answer_entries};
use leveret_cluster::{GroupId, LogStore, LogStoreConfig, Recovered, version};
use leveret_queue::{QueueId, Seq};
use leveret_replication::leader::Copies;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;

use super::Repairs;
use crate::broker::host::{Host, Kept};
use crate::hosted::{Group, Hosted};
use crate::judge::Judge;
use crate::network::Net;
use crate::runtime::NodeRuntime;
use crate::start::Start;

const CLUSTER_DIR: &str = "data/cluster";
/// Interval between two rounds of requests.
const ROUND: Duration = Duration::from_millis(100);

pub(crate) struct Repairer {
    id: u64,
    boot: u64,
    others: Vec<u64>,
    groups: Vec<GroupId>,
    repairs: Arc<Repairs>,
    disk: SimDisk,
    net: Net,
    judge: Arc<Judge>,
    host: Weak<Mutex<Option<Arc<Host>>>>,
    salvage: OnceLock<Salvage>,
    running: OnceLock<(Arc<Standing>, Weak<LogStore>)>,
}

impl Repairer {
    /// The repairer of a process, in a run with repairs.
    pub(crate) fn new(start: &Start) -> Option<Arc<Repairer>> {
        let repairs = start.common.repairs.as_ref()?;
        let others = start.common.founders.iter().copied();
        let repairer = Arc::new(Repairer {
            id: start.id,
            boot: start.incarnation,
            others: others.filter(|node| *node != start.id).collect(),
            groups: start.common.groups.clone(),
            repairs: Arc::clone(repairs),
            disk: start.disk.clone(),
            net: start.net.clone(),
            judge: Arc::clone(&start.judge),
            host: Arc::downgrade(&start.host),
            salvage: OnceLock::new(),
            running: OnceLock::new(),
        });
        let mut processes = repairs.processes.lock();
        processes.insert(start.id, Arc::downgrade(&repairer));
        Some(repairer)
    }

    fn host(&self) -> Option<Arc<Host>> {
        self.host.upgrade()?.lock().clone()
    }

    /// The groups, once all of them run.
    fn kept(&self) -> Vec<(Arc<Kept>, Arc<Group>)> {
        let host = self.host();
        let groups = host.iter().flat_map(|host| host.groups());
        let running = groups.filter_map(|kept| Some((Arc::clone(kept), kept.raft()?)));
        running.collect()
    }

    fn standing(&self) -> Option<(Arc<Standing>, Arc<LogStore>)> {
        let (standing, store) = self.running.get()?;
        Some((Arc::clone(standing), store.upgrade()?))
    }

    /// Has `peer` run `answer`, unless the request or the answer is lost.
    async fn ask(&self, peer: u64, answer: impl Fn(&Repairer) -> Option<Vec<u8>>) -> Option<Bytes> {
        if !self.net.carry(self.id, peer).await {
            return None;
        }
        let process = self.repairs.processes.lock().get(&peer)?.upgrade();
        let answer = answer(&*process?)?;
        self.net.carry(peer, self.id).await.then(|| answer.into())
    }

    async fn fetch(&self, request: &[u8]) -> Vec<(u64, Bytes)> {
        let mut answers = Vec::new();
        for peer in self.others.clone() {
            let answer = self.ask(peer, |process| process.answer(request)).await;
            answers.extend(answer.map(|answer| (peer, answer)));
        }
        answers
    }

    fn answer(&self, request: &[u8]) -> Option<Vec<u8>> {
        let find = |group| self.kept().into_iter().find(|(_, r)| r.group() == group);
        match Fetch::decode(request).ok()? {
            Fetch::Entries(wanted) if self.running.get().is_none() => {
                Some(self.salvage.get()?.answer(&wanted))
            }
            Fetch::Entries(wanted) => {
                let (_, raft) = find(wanted.group)?;
                Some(answer_entries(&raft, self.salvage.get(), &wanted))
            }
            Fetch::Messages { group, queue, seqs } => {
                Some(find(group)?.0.group.copies(queue, seqs).ok()?.encode())
            }
            Fetch::Report { .. } => None,
        }
    }

    /// Repairs the store, which does not open.
    pub(crate) async fn repair_store(&self, config: &LogStoreConfig) -> Result<(), String> {
        let id = self.id;
        if !self.repairs.sick.lock().contains(&id) {
            return Err("its disk was left alone".to_owned());
        }
        let journal = self.disk.content(&Path::new(CLUSTER_DIR).join("journal"));
        let identity = Identity {
            phase: Phase::Member,
            cluster: [1; 16],
            queue_groups: 1,
            node: id,
            incarnation: id,
            name: NodeName::parse("node@host").map_err(|e| e.to_string())?,
            journal: journal
                .and_then(|uuid| uuid.try_into().ok())
                .ok_or("no uuid")?,
        };
        let opened = Salvage::open(config, Arc::new(self.disk.clone()), &identity);
        let opened = opened.map_err(|e| e.to_string())?;
        let salvage = self.salvage.get_or_init(|| opened);
        while !salvage.requests().is_empty() {
            for (group, request) in salvage.requests() {
                let answers = self.fetch(&request).await.into_iter();
                let answers: Vec<Bytes> = answers.map(|(_, answer)| answer).collect();
                salvage.take(group, &answers, self.others.len());
            }
            NodeRuntime::sleep(ROUND / 5).await;
        }
        let salvaged = salvage.finish().map_err(|e| e.to_string())?;
        let (entries, cut) = (salvaged.entries, salvaged.cut);
        self.judge.note(format_args!(
            "node {id} repaired its store: fetched {entries} entries, cut {cut:?}"
        ));
        Ok(())
    }

    /// Opens the standing, and starts the task that keeps it.
    pub(crate) fn begin(self: &Arc<Self>, store: &Arc<LogStore>, recovered: &Recovered) {
        let dir = Path::new(CLUSTER_DIR);
        let _ = self.disk.create_dir_all(dir);
        let _ = store.raise_data_version(version::V3);
        let _ = store.journal().keep_watermark();
        self.disk
            .set_content(&dir.join("journal"), &store.journal().uuid());
        let standing = Standing::open(
            Arc::new(self.disk.clone()),
            dir,
            (self.id, self.id, self.boot),
            recovered.report.end,
            self.groups.iter().all(|group| recovered.has_raft(*group)),
        );
        let _ = self.running.set((standing, Arc::downgrade(store)));
        drop(NodeRuntime::spawn(Arc::clone(self).run()));
    }

    /// Subjects a group to the standing.
    pub(crate) fn guard(&self, raft: &Group) {
        if let Some((standing, _)) = self.running.get() {
            raft.guard(standing, || {});
        }
    }

    async fn run(self: Arc<Self>) {
        let Some((standing, store)) = self.standing() else {
            return;
        };
        while self.kept().len() < self.groups.len() {
            NodeRuntime::sleep(ROUND / 10).await;
        }
        let groups = self.kept();
        let members = groups.iter().map(|(_, raft)| (raft.group(), raft.member()));
        let members: Vec<_> = members.collect();
        loop {
            self.check(&standing);
            let _ = standing.unsaved().map(|unsaved| unsaved.save());
            join_all(self.others.iter().map(|peer| self.exchange(*peer))).await;
            self.check(&standing);
            for (kept, raft) in &groups {
                standing.review(raft, &self.others).await;
                self.fetch_entries(raft).await;
                self.fetch_messages(kept).await;
            }
            if standing.finish_recovery(&members, store.journal()) {
                self.judge
                    .note(format_args!("node {} votes again", self.id));
            }
            NodeRuntime::sleep(ROUND).await;
        }
    }

    fn check(&self, standing: &Standing) {
        let id = self.id;
        if standing.is_recovering() && self.repairs.recognised.lock().insert(id) {
            self.judge.note(format_args!("node {id} is recovering"));
            if !self.repairs.sick.lock().contains(&id) {
                self.judge.fail(format_args!(
                    "node {id} is recovering, but its disk was left alone"
                ));
            }
        }
    }

    async fn exchange(&self, peer: u64) -> Option<()> {
        let (standing, store) = self.standing()?;
        let request = standing.request(peer, store.journal())?;
        let answer = self.ask(peer, |process| {
            let (standing, store) = process.standing()?;
            let groups = process.kept();
            let reports = || groups.iter().map(|(_, raft)| Report::of(raft)).collect();
            let answer = standing.answer(self.id, &request, store.journal(), reports);
            answer.ok()
        });
        standing
            .answered(peer, &answer.await?, store.journal())
            .ok()
    }

    async fn fetch_entries(&self, raft: &Group) {
        let Some(unread) = Unread::take(raft) else {
            return;
        };
        let answers = self.fetch(&unread.request()).await;
        let (id, supplied) = (self.id, unread.supply(raft, &answers));
        self.judge.note(format_args!("node {id}: {supplied:?}"));
        match supplied {
            Supplied::PurgedBy(voter) => drop(raft.transfer_leader(voter).await),
            Supplied::Applied(index) => drop(raft.purge_for_snapshot(index).await),
            Supplied::NeedsRestart => raft.shutdown().await,
            Supplied::Entries(_) | Supplied::Nothing => {}
        }
    }

    /// This replica's answers for the queues in which it cannot read some live message.
    fn unreadable(&self, kept: &Kept) -> Vec<(QueueId, Copies)> {
        if !self.repairs.sick.lock().contains(&self.id) {
            return Vec::new();
        }
        let replica = kept.replica();
        let own = replica.queues().filter_map(|(queue, _)| {
            let own = kept.group.copies(queue, 0..Seq::MAX).ok()?;
            (!own.unreadable.is_empty()).then_some((queue, own))
        });
        own.collect()
    }

    async fn fetch_messages(&self, kept: &Kept) {
        let (id, group) = (self.id, kept.group.id());
        for (queue, own) in self.unreadable(kept) {
            let seqs = 0..own.end;
            let request = Fetch::Messages { group, queue, seqs }.encode();
            let answers = self.fetch(&request).await;
            let answers = answers.iter().filter_map(|(_, a)| Copies::decode(a).ok());
            let answers: Vec<Copies> = answers.collect();
            let restored = kept.group.restore_copies(queue, &own, &answers);
            self.judge.note(format_args!(
                "node {id} queue {queue}: fetched {restored:?}"
            ));
            let now_ms = self.host().map_or(0, |host| host.now_ms());
            kept.group
                .with_leading_machine(now_ms, |machine, _| machine.resume_all(now_ms));
        }
    }

    /// What this process has yet to repair.
    pub(super) fn ails(&self) -> Option<String> {
        let id = self.id;
        if self.standing().is_none_or(|(s, _)| s.is_recovering()) {
            return Some(format!("node {id} is recovering"));
        }
        let groups = self.kept();
        let mut unreadable = groups.iter().flat_map(|(kept, _)| self.unreadable(kept));
        let (queue, own) = unreadable.next()?;
        Some(format!(
            "node {id} cannot read {queue}:{:?}",
            own.unreadable
        ))
    }
}
