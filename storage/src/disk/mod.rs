//! The implementations of [`Disk`], through which a node accesses all of its data.
//!
//! [`HostDisk`] is the disk of the host that the caller runs on. Tests and simulated hosts use
//! [`sim::SimDisk`], which tracks written and durable bytes separately to simulate power cuts.

use std::io;
use std::path::Path;
use std::sync::Arc;

pub(crate) mod in_flight;
mod mapping;
mod real;
mod residency;
pub mod sim;
pub mod small;
#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux.rs")]
#[cfg_attr(
    any(not(target_os = "linux"), feature = "portable"),
    path = "portable.rs"
)]
mod system;

pub use leveret_host::disk::{Advice, DirLock, Disk, DiskFile, EntryKind, Mapping, Space};
pub(crate) use system::CORRUPT_FILE_SYSTEM;

/// The operating system's file system, or the disk of the simulated host that the thread has entered.
#[derive(Debug, Clone, Copy, Default)]
pub struct HostDisk;

macro_rules! delegate {
    ($($method:ident($($path:ident),*) -> $output:ty;)*) => {$(
        fn $method(&self, $($path: &Path),*) -> io::Result<$output> {
            let _call = in_flight::Call::begin();
            let simulated = leveret_host::disk::simulated();
            simulated.as_deref().unwrap_or(&real::OsDisk).$method($($path),*)
        }
    )*};
}

impl Disk for HostDisk {
    delegate! {
        create_dir_all(dir) -> ();
        list(dir) -> Vec<String>;
        list_with_links(dir) -> Vec<String>;
        kind(path) -> Option<EntryKind>;
        create(path) -> Arc<dyn DiskFile>;
        open(path) -> Arc<dyn DiskFile>;
        open_to_read(path) -> Arc<dyn DiskFile>;
        rename(from, to) -> ();
        remove(path) -> ();
        sync_dir(dir) -> ();
        space(dir) -> Space;
        lock(dir) -> Box<dyn DirLock>;
    }
}
