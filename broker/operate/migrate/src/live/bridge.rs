//! The bridge of one virtual host. Each round lists both sides, finds the consumers, makes the
//! planned changes and tells the links which queues to forward.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_amqp_codec::method::QueueDeclare;
use leveret_client::amqp::{Closed, short};
use tokio::time::{Instant, sleep};

use super::broker::Broker;
use super::control::Control;
use super::copier::Copier;
use super::link::{Forwarded, Link};
use super::listing::{Listing, Object, binding_method};
use super::pins::{self, Usage};
use super::plan::{Change, Paired, Served, View, record};
use super::report::Report;
use super::spares::{Round, Spares};
use super::{NEW, OLD, STATISTICS_LAG};
use crate::queues::OWN_PREFIX;
use crate::state::State;

/// An exclusive queue at the destination. Two bridges would take each other for consumers and pass
/// messages back and forth.
pub const LOCK: &str = "leveret-migrate.lock";
/// The time that the destination may take to release the lock of a killed bridge.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a queue is asked for its consumers after a change. Asking always would be
/// slow, and no queue would ever expire.
const WATCH: Duration = STATISTICS_LAG;
/// The delay before a removal, in which a client may declare the object again, and before the
/// retry of a refused change.
const DELAY: Duration = Duration::from_secs(5);
/// The rounds before a stop: one updates the links' counts, and two count the surplus copies.
const STOP_ROUNDS: usize = 3;
/// The pause between those rounds.
const STOP_PAUSE: Duration = Duration::from_millis(50);

/// For each side of a queue that exists: its listed consumers, and those of the bridge.
type Signs = [Option<(Option<u64>, Option<u32>)>; 2];

pub struct Bridge {
    pub vhost: String,
    brokers: [Rc<Broker>; 2],
    pub controls: [Control; 2],
    /// The link that consumes on each side.
    pub links: [Link; 2],
    pub copier: Copier,
    pub report: Rc<Report>,
    served: Served,
    /// The last signs of each queue, and when they changed.
    signs: BTreeMap<String, (Signs, Instant)>,
    paired: Paired,
    usage: Usage,
    spares: Spares,
    /// The bridge runs its last rounds.
    stops: bool,
    /// For each side, the time at which a delayed change is due.
    delayed: [BTreeMap<String, Instant>; 2],
}

impl Bridge {
    pub fn start(vhost: &str, brokers: &[Rc<Broker>; 2], report: &Rc<Report>) -> Bridge {
        Bridge {
            vhost: vhost.to_owned(),
            brokers: brokers.clone(),
            controls: brokers
                .clone()
                .map(|it| Control::start(it, vhost.to_owned())),
            links: [OLD, NEW]
                .map(|side| Link::start(vhost, &brokers[side], &brokers[1 - side], report)),
            copier: Copier::start(vhost, brokers, report),
            report: report.clone(),
            served: Served::new(),
            signs: BTreeMap::new(),
            paired: Paired::default(),
            usage: Usage::default(),
            spares: Spares::default(),
            stops: false,
            delayed: Default::default(),
        }
    }

    pub fn error(&self, why: impl std::fmt::Display) -> String {
        format!("virtual host {}: {why}", self.vhost)
    }

    /// Takes or keeps the lock. Returns false if another bridge has it.
    async fn lock(&self) -> Result<bool, String> {
        let queue = short(LOCK).map_err(|why| self.error(why))?;
        match self.controls[NEW]
            .call(QueueDeclare {
                queue,
                exclusive: true,
                ..Default::default()
            })
            .await
        {
            Ok(_) => Ok(true),
            Err(why) if why.is(ReplyCode::ResourceLocked) => Ok(false),
            Err(why) => Err(self.error(why)),
        }
    }

