//! The keys of one queue, by name and by id.

use std::hash::{BuildHasher, Hasher, RandomState};

use fnv::FnvHasher;
use hashbrown::HashTable;

use super::Bucket;
use super::lanes::Lane;

/// A longer key is kept as this many bytes and a hash of the whole.
pub(super) const KEY_BYTES_MAX: usize = 255;
/// Keys are allocated in pages, so that a million of them are never copied at once.
const PAGE_KEYS: usize = 1024;

pub(super) type KeyId = u32;

/// The list of the index in which a key is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    /// None: it has no ready message.
    #[default]
    Idle,
    /// None: its ready messages wait for a settle.
    Blocked,
    /// It waits for its bucket until the time in [`Key::rank`].
    Throttled,
    /// Its next message has this priority, and may be delivered.
    Eligible(u8),
}

#[derive(Debug, Default)]
pub(super) struct Key {
    /// Empty for the messages without a key.
    pub name: Box<[u8]>,
    hash: u32,
    /// Identifies the key to other leaders.
    pub digest: u64,
    /// Its ready messages of priority 0.
    pub lane: Lane,
    pub ready: u32,
    /// The messages that count towards its concurrency.
    pub unsettled: u32,
    pub bucket: Bucket,
    pub status: Status,
    /// Its position in the list that `status` names.
    pub rank: u64,
    /// The highest priority of its requeued messages, which stay ahead of higher ones.
    pub requeued_priority: Option<u8>,
    /// The requeues since its last settle.
    pub requeues: u32,
    /// Since when it has been worked on without a settle, or 0.
    pub held_since_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    pages: Vec<Vec<Key>>,
    free: Vec<KeyId>,
    ids: HashTable<KeyId>,
    /// Clients choose the names, so the hash is seeded. No order depends on it.
    seed: RandomState,
    name_bytes: usize,
}

fn at(pages: &[Vec<Key>], id: KeyId) -> &Key {
    &pages[id as usize / PAGE_KEYS][id as usize % PAGE_KEYS]
}

/// The name's 64-bit FNV-1a hash. Stored notes depend on this.
fn digest_of(name: &[u8]) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(name);
    hasher.finish()
}

/// The table uses both the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

impl std::ops::Index<KeyId> for Keys {
    type Output = Key;

    fn index(&self, id: KeyId) -> &Key {
        at(&self.pages, id)
    }
}

impl std::ops::IndexMut<KeyId> for Keys {
    fn index_mut(&mut self, id: KeyId) -> &mut Key {
        &mut self.pages[id as usize / PAGE_KEYS][id as usize % PAGE_KEYS]
    }
}

impl Keys {
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// Finds a key, or adds it with the bucket for its digest.
    pub fn id_of(&mut self, name: &[u8], bucket_of: impl FnOnce(u64) -> Bucket) -> KeyId {
        let whole_name = name;
        let mut hasher = self.seed.build_hasher();
        hasher.write(name);
        let hash = hasher.finish();
        let shorten = || [&name[..KEY_BYTES_MAX], &hash.to_le_bytes()].concat();
        let shortened = (name.len() > KEY_BYTES_MAX).then(shorten);
        let name = shortened.as_deref().unwrap_or(name);
        let hash = hash as u32;
        if let Some(id) = self.ids.find(widen(hash), |id| *self[*id].name == *name) {
            return *id;
        }
        let id = self.free.pop().unwrap_or_else(|| {
            let id = self.ids.len();
            self.pages.resize_with(id / PAGE_KEYS + 1, Vec::new);
            self.pages[id / PAGE_KEYS].push(Key::default());
            id as KeyId
        });
        let digest = digest_of(whole_name);
        self[id] = Key {
            name: name.into(),
            hash,
            digest,
            bucket: bucket_of(digest),
            ..Key::default()
        };
        self.name_bytes += name.len();
        let pages = &self.pages;
        self.ids
            .insert_unique(widen(hash), id, |id| widen(at(pages, *id).hash));
        id
    }

    pub fn remove(&mut self, id: KeyId) {
        let key = std::mem::take(&mut self[id]);
        if let Ok(entry) = self.ids.find_entry(widen(key.hash), |it| *it == id) {
            entry.remove();
        }
        self.name_bytes -= key.name.len();
        self.free.push(id);
        if self.ids.is_empty() && self.pages.len() > 1 {
            *self = Keys::default();
        }
    }

    /// The ids of all keys, in ascending order.
    pub fn ids(&self) -> Vec<KeyId> {
        let mut ids = Vec::from_iter(self.ids.iter().copied());
        ids.sort_unstable();
        ids
    }

    /// The keys that have messages.
    pub fn iter(&self) -> impl Iterator<Item = (KeyId, &Key)> {
        let all = (0..).zip(self.pages.iter().flatten());
        all.filter(|(_, key)| key.ready > 0 || key.unsettled > 0)
    }

    /// The memory of the keys in use, with their entries in the table and in one list.
    pub fn memory_bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 40;
        self.len() * (size_of::<Key>() + ENTRY_BYTES) + self.name_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_digests_do_not_change() {
        assert_eq!(digest_of(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(digest_of(b"order-1"), 0xdee4_809f_34be_e86d);
    }
}
