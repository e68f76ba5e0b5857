//! Detects a possible power cut since the node's last run, and derives the log epoch from it.
//!
//! Unsynced journal writes survive a process crash, but not a host crash. A non-durable group
//! acknowledges entries once they are written, so after a power cut its log may lack acknowledged
//! entries. The node must not vote with such a log. It rejoins as a new member, with an empty log
//! and the next log epoch.
//!
//! The file `power` in the node's cluster directory holds the host's boot id (new at each reboot),
//! the log epoch, and whether the last run ended with everything synced:
//!
//! ```text
//! epoch u16 | clean u8 | length u8 | boot id | CRC-32C of all before u32      little-endian
//! ```
//!
//! The file is replaced atomically before anything is written under its epoch. The epoch rises if
//! the boot id changed without a clean shutdown. A copy of the directory on another host also sees
//! a changed boot id.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_storage::disk::{Disk, small};

const FILE: &str = "power";
/// The file that `small::prepare` writes for `FILE`.
const PREPARED_FILE: &str = "power-new";
/// Maximum length of a boot id. The kernel's has 36 bytes.
pub(crate) const BOOT_ID_MAX: usize = 64;
const HEAD: usize = 4;
const CRC: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Kept {
    epoch: u16,
    clean: bool,
    boot_id: Vec<u8>,
}

impl Kept {
    fn shows_power_cut(&self, boot_id: &[u8]) -> bool {
        !self.clean && (boot_id.is_empty() || self.boot_id != boot_id)
    }
}

fn truncated(boot_id: &[u8]) -> &[u8] {
    boot_id.get(..BOOT_ID_MAX).unwrap_or(boot_id)
}

/// Whether the file in `dir` proves that [`Power::open`] will start a new log epoch.
pub(crate) fn starts_new_epoch(disk: &dyn Disk, dir: &Path, boot_id: &[u8]) -> bool {
    let kept = read(disk, &dir.join(FILE)).ok().flatten();
    kept.is_some_and(|kept| kept.shows_power_cut(truncated(boot_id)))
}

/// The log epoch of this run, and whether a power cut may have preceded it.
pub struct Power {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    epoch: u16,
    lost: bool,
}

impl std::fmt::Debug for Power {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Power(epoch {}, lost: {})", self.epoch, self.lost)
    }
}

