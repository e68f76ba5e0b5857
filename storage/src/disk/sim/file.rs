//! The handles of a simulated file.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::SimDisk;
use super::inode::{Keep, Random};
use super::state::{Node, Operation};
use crate::disk::{Advice, DiskFile, Mapping};

pub(super) struct SimFile {
    pub(super) disk: SimDisk,
    pub(super) node: Node,
    pub(super) boot: u64,
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.node.lock().current.len() as u64)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.state.lock().step(self.boot, Operation::Other)?;
        self.node.lock().resize(len as usize);
        Ok(())
    }

    fn allocate(&self, len: u64) -> io::Result<bool> {
        let mut state = self.disk.state.lock();
        let grows = len.saturating_sub(self.node.lock().current.len() as u64);
        if grows > state.available() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.step(self.boot, Operation::Other)?;
        self.node.lock().resize(len as usize);
        Ok(true)
    }

    fn write_all_at(&self, buffers: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        let parts: Vec<&[u8]> = buffers.iter().map(|buffer| &**buffer).collect();
        let bytes = parts.concat();
        let mut state = self.disk.state.lock();
        let offset = offset as usize;
        let len = self.node.lock().current.len();
        let grows = (offset + bytes.len()).saturating_sub(len) as u64;
        if state.copies_on_write {
            if bytes.len() as u64 > state.available() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let mut node = self.node.lock();
            if grows == 0 {
                node.copied = node.copied.max(offset + bytes.len());
            }
        }
        let outcome = if grows > state.available() {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            state.step_on(self.boot, Operation::Write, &self.node)
        };
        if outcome.is_err() && self.boot == state.boot && bytes.len() <= len.saturating_sub(offset)
        {
            // Write a prefix of random length, seeded by the operation count.
            let part = Random(state.operations).below(bytes.len() + 1);
            self.node.lock().write(&bytes[..part], offset);
        } else if outcome.is_ok() {
            self.node.lock().write(&bytes, offset);
        }
        outcome
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let node = self.node.lock();
        let start = offset as usize;
        node.check_readable(start..start + buffer.len())?;
        let part = node.current.get(start..start + buffer.len());
        buffer.copy_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let outcome = state.step_on(self.boot, Operation::Sync, &self.node);
        let mut node = self.node.lock();
        match &outcome {
            Ok(()) => node.sync(),
            // After a power cut, `crash` decides which writes survive.
            Err(_) if state.power_cut || self.boot != state.boot => {}
            Err(_) => node.settle(&mut Random(state.operations), Keep::Share(128)),
        }
        outcome
    }

    fn overwrite_in_place(&self) -> bool {
        !self.disk.state.lock().copies_on_write
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        if len > self.len()? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Arc::new(SimMapping {
            node: Arc::clone(&self.node),
        }))
    }
}

struct SimMapping {
    node: Node,
}

impl Mapping for SimMapping {
    fn slice(&self, range: Range<usize>) -> Option<Bytes> {
        self.node
            .lock()
            .current
            .get(range)
            .map(Bytes::copy_from_slice)
    }

    fn advise(&self, range: Range<usize>, advice: Advice) -> io::Result<()> {
        match advice {
            Advice::Populate => self.node.lock().check_readable(range),
            _ => Ok(()),
        }
    }

    fn in_use(&self) -> bool {
        false
    }
}
