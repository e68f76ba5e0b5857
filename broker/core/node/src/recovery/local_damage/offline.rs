//! `leveret check`: examines the data directory of a stopped node, and repairs it by giving up what
//! cannot be read.

pub(crate) mod member;
mod replay;

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use leveret_bytes::{GroupId, Location};
use leveret_cluster::{METADATA_GROUP, Replica};
use leveret_replication::verify::verify_checkpoint;
use leveret_stats::Loss;
use leveret_storage::checkpoint::{self, Checkpoint, CheckpointError, Covers};
use leveret_storage::disk::{DirLock, Disk, HostDisk};
use leveret_storage::offline::{Covered, survey};

use super::ledger::Ledger;
use crate::recovery::journal_replay::Recovery;

/// The checkpoint name of the file that holds the data version.
pub(super) const VERSION_CHECKPOINT: &str = "group-4294967295";

type Error = Box<dyn std::error::Error + Send + Sync>;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing is damaged.
    Intact,
    /// There is damage, and nothing was changed.
    Damaged,
    /// The directory was repaired, or a member's next start may repair it.
    Repaired,
}

/// The checkpoints of a data directory.
#[derive(Default)]
struct Checkpoints {
    /// The intact ones of groups, the metadata's first.
    intact: Vec<Checkpoint>,
    /// The groups whose checkpoint is damaged, each with the error.
    damaged: Vec<(GroupId, String)>,
}

impl Checkpoints {
    fn read(disk: &dyn Disk, dir: &Path) -> Result<Checkpoints, Error> {
        let mut all = Checkpoints::default();
        for name in checkpoint::list(disk, dir)? {
            let group = name
                .strip_prefix("group-")
                .and_then(|id| id.parse().map(GroupId).ok());
            let Some(group) = group.filter(|_| name != VERSION_CHECKPOINT) else {
                continue;
            };
            let read = checkpoint::read(disk, dir, &name).and_then(|found| {
                let verified = found
                    .iter()
                    .try_for_each(|c| verify_checkpoint(disk, dir, c));
                verified.map(|()| found)
            });
            match read {
                Ok(found) => all.intact.extend(found),
                Err(error @ CheckpointError::Io { action: "open", .. }) => return Err(error.into()),
                Err(error) => all.damaged.push((group, error.to_string())),
            }
        }
        all.intact.sort_by_key(|found| found.covers.group);
        Ok(all)
    }

    /// Adds the checkpoints that a standalone node must have had to the damaged ones.
    fn add_missing(&mut self, oldest: Location) -> Result<(), Error> {
        let mut recovery = Recovery::default();
        match self.intact.first() {
            Some(first) if first.covers.group == METADATA_GROUP => {
                recovery.restore(METADATA_GROUP, &first.data)?;
            }
            Some(_) if oldest.segment() > 1 => recovery.missing.extend([METADATA_GROUP]),
            _ => {}
        }
        let intact = self.intact.iter().map(|found| found.covers.group);
        for group in intact.chain(self.damaged.iter().map(|(group, _)| *group)) {
            recovery.missing.remove(&group);
        }
        let missing = |group| (group, format!("no file group-{group}.checkpoint"));
        self.damaged
            .extend(recovery.missing.into_iter().map(missing));
        Ok(())
    }

    /// Where replay starts once the damaged checkpoints are given up. Their groups are rebuilt from
    /// `oldest`, the start of the journal's last unbroken sequence of segments.
    fn covered(&self, oldest: Location) -> Covered {
        let covers = self.intact.iter().map(|found| found.covers);
        let has_metadata = covers.clone().any(|c| c.group == METADATA_GROUP);
        let locations = covers.clone().map(|c| c.location);
        let rebuilt = self.damaged.iter().map(|_| oldest);
        let from = locations.clone().chain(rebuilt).min();
        Covered {
            uuid: covers.map(|c| c.journal).next(),
            from: from.filter(|_| has_metadata).unwrap_or_default(),
            end: locations.max().unwrap_or_default(),
        }
    }
}

fn lock(disk: &dyn Disk, data_dir: &Path, name: &str) -> Result<Box<dyn DirLock>, Error> {
    disk.lock(&data_dir.join(name)).map_err(|error| {
        let dir = data_dir.display();
        Error::from(match error.kind() {
            io::ErrorKind::WouldBlock => format!(
                "{dir} is in use by a running node. Stop it, or run `leveret ctl scrub` instead"
            ),
            io::ErrorKind::NotFound => format!("{dir} is not a data directory: it has no {name}"),
            _ => format!("cannot lock {dir}: {error}"),
        })
    })
}

/// The start of the last unbroken sequence of segments.
fn oldest_unbroken(disk: &dyn Disk, journal: &Path) -> io::Result<Location> {
    let names = disk.list(journal)?;
    let ids = names
        .iter()
        .filter_map(|n| n.strip_suffix(".journal")?.parse().ok());
    let mut ids: Vec<u32> = ids.collect();
    ids.sort_unstable();
    let last = ids
        .chunk_by(|a, b| a.checked_add(1) == Some(*b))
        .next_back();
    Ok(Location::new(last.map_or(1, |ids| ids[0]), 0))
}