impl Power {
    /// Reads the previous run's state and durably records this run's. `boot_id` is the host's; an
    /// empty one is unknown and never matches. `found` is the highest epoch of any local log.
    ///
    /// # Errors
    /// I/O fails, the file is damaged, or log epochs are exhausted.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        boot_id: &[u8],
        found: Option<u16>,
    ) -> io::Result<Power> {
        let boot_id = truncated(boot_id);
        let kept = read(&*disk, &dir.join(FILE))?;
        let lost = match &kept {
            Some(kept) => kept.shows_power_cut(boot_id),
            // Without the file, existing logs may be incomplete.
            None => found.is_some(),
        };
        let last = kept.as_ref().map_or(0, |kept| kept.epoch);
        let last = last.max(found.unwrap_or(0));
        let epoch = if lost {
            last.checked_add(1).ok_or_else(|| {
                io::Error::other("the log epoch in the file `power` is at its maximum")
            })?
        } else {
            last
        };
        let now = Kept {
            epoch,
            clean: false,
            boot_id: boot_id.to_vec(),
        };
        let path = dir.join(FILE);
        small::replace(&*disk, &path, &encode(&now))?;
        // Prepare the clean-shutdown file now, because the disk may be full at shutdown.
        let ended = Kept { clean: true, ..now };
        small::prepare(&*disk, &path, &encode(&ended))?;
        Ok(Power {
            disk,
            path,
            epoch,
            lost,
        })
    }

    /// Records a clean shutdown in epoch 0, for logs that were created and synced before the node's
    /// first start as a member.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn create_clean(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let kept = Kept {
            epoch: 0,
            clean: true,
            boot_id: Vec::new(),
        };
        small::replace(disk, &dir.join(FILE), &encode(&kept))
    }

    /// Makes the next start use the epoch after `known`. The cluster knows this node under `known`,
    /// but its data directory is an older copy with an earlier epoch.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn skip_past(&self, known: u16) -> io::Result<()> {
        let kept = Kept {
            epoch: known,
            clean: false,
            boot_id: Vec::new(),
        };
        small::replace(&*self.disk, &self.path, &encode(&kept))?;
        small::prepare(&*self.disk, &self.path, &encode(&kept))
    }

    /// The epoch of this node's non-durable logs.
    pub fn epoch(&self) -> u16 {
        self.epoch
    }

    /// Whether the non-durable logs may have lost their tail since the last run.
    pub fn lost(&self) -> bool {
        self.lost
    }

    /// Records a clean shutdown. Call it once, after the process has synced its last write.
    ///
    /// # Errors
    /// An I/O error, or the prepared file is damaged. The next start then decides by the boot id.
    pub fn end_clean(&self) -> io::Result<()> {
        // The prepared file is as old as the process. If damaged, it would prevent the next start.
        read(&*self.disk, &self.path.with_file_name(PREPARED_FILE))?;
        small::put(&*self.disk, &self.path)
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Kept>> {
    let Some(bytes) = small::read(disk, path, HEAD + BOOT_ID_MAX + CRC)? else {
        return Ok(None);
    };
    let name = path.file_name().unwrap_or_default().display();
    let damaged = || io::Error::other(format!("the file `{name}` is damaged"));
    decode(&bytes).map(Some).ok_or_else(damaged)
}

fn encode(kept: &Kept) -> Vec<u8> {
    let mut out = kept.epoch.to_le_bytes().to_vec();
    out.push(u8::from(kept.clean));
    out.push(kept.boot_id.len() as u8);
    out.extend_from_slice(&kept.boot_id);
    out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> Option<Kept> {
    let (content, crc) = bytes.split_last_chunk::<CRC>()?;
    if *crc != crc32c::crc32c(content).to_le_bytes() {
        return None;
    }
    let (head, boot_id) = content.split_first_chunk::<HEAD>()?;
    let [low, high, clean, length] = *head;
    (boot_id.len() == usize::from(length)).then(|| Kept {
        epoch: u16::from_le_bytes([low, high]),
        clean: clean == 1,
        boot_id: boot_id.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::{Fault, SimDisk};

    use super::*;

    fn open(disk: &SimDisk, boot_id: &str, found: Option<u16>) -> Power {
        let disk = Arc::new(disk.clone());
        Power::open(disk, Path::new("d"), boot_id.as_bytes(), found).unwrap()
    }

    #[test]
    fn epoch_rises_only_after_host_reboot() {
        let disk = SimDisk::new();
        let epochs = ["a", "a", "b", "b", "a"].map(|boot_id| open(&disk, boot_id, None).epoch());
        assert_eq!(epochs, [0, 0, 1, 1, 2]);
        // An unknown boot id always counts as a reboot.
        assert_eq!(["", ""].map(|id| open(&disk, id, None).epoch()), [3, 4]);
    }

    #[test]
    fn clean_shutdown_covers_one_reboot() {
        let disk = SimDisk::new();
        open(&disk, "a", None).end_clean().unwrap();
        assert!(!open(&disk, "b", Some(0)).lost());
        assert!(open(&disk, "c", Some(0)).lost());
    }

    /// If a majority failed to record it, non-durable queues would lose all their messages.
    #[test]
    fn clean_shutdown_is_recorded_on_full_disk() {
        let disk = SimDisk::new();
        let power = open(&disk, "a", None);
        disk.set_capacity(0);
        power.end_clean().unwrap();
        disk.set_capacity(1 << 20);
        assert!(!open(&disk, "b", Some(0)).lost());
    }

    #[test]
    fn logs_without_the_file_are_not_trusted() {
        assert_eq!(open(&SimDisk::new(), "a", Some(7)).epoch(), 8);
        assert_eq!(open(&SimDisk::new(), "a", None).epoch(), 0);
    }

    #[test]
    fn damage_is_refused() {
        let disk = SimDisk::new();
        open(&disk, "a", None);
        disk.flip_bit(&Path::new("d").join(FILE), 9);
        let again = Power::open(Arc::new(disk), Path::new("d"), b"a", None);
        assert!(again.unwrap_err().to_string().contains("damaged"));
    }

    #[test]
    fn damaged_shutdown_record_does_not_replace_the_intact_file() {
        let disk = SimDisk::new();
        let power = open(&disk, "a", None);
        disk.flip_bit(&Path::new("d").join(PREPARED_FILE), 9);
        assert!(power.end_clean().is_err());
        assert!(!open(&disk, "a", Some(0)).lost());
    }

    #[test]
    fn epoch_is_not_reused_after_power_cut() {
        for cut in 1.. {
            let disk = SimDisk::new();
            let first = open(&disk, "a", None).epoch();
            disk.fail(cut, Fault::PowerCut);
            let shared: Arc<dyn Disk> = Arc::new(disk.clone());
            let second = Power::open(shared, Path::new("d"), b"b", None).map(|p| p.epoch());
            let whole = !disk.power_is_cut();
            disk.crash(cut);
            let third = open(&disk, "c", None).epoch();
            assert!(third > second.unwrap_or(first));
            if whole {
                break;
            }
        }
    }
}
