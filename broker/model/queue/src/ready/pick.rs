//! Lists ready messages, and takes listed ones out. Neither reads a body.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::{Hot, Ready};
use crate::Seq;
use crate::listing::{Listing, Pick, State};

/// Takes the ascending `picks` out of an ascending list, and shifts the rest of the list once.
fn take_from(list: &mut VecDeque<Hot>, picks: &[Pick], out: &mut Vec<Hot>) {
    let position = |pick: &Pick| list.binary_search_by_key(&pick.seq, |hot| hot.seq).ok();
    let positions: Vec<usize> = picks.iter().filter_map(position).collect();
    let Some(mut kept_end) = positions.first().copied() else {
        return;
    };
    for kept in positions.windows(2).flat_map(|pair| pair[0] + 1..pair[1]) {
        list.swap(kept_end, kept);
        kept_end += 1;
    }
    out.extend(list.drain(kept_end..kept_end + positions.len()));
}

impl Ready {
    pub fn list(&self, listing: &mut Listing) {
        let start = listing.seqs().start;
        for level in &self.levels {
            for list in [&level.head, &level.late] {
                let from = list.partition_point(|hot| hot.seq < start);
                listing.add_ascending(list.range(from..), State::Ready);
            }
            listing.add_ascending(level.beside.values_from(start), State::Ready);
            listing.add_runs(level.tail.iter_from(start), State::Ready);
        }
    }

    /// The first message of each level, with its entry if that is in the head.
    pub fn firsts(&self) -> impl Iterator<Item = (Seq, Option<&Hot>)> {
        self.levels
            .iter()
            .filter_map(|level| Some((level.next_seq()?, level.head.front())))
    }

    /// Calls `visit` with each of the ascending `picks` that is in a run, its level and that run.
    fn find_in_runs(&self, picks: &[Pick], mut visit: impl FnMut(&Pick, u8, crate::Run)) {
        /// A longer gap between two picks is searched instead of walked.
        const WALK_MAX: u64 = 256;
        for (at, level) in self
            .levels
            .iter()
            .enumerate()
            .filter(|(_, it)| !it.tail.is_empty())
        {
            for near in picks.chunk_by(|a, b| b.seq - a.seq <= WALK_MAX) {
                let mut runs = level.tail.iter_from(near[0].seq).peekable();
                for pick in near {
                    while runs.next_if(|run| run.end() <= pick.seq).is_some() {}
                    if let Some(run) = runs.peek().filter(|run| run.first <= pick.seq) {
                        visit(pick, at as u8, *run);
                    }
                }
            }
        }
    }

    /// Whether any of the ascending `picks` is in a run that does not cover its location.
    pub fn has_relocated(&self, picks: &[Pick]) -> bool {
        let mut has_relocated = false;
        self.find_in_runs(picks, |pick, _, run| {
            has_relocated |= !run.covers(pick.location)
        });
        has_relocated
    }

    /// Takes out those of the ascending `picks` that are ready. A [relocated](Ready::has_relocated)
    /// one gets the location of its run, which is only good for removing it. `overheads` has the
    /// overhead of each pick; without it, a message in a run gets 0.
    pub fn take_picks(
        &mut self,
        picks: &[Pick],
        overheads: &[u32],
        returns: &FxHashMap<Seq, u32>,
    ) -> Vec<Hot> {
        let mut taken = Vec::new();
        let overhead_of = |seq| overheads.get(picks.partition_point(|pick| pick.seq < seq));
        self.find_in_runs(picks, |pick, level, run| {
            taken.push(Hot {
                seq: pick.seq,
                message: None,
                location: if run.covers(pick.location) {
                    pick.location
                } else {
                    run.location
                },
                size: pick.size,
                overhead: overhead_of(pick.seq).copied().unwrap_or(0),
                returns: returns.get(&pick.seq).copied().unwrap_or(0),
                redelivered: pick.redelivered,
                claimable: false,
                level,
            });
        });
        for run in taken.chunk_by(|a, b| a.level == b.level && a.seq + 1 == b.seq) {
            self.level_mut(run[0].level)
                .tail
                .remove(run[0].seq, run.len() as u32);
        }
        let bytes = |hot: &[Hot]| hot.iter().map(|hot| u64::from(hot.size)).sum::<u64>();
        for level in self.levels.iter_mut().filter(|level| level.len() > 0) {
            let before = taken.len();
            take_from(&mut level.head, picks, &mut taken);
            level.head_bytes -= bytes(&taken[before..]);
            take_from(&mut level.late, picks, &mut taken);
            taken.extend(
                picks
                    .iter()
                    .filter_map(|pick| level.beside.remove(pick.seq)),
            );
        }
        self.note_taken(&taken);
        self.messages -= taken.len() as u64;
        self.bytes = self.bytes.saturating_sub(bytes(&taken));
        taken
    }

    /// Returns messages of [`Ready::take_picks`] to their positions.
    pub fn return_picks(&mut self, mut back: Vec<Hot>) {
        back.sort_unstable_by_key(|hot| hot.seq);
        for hot in &back {
            // No message may be put back behind a late one.
            let level = self.level_mut(hot.level);
            let earlier = level.late.partition_point(|late| late.seq < hot.seq);
            level
                .beside
                .extend(level.late.drain(..earlier).map(|late| (late.seq, late)));
        }
        self.put_all_back(back);
    }
}