/// Checks `data_dir` and writes the findings to `out`. If damage keeps the node from
/// starting, it lists what a repair gives up, and repairs if `confirm` then returns `true`.
///
/// # Errors
/// The directory is in use, is of a newer version or cannot be read, or the repair fails.
pub fn check(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    out: &mut dyn Write,
    confirm: &mut dyn FnMut() -> bool,
) -> Result<Verdict, Error> {
    let checkpoints_lock = lock(&**disk, data_dir, "checkpoints")?;
    let _journal_lock = lock(&**disk, data_dir, "journal")?;
    leveret_cluster::version::read(&**disk, data_dir)?;
    let journal = data_dir.join("journal");
    let mut checkpoints = Checkpoints::read(&**disk, &data_dir.join("checkpoints"))?;
    let oldest = oldest_unbroken(&**disk, &journal)?;
    let is_member = disk.open(&data_dir.join("cluster/identity")).is_ok();
    if !is_member {
        checkpoints.add_missing(oldest)?;
    }
    let mut covered = checkpoints.covered(oldest);
    let is_metadata_lost = checkpoints
        .damaged
        .iter()
        .any(|(g, _)| *g == METADATA_GROUP);
    if is_metadata_lost {
        covered.from = oldest;
    }
    let mut survey = survey(&**disk, &journal, covered)?;
    let (segments, bytes) = (survey.segments.len(), survey.bytes);
    writeln!(out, "Read {bytes} bytes in {segments} segments.")?;
    for (group, error) in &checkpoints.damaged {
        writeln!(out, "Found {error} (the checkpoint of group {group})")?;
    }
    for range in &survey.damage {
        let group = range.group.map(|id| format!(" (a record of group {id})"));
        writeln!(out, "Found {}{}", range.damage, group.unwrap_or_default())?;
    }
    let is_damaged = !survey.damage.is_empty() || !checkpoints.damaged.is_empty();
    if is_member && is_damaged {
        drop(checkpoints_lock);
        return member::check(disk, data_dir, out, confirm);
    }
    if is_metadata_lost && oldest.segment() > 1 {
        writeln!(
            out,
            "The definitions of all queues, exchanges and users are lost, and the journal does \
             not reach back far enough to rebuild them. Restore a backup into a new node."
        )?;
        return Ok(Verdict::Damaged);
    }
    let effects = if is_member {
        replay::Effects::default()
    } else {
        replay::run(data_dir, &checkpoints, &mut survey, covered.from)?
    };
    let ledger = Ledger::open(Arc::clone(disk), data_dir);
    list(out, "Losses that are not acknowledged:", &ledger.losses())?;
    let heading = "The node sets these messages aside when it reads or scrubs them:";
    list(out, heading, &effects.set_aside)?;
    if !is_damaged && effects.set_aside.is_empty() {
        writeln!(out, "No damage.")?;
        return Ok(Verdict::Intact);
    }
    let is_blocked = survey.damage.iter().any(|r| survey.blocks_replay(r));
    if !is_blocked && checkpoints.damaged.is_empty() {
        writeln!(out, "The node starts without a repair.")?;
        return Ok(Verdict::Damaged);
    }
    writeln!(out, "The node does not start with this damage.")?;
    list(out, "A repair gives up:", &effects.given_up)?;
    if effects.given_up.is_empty() {
        writeln!(out, "A repair gives up no data.")?;
    }
    if !is_confirmed(out, data_dir, confirm)? {
        return Ok(Verdict::Damaged);
    }
    ledger.add(
        &effects.given_up,
        crate::base::clock::Clock::default().now_ms(),
    )?;
    // A time long ago makes the node scrub as soon as it has started.
    ledger.set_last_scrub(1);
    let overwritten = survey.damage.iter().filter(|r| survey.blocks_replay(r));
    overwritten.for_each(|range| ledger.keep_copy(range));
    survey.patch()?;
    for (group, _) in &checkpoints.damaged {
        give_up_checkpoint(&**disk, data_dir, *group, survey.uuid(), oldest)?;
    }
    writeln!(
        out,
        "Repaired. Start the node, and run `leveret ctl check_damage`."
    )?;
    Ok(Verdict::Repaired)
}

/// [`check`] on the real file system.
///
/// # Errors
/// As for [`check`].
pub fn check_dir(
    data_dir: &Path,
    out: &mut dyn Write,
    confirm: &mut dyn FnMut() -> bool,
) -> Result<Verdict, Error> {
    let disk: Arc<dyn Disk> = Arc::new(HostDisk);
    check(&disk, data_dir, out, confirm)
}

/// Asks whether to repair, and says how to if the answer is no.
fn is_confirmed(
    out: &mut dyn Write,
    data_dir: &Path,
    confirm: &mut dyn FnMut() -> bool,
) -> io::Result<bool> {
    out.flush()?;
    let is_confirmed = confirm();
    if !is_confirmed {
        writeln!(
            out,
            "Nothing was changed. To repair, copy the directory and run\n\
             `leveret check --repair {}`. Add --yes if there is no terminal.",
            data_dir.display()
        )?;
    }
    Ok(is_confirmed)
}

fn list(out: &mut dyn Write, heading: &str, losses: &[Loss]) -> io::Result<()> {
    if !losses.is_empty() {
        writeln!(out, "{heading}")?;
    }
    losses.iter().try_for_each(|loss| writeln!(out, "  {loss}"))
}

/// Makes the next start rebuild a group from the journal.
fn give_up_checkpoint(
    disk: &dyn Disk,
    data_dir: &Path,
    group: GroupId,
    journal: [u8; 16],
    location: Location,
) -> Result<(), CheckpointError> {
    let (dir, name) = (data_dir.join("checkpoints"), format!("group-{group}"));
    if group == METADATA_GROUP {
        return checkpoint::remove(disk, &dir, &name);
    }
    let covers = Covers {
        journal,
        location,
        group,
        index: 0,
        term: 0,
    };
    let empty = leveret_queue::checkpoint::encode(&[]);
    checkpoint::write(disk, &dir, &name, &covers, &empty)
}
