//! The file that holds a data directory's version. See `storage/FORMAT.md`, section 6.
//!
//! It looks like the checkpoint of a group that cannot exist, with the data version as its format
//! number. Release 0.1.0 reads all checkpoints before it changes anything, and so refuses the
//! directory with both numbers.

use std::io;
use std::path::{Path, PathBuf};

use leveret_bytes::GroupId;
use leveret_storage::checkpoint::CheckpointError;
use leveret_storage::disk::{Disk, small};

use super::{NEWEST, V1, Version};

/// The group number in the file's name.
pub(crate) const MARKER_GROUP: GroupId = GroupId::MAX;

const MAGIC: [u8; 8] = *b"LEVCHKP\n";
/// The size of a checkpoint's header.
const BYTES: usize = 80;

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join(format!("checkpoints/group-{MARKER_GROUP}.checkpoint"))
}

fn encode(version: Version) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &u32::from(version).to_le_bytes()].concat();
    bytes.resize(BYTES - 4, 0);
    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> io::Result<Version> {
    let version = bytes.get(MAGIC.len()..).and_then(<[u8]>::first_chunk);
    let version = version.map(|field| Version::from_le_bytes(*field));
    match version.filter(|version| *version >= V1 && encode(*version) == bytes) {
        Some(version) if version <= NEWEST => Ok(version),
        Some(version) => Err(io::Error::other(format!(
            "the data is at version {version}, and the newest version of this build is {NEWEST}. Start the release that wrote it, or a later one"
        ))),
        None => Err(io::Error::other(
            "the file that holds the data version is damaged. Copy it from a node at the same version",
        )),
    }
}

/// Reads the version of a data directory. A directory without the file is at version 1.
///
/// # Errors
/// The file cannot be read, is damaged, or has a version that this build does not support.
pub fn read(disk: &dyn Disk, data_dir: &Path) -> Result<Version, CheckpointError> {
    let path = path(data_dir);
    let version = small::read(disk, &path, BYTES)
        .and_then(|bytes| bytes.map_or(Ok(V1), |bytes| decode(&bytes)));
    version.map_err(|source| CheckpointError::Io {
        action: "open",
        path,
        source,
    })
}

/// Durably sets the version of a data directory whose `checkpoints` folder exists. Version 1 has no
/// file, so nothing is written for it.
///
/// # Errors
/// An I/O error. A crash then leaves either the previous version or the new one.
pub fn write(disk: &dyn Disk, data_dir: &Path, version: Version) -> Result<(), CheckpointError> {
    if version <= V1 {
        return Ok(());
    }
    let path = path(data_dir);
    small::replace(disk, &path, &encode(version)).map_err(|source| CheckpointError::Io {
        action: "write",
        path,
        source,
    })
}

#[cfg(test)]
mod tests {
    use leveret_storage::checkpoint;
    use leveret_storage::disk::sim::{Fault, SimDisk};

    use super::*;
    use crate::version::NEWEST;

    fn disk() -> SimDisk {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("d/checkpoints")).unwrap();
        disk
    }

    #[test]
    fn reader_of_format_1_refuses_the_file_with_both_versions() {
        let refused = checkpoint::decode(encode(NEWEST).into(), Path::new("f")).unwrap_err();
        assert!(matches!(
            refused,
            CheckpointError::UnsupportedVersion { found, .. } if found == u32::from(NEWEST)
        ));
    }

    #[test]
    fn newer_version_is_refused_with_both_versions() {
        let (disk, dir) = (disk(), Path::new("d"));
        write(&disk, dir, NEWEST + 1).unwrap();
        let text = read(&disk, dir).unwrap_err().to_string();
        let versions = format!(
            "at version {}, and the newest version of this build is {NEWEST}",
            NEWEST + 1
        );
        assert!(text.contains(&versions), "{text}");
    }

    #[test]
    fn every_flipped_bit_and_truncation_is_reported_as_damage() {
        let whole = encode(NEWEST);
        let is_damaged =
            |bytes: &[u8]| decode(bytes).is_err_and(|e| e.to_string().contains("damaged"));
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(is_damaged(&bytes), "bit {bit}");
        }
        assert!((0..whole.len()).all(|end| is_damaged(&whole[..end])));
    }

    #[test]
    fn power_cut_leaves_the_previous_or_the_new_version() {
        for cut in 1..10 {
            let (disk, dir) = (disk(), Path::new("d"));
            disk.fail(cut, Fault::PowerCut);
            let is_written = write(&disk, dir, NEWEST).is_ok();
            disk.crash(cut);
            let version = read(&disk, dir).unwrap();
            assert!(version == NEWEST || (version == V1 && !is_written));
        }
    }
}
