//! The keys whose next message may be delivered, in the order of their turns.

use std::collections::VecDeque;

use super::keys::KeyId;
use crate::ready::shrink;

/// A key's priority, rank and id in one number, so that comparing two needs no branch. A higher
/// priority sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn(u128);

impl Turn {
    pub fn new(priority: u8, rank: u64, key: KeyId) -> Turn {
        Turn(u128::from(!priority) << 96 | u128::from(rank) << 32 | u128::from(key))
    }

    pub fn priority(self) -> u8 {
        !((self.0 >> 96) as u8)
    }

    pub fn rank(self) -> u64 {
        (self.0 >> 32) as u64
    }

    pub fn key(self) -> KeyId {
        self.0 as KeyId
    }
}

/// The most turns of a block. A fuller one is split in half.
const BLOCK_TURNS_MAX: usize = 128;

/// Unsorted turns, at least one. All are at least `floor`, and below the next block's floor.
#[derive(Debug)]
struct Block {
    floor: Turn,
    turns: Vec<Turn>,
}

fn sorted(mut turns: Vec<Turn>) -> Vec<Turn> {
    turns.sort_unstable();
    turns
}

/// A sorted set of turns. Each delivery removes the first one, and each settle adds one anywhere.
/// A block is sorted only when it reaches the front, so adding a turn reads no other turn.
#[derive(Debug, Default)]
pub(super) struct Eligible {
    /// The turns below the first block's floor, sorted. It is empty only if the set is.
    front: VecDeque<Turn>,
    blocks: VecDeque<Block>,
    len: usize,
}

impl Eligible {
    #[inline]
    pub fn first(&self) -> Option<Turn> {
        self.front.front().copied()
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// The first turns, as far as they are sorted already.
    pub fn next_turns(&self) -> impl Iterator<Item = Turn> {
        self.front.iter().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = Turn> {
        let later = self
            .blocks
            .iter()
            .flat_map(|block| sorted(block.turns.clone()));
        self.next_turns().chain(later)
    }

    /// The position of a turn's block, or `None` for the front.
    #[inline]
    fn block_of(&self, turn: Turn) -> Option<usize> {
        if self.blocks.back()?.floor <= turn {
            Some(self.blocks.len() - 1)
        } else {
            self.blocks
                .partition_point(|block| block.floor <= turn)
                .checked_sub(1)
        }
    }

    /// Adds the turn of a key that has none.
    pub fn insert(&mut self, turn: Turn) {
        self.len += 1;
        let Some(at) = self.block_of(turn) else {
            return self.insert_in_front(turn);
        };
        let turns = &mut self.blocks[at].turns;
        turns.push(turn);
        if turns.len() >= BLOCK_TURNS_MAX {
            if !turns.is_sorted() {
                turns.select_nth_unstable(BLOCK_TURNS_MAX / 2);
            }
            let turns = turns.split_off(BLOCK_TURNS_MAX / 2);
            self.blocks.insert(
                at + 1,
                Block {
                    floor: turns[0],
                    turns,
                },
            );
        }
    }

    fn insert_in_front(&mut self, turn: Turn) {
        let at = self.front.partition_point(|other| *other < turn);
        self.front.insert(at, turn);
        if self.front.len() >= BLOCK_TURNS_MAX {
            let turns = Vec::from(self.front.split_off(BLOCK_TURNS_MAX / 2));
            self.blocks.push_front(Block {
                floor: turns[0],
                turns,
            });
        }
    }

    /// Removes a turn that is in the set.
    #[inline]
    pub fn remove(&mut self, turn: Turn) {
        self.len -= 1;
        if self.first() != Some(turn) {
            return self.remove_later(turn);
        }
        self.front.pop_front();
        if self.front.is_empty()
            && let Some(block) = self.blocks.pop_front()
        {
            self.front = sorted(block.turns).into();
            shrink(&mut self.blocks);
        }
    }

    fn remove_later(&mut self, turn: Turn) {
        let Some(at) = self.block_of(turn) else {
            return self.front.retain(|other| *other != turn);
        };
        let turns = &mut self.blocks[at].turns;
        turns.retain(|other| *other != turn);
        if turns.is_empty() {
            self.blocks.remove(at);
            shrink(&mut self.blocks);
        } else if turns.capacity() > 4 * turns.len() {
            turns.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn set_agrees_with_a_btree_while_it_grows_and_shrinks() {
        let (mut set, mut model, mut random) = (Eligible::default(), BTreeSet::new(), 1_u64);
        for step in 0..32_000 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let rank = if step < 16_000 {
                random >> 50
            } else {
                step.into()
            };
            let turn = Turn::new((random >> 45) as u8 % 2, rank, step);
            let inserts_of_8 = if step / 4000 % 2 == 0 { 6 } else { 1 };
            let removed = match (random >> 30) % 8 {
                choice if choice < inserts_of_8 => {
                    set.insert(turn);
                    model.insert(turn);
                    None
                }
                7 => model.first().copied(),
                _ => model.range(..turn).next_back().copied(),
            };
            if let Some(turn) = removed {
                set.remove(turn);
                model.remove(&turn);
            }
            assert_eq!(
                (set.len(), set.first()),
                (model.len(), model.first().copied())
            );
            assert!(step % 500 != 0 || set.iter().eq(model.iter().copied()));
        }
    }
}
