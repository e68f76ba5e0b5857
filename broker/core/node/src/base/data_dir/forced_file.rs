//! The file `cluster/alone`: the uuid of the cluster that `force_standalone_boot` creates.

use std::io;
use std::path::Path;

use leveret_cluster::wire::hello::ClusterId;
use leveret_storage::disk::{Disk, small};

pub(crate) const FILE: &str = "alone";

const FILE_BYTES: usize = 33;

/// Writes the uuid as hexadecimal digits and a newline. The file is replaced atomically, so it
/// needs no checksum.
pub(crate) fn write(disk: &dyn Disk, dir: &Path, cluster: &ClusterId) -> io::Result<()> {
    let text = format!("{:032x}\n", u128::from_be_bytes(*cluster));
    small::replace(disk, &dir.join(FILE), text.as_bytes())
}

pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<ClusterId>> {
    let Some(bytes) = small::read(disk, &dir.join(FILE), FILE_BYTES)? else {
        return Ok(None);
    };
    let text = std::str::from_utf8(&bytes)
        .ok()
        .and_then(|t| t.strip_suffix('\n'));
    let cluster = text.and_then(|digits| u128::from_str_radix(digits, 16).ok());
    match cluster {
        Some(cluster) if cluster > 0 && bytes.len() == FILE_BYTES => {
            Ok(Some(cluster.to_be_bytes()))
        }
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file `alone` is damaged",
        )),
    }
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn marker_file_round_trips_and_rejects_damage() {
        let (disk, dir) = (SimDisk::new(), Path::new("d"));
        disk.create_dir_all(dir).expect("no fault");
        assert!(read(&disk, dir).expect("no fault").is_none());
        for cluster in [[0xf7; 16], 1_u128.to_be_bytes()] {
            write(&disk, dir, &cluster).expect("no fault");
            assert_eq!(read(&disk, dir).expect("no fault"), Some(cluster));
        }
        for damaged in ["", "0\n", "12345678901234567890123456789012x"] {
            small::replace(&disk, &dir.join(FILE), damaged.as_bytes()).expect("no fault");
            assert!(read(&disk, dir).is_err(), "{damaged}");
        }
    }
}