    /// Checks that both sides admit the user, that they differ, and that no other bridge runs.
    pub async fn check(&self) -> Result<(), String> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while !self.lock().await? {
            if Instant::now() >= deadline {
                return Err(
                    self.error("another `leveret migrate --live` is running; stop it first")
                );
            }
            sleep(LOCK_TIMEOUT / 30).await;
        }
        match self.controls[OLD].counts(LOCK).await {
            Ok(None) => Ok(()),
            Err(why) if !why.is(ReplyCode::ResourceLocked) => Err(self.error(why)),
            _ => Err(
                "--from and --to lead to the same broker, or another bridge leads to the source"
                    .to_owned(),
            ),
        }
    }

    pub async fn list(&self) -> Result<[Listing; 2], String> {
        let fetch = |side: usize| Listing::fetch(&self.brokers[side], &self.vhost);
        tokio::try_join!(fetch(OLD), fetch(NEW)).map(Into::into)
    }

    /// Describes the queues that clients consume at the source.
    pub fn old_consumers(&self) -> impl Iterator<Item = String> {
        let served = self.served.iter().filter(|(_, served)| served[OLD]);
        served.map(|(name, _)| format!("a consumer of {name} (virtual host {})", self.vhost))
    }

    /// Returns whether every listed object has been copied or reported, and both links are
    /// connected. After an error the links continue with the queues that they have.
    pub async fn round(&mut self, state: &mut State, finishes: bool) -> Result<bool, String> {
        if !self.lock().await? {
            for link in &self.links {
                link.forward(Forwarded::default());
            }
            return Err(self.error("another connection holds the lock of the bridge"));
        }
        let mut sides = self.list().await?;
        self.find_consumers(&sides)
            .await
            .map_err(|why| self.error(why))?;
        let copied = &self.copier.choose(&sides).await?;
        let view = View {
            sides: &sides,
            served: &self.served,
            copied,
            finishes,
        };
        let mut created = state.created(&self.vhost);
        self.copier.record(&mut created.copies, &sides[OLD]);
        view.update(&mut self.paired, &mut created);
        let changes = [OLD, NEW].map(|side| view.changes(side, &self.paired, &created));
        for (side, changes) in changes.iter().enumerate() {
            record(side, changes, &mut created);
        }
        state.set_created(&self.vhost, &created)?;
        for (side, changes) in changes.into_iter().enumerate() {
            self.apply(side, changes, &mut sides[side])
                .await
                .map_err(|why| self.error(why))?;
        }
        let view = View {
            sides: &sides,
            served: &self.served,
            copied,
            finishes,
        };
        view.update(&mut self.paired, &mut created);
        let mut forwarded = [OLD, NEW].map(|side| view.forwarded(side));
        let is_protected = self.protect(&mut sides).await;
        for name in &self.spares.anchors {
            forwarded[OLD].polled.remove(name);
            forwarded[OLD].consumed.insert(name.clone());
        }
        for (link, queues) in self.links.iter().zip(forwarded) {
            link.forward(queues);
        }
        created.queues[OLD].extend(self.spares.renewed.drain(..));
        state.set_created(&self.vhost, &created)?;
        Ok(is_protected.map_err(|why| self.error(why))?
            && self.links.iter().all(Link::is_connected))
    }

    /// Whether the source would delete a queue if the bridge disconnected now.
    pub fn is_last_consumer(&self) -> bool {
        let is_served = |name| self.served.get(name).is_some_and(|served| served[OLD]);
        !self.spares.anchors.iter().all(is_served)
    }

    /// Runs rounds until the anchored queues are renewed and the spares are trimmed.
    pub async fn prepare_stop(&mut self, state: &mut State) {
        self.stops = true;
        let mut rounds = 0;
        while self.spares.is_active && (rounds < STOP_ROUNDS || self.is_last_consumer()) {
            // The statistics may not show yet that the last client has left.
            self.signs
                .retain(|name, _| !self.spares.anchors.contains(name));
            if self.round(state, false).await.is_err() {
                return;
            }
            rounds += 1;
            sleep(STOP_PAUSE).await;
        }
    }

    /// Keeps both brokers from dropping the messages of auto-delete and expiring queues that are in
    /// use. Returns whether that is complete, apart from reported refusals.
    async fn protect(&mut self, sides: &mut [Listing; 2]) -> Result<bool, Closed> {
        let in_use = self.usage.update(sides, &self.served);
        for side in [NEW, OLD] {
            self.pin(side, &mut sides[side], &in_use).await?;
        }
        if sides[NEW].obeys_pins == Some(false) && !in_use.is_empty() {
            self.report.warn(self.error("the destination can delete auto-delete and expiring queues whose consumers are at the source; upgrade it to Leveret 0.5.0"));
        }
        if sides[OLD].obeys_pins != Some(false) {
            self.spares = Spares::default();
            return Ok(true);
        }
        let round = Round {
            vhost: &self.vhost,
            brokers: &self.brokers,
            control: &self.controls[OLD],
            link: &self.links[OLD],
            report: &self.report,
            sides,
            served: &self.served,
            in_use: &in_use,
            stops: self.stops,
        };
        Ok(self.spares.round(&round).await)
    }

    /// Pins exactly the queues `in_use` on one side, if it obeys pins.
    async fn pin(
        &self,
        side: usize,
        listing: &mut Listing,
        in_use: &BTreeSet<String>,
    ) -> Result<(), Closed> {
        let (control, broker) = (&self.controls[side], &self.brokers[side]);
        let report_refusal = |result| match result {
            Err(why @ Closed::Refused(..)) => {
                let role = broker.role;
                self.report.warn(self.error(format!("cannot pin or release an auto-delete or expiring queue at the {role}: {why}; retrying")));
                Ok(())
            }
            result => result,
        };
        if listing.obeys_pins.is_none() && !in_use.is_empty() {
            if let refused @ Err(_) = pins::declare_exchange(control).await {
                return report_refusal(refused);
            }
            let listed = Listing::fetch(broker, &self.vhost).await;
            listing.obeys_pins = listed.map_err(Closed::Lost)?.obeys_pins;
        }
        if listing.obeys_pins == Some(true) {
            let changed = in_use.symmetric_difference(&listing.pinned);
            for name in changed.filter(|name| listing.queues.contains_key(*name)) {
                report_refusal(pins::set_pinned(control, name, in_use.contains(name)).await)?;
            }
        }
        Ok(())
    }

    /// Updates `served`. The listings only tell which queues are worth asking.
    async fn find_consumers(&mut self, sides: &[Listing; 2]) -> Result<(), Closed> {
        let all = || {
            sides
                .iter()
                .flat_map(|it| &it.queues)
                .filter(|(name, _)| !name.starts_with(OWN_PREFIX))
        };
        let mut names: BTreeSet<_> = all().map(|(name, _)| name).collect();
        for (name, queue) in all() {
            if let Some(why) = queue.why_not_bridged() {
                names.remove(name);
                self.report.warn(self.error(format!("queue {name} is not bridged, as {why}; move its publishers and consumers together")));
            }
        }
        self.served.retain(|name, _| names.contains(name));
        self.signs.retain(|name, _| names.contains(name));
        for name in names {
            let queues = [OLD, NEW].map(|side| sides[side].queues.get(name));
            let mut served = *self.served.entry(name.clone()).or_default();
            if queues.into_iter().flatten().any(Object::is_stream) {
                continue;
            }
            let signs = [OLD, NEW]
                .map(|side| Some((queues[side]?.consumers(), self.links[side].consumers(name))));
            let seen = self
                .signs
                .entry(name.clone())
                .or_insert((signs, Instant::now()));
            if seen.0 != signs {
                *seen = (signs, Instant::now());
            }
            let is_watched = seen.1.elapsed() < WATCH;
            for side in [OLD, NEW] {
                let Some((listed, own)) = signs[side] else {
                    served[side] = false;
                    continue;
                };
                let Some(own) = own else { continue };
                if !is_watched && listed.map(|all| all > u64::from(own)) == Some(served[side]) {
                    continue;
                }
                match self.controls[side].counts(name).await {
                    // The count may or may not include a consumer that the link has just changed.
                    Ok(_) if self.links[side].consumers(name) != Some(own) => {}
                    Ok(counts) => served[side] = counts.unwrap_or_default().consumers > own,
                    Err(lost @ Closed::Lost(_)) => return Err(lost),
                    Err(why) => {
                        served[side] = false;
                        self.report
                            .warn(self.error(format!("queue {name} is unavailable: {why}")));
                    }
                }
            }
            self.served.insert(name.clone(), served);
        }
        Ok(())
    }

    /// Makes the changes that are due, and adds the new queues and bindings to `listing`.
    async fn apply(
        &mut self,
        side: usize,
        changes: Vec<Change>,
        listing: &mut Listing,
    ) -> Result<(), Closed> {
        let delayed = std::mem::take(&mut self.delayed[side]);
        for change in changes {
            let (text, now) = (change.to_string(), Instant::now());
            let removes = matches!(change, Change::Delete(_) | Change::Unbind(_));
            let due = delayed.get(&text).copied().or(removes.then(|| now + DELAY));
            if let Some(due) = due.filter(|due| *due > now) {
                self.delayed[side].insert(text, due);
                continue;
            }
            match (self.make(side, &change).await, change) {
                (Ok(()), Change::Queue(queue)) => {
                    listing.queues.extend([(queue.name().to_owned(), queue)])
                }
                (Ok(()), Change::Bind(binding)) => listing.bindings.extend([binding]),
                (Ok(()), _) => {}
                (Err(lost @ Closed::Lost(_)), _) => return Err(lost),
                (Err(why), _) => {
                    let role = self.brokers[side].role;
                    self.report
                        .warn(self.error(format!("cannot {text} at the {role}: {why}; retrying")));
                    self.delayed[side].insert(text, now + DELAY);
                }
            }
        }
        Ok(())
    }

    async fn make(&self, side: usize, change: &Change) -> Result<(), Closed> {
        let method = match change {
            Change::Exchange(exchange) => exchange.declare_exchange()?,
            Change::Queue(queue) => queue.declare_queue()?,
            Change::Bind(binding) => binding_method(binding, true)?,
            Change::Unbind(binding) => binding_method(binding, false)?,
            Change::Delete(name) => {
                // A listing may be stale, or omit the queues of a node that is down.
                if self.controls[1 - side].counts(name).await?.is_none() {
                    self.controls[side]
                        .delete_if(name, |it| it.consumers == 0)
                        .await?;
                }
                return Ok(());
            }
        };
        self.controls[side].call(method).await.map(drop)
    }
}
