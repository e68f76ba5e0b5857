use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;

use super::*;

/// The location of a message among those of 1,000 interleaved queues.
fn interleaved(seq: Seq) -> Location {
    let at = seq * 270_000;
    Location(((at >> 26) << 32) | (at & ((1 << 26) - 1)))
}

fn backlog(seqs: impl Iterator<Item = Seq>) -> RunSet {
    let mut set = RunSet::default();
    seqs.for_each(|seq| set.insert(seq, interleaved(seq)));
    set
}

/// A file in memory that counts its reads.
struct CountingFile(Vec<Arc<[u8]>>, AtomicUsize);

impl BlockFile for CountingFile {
    fn read(&self, slot: u32) -> Arc<[u8]> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Arc::clone(&self.0[slot as usize])
    }
}

fn page_out(set: &RunSet) -> impl Fn() -> usize + use<> {
    let bytes = set.blocks().map(|block| block.bytes()).collect();
    let file = Arc::new(CountingFile(bytes, AtomicUsize::new(0)));
    for (slot, block) in (0..).zip(set.blocks()) {
        block.page_out(file.clone(), slot);
    }
    move || file.1.swap(0, Ordering::Relaxed)
}

fn check(set: &RunSet, model: &BTreeMap<Seq, Location>) {
    let runs: Vec<Run> = set.iter().collect();
    let messages = runs
        .iter()
        .flat_map(|run| (run.first..run.end()).map(move |seq| (seq, run)));
    assert!(
        messages
            .clone()
            .map(|(seq, _)| seq)
            .eq(model.keys().copied())
    );
    assert!(messages.clone().all(|(seq, run)| run.covers(model[&seq])));
    assert_eq!(set.len(), model.len() as u64);
    assert_eq!(
        (set.first(), set.last()),
        (runs.first().copied(), runs.last().copied())
    );
    assert_eq!(set.first_seq(), model.keys().next().copied());
    assert_eq!(set.run_count(), runs.len());
    assert_eq!(
        set.location_max(),
        runs.iter().map(|run| run.location).max()
    );
    let mut segments = BTreeMap::<u32, i64>::new();
    for (segment, messages) in set.segments() {
        *segments.entry(segment).or_default() += messages as i64;
    }
    for location in model.values() {
        *segments.entry(location.segment()).or_default() -= 1;
    }
    assert!(segments.values().all(|difference| *difference == 0));
    let odd = runs.iter().filter(|run| run.location.segment() % 2 == 1);
    assert!(set.iter_in(|segment| segment % 2 == 1).eq(odd.copied()));
    let journaled = runs.iter().filter(|run| run.location.is_journaled());
    assert!(set.clone().into_journaled().iter().eq(journaled.copied()));
    for block in set.blocks() {
        let parsed = Block::parse(&block.bytes()).expect("a valid block");
        assert!(parsed.runs().eq(block.runs()) && parsed.segments().eq(block.segments()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn set_agrees_with_a_map_of_messages(
        steps in prop::collection::vec((0..10u8, any::<u64>(), 1..700u64), 1..60),
    ) {
        let (mut set, mut model, mut next) = (RunSet::default(), BTreeMap::new(), 1);
        for (kind, random, count) in steps {
            let seq = random % next;
            let end = next;
            let scattered = (0..count.min(100)).map(|n| ((random >> 8) + n * 7919) % end);
            match kind {
                0..=2 => for n in 0..count {
                    next += 1 + (random >> (n % 60)) % 2 * u64::from(kind);
                    let location = match (random >> (n / 16)) % 4 {
                        0 => Location(next * 64),
                        1 => Location(interleaved(next).0 | Location::PAGED),
                        _ => interleaved(next),
                    };
                    set.insert(next - 1, location);
                    model.insert(next - 1, location);
                },
                3 => {
                    let before = model.len();
                    model.retain(|at, _| !(seq..seq + 2 * count).contains(at));
                    assert_eq!(set.remove(seq, 2 * count as u32), (before - model.len()) as u64);
                }
                4 => for seq in scattered {
                    assert_eq!(set.remove(seq, 1) == 1, model.remove(&seq).is_some());
                },
                5 => for seq in scattered {
                    let to = Location(random >> 1);
                    let moved = model.get_mut(&seq).map(|location| *location = to);
                    assert_eq!(set.relocate(seq, to, Location::ZERO), moved.is_some());
                    set.insert(seq, to);
                    model.insert(seq, to);
                },
                6 => for _ in 0..count / 8 {
                    for seq in set.take_front(3).into_iter().flat_map(|run| run.first..run.end()) {
                        assert_eq!(model.pop_first().map(|(seq, _)| seq), Some(seq));
                    }
                },
                7 => {
                    let mut front = set.split_front(seq);
                    assert_eq!(front.len(), model.range(..seq).count() as u64);
                    let middle = set.split_front(seq + count);
                    front.append(set);
                    front.merge(middle);
                    set = front;
                }
                8 => {
                    let mut other = RunSet::default();
                    model.iter().for_each(|(seq, location)| other.insert(*seq, *location));
                    other.remove(seq, 1);
                    other.insert(next, interleaved(next));
                    set.share(&other, &mut (count as usize % 5));
                }
                _ => drop(page_out(&set)),
            }
            assert_eq!(set.count_below(seq), model.range(..seq).count() as u64);
            assert_eq!(set.contains(seq), model.contains_key(&seq));
            let first = set.first_in(seq, Seq::MAX).map(|run| run.first);
            assert_eq!(first, model.range(seq..).next().map(|(seq, _)| *seq));
            assert_eq!(set.len(), model.len() as u64);
        }
        check(&set, &model);
    }

    #[test]
    fn any_run_survives_packing(first: u64, location: u64, count in 1..=u32::MAX, span: u32) {
        let first = first.clamp(1, u64::MAX - u64::from(count));
        let location = Location(location);
        let runs = [Run::single(0, Location(u64::MAX >> 1)), Run { first, location, count, span }];
        let block = Block::parse(&Block::pack(runs.into_iter()).bytes()).expect("valid");
        assert!(block.runs().eq(runs));
    }
}

#[test]
fn interleaved_messages_take_about_three_bytes_each() {
    let set = backlog(1..20_000);
    assert_eq!(set.run_count(), 19_999);
    let bytes: usize = set.blocks().map(|block| block.bytes().len()).sum();
    assert!(bytes < 62_000, "{bytes}");
    assert_eq!(set.blocks().count(), 40);
}

#[test]
fn operations_read_only_the_blocks_that_they_change() {
    let mut set = backlog(1..20_000);
    let reads = page_out(&set);
    assert_eq!(set.clone().segments().map(|(_, n)| n).sum::<u64>(), 19_999);
    assert_eq!((set.first_seq(), reads()), (Some(1), 0));
    assert_eq!((set.count_below(15_000), reads()), (14_999, 1));
    assert_eq!((set.remove(10_000, 1), reads()), (1, 2));
    assert_eq!(set.remove(1000, 8000), 8000);
    assert!(reads() <= 5);
    assert_eq!(set.split_front(18_000).len(), 17_999 - 8001);
    assert!(reads() <= 1);
}

#[test]
fn removal_in_any_order_keeps_the_unpacked_runs_and_the_blocks_bounded() {
    let mut set = RunSet::default();
    (0..12_000).for_each(|seq| set.insert(seq, Location(seq * 64)));
    assert_eq!(set.run_count(), 1);
    for n in 0..12_000 {
        assert_eq!(set.remove(n * 7919 % 12_000, 1), 1);
        let (front, recent) = set.unpacked();
        assert!(front.len() <= 2048 && recent.len() <= RECENT_RUNS_MAX);
        assert!(set.blocks().count() <= 4 + set.run_count() / 32);
    }
    assert!(set.is_empty() && set.older.is_none());
}

#[test]
fn sharing_adopts_only_blocks_with_the_same_messages() {
    let replica = backlog(1..5000);
    let mut own = backlog((130..5000).filter(|seq| *seq != 2000));
    let before = own.clone();
    let shared = |own: &RunSet| {
        let is_shared = |block: &&Arc<Block>| replica.blocks().any(|b| Arc::ptr_eq(b, block));
        own.blocks().filter(is_shared).count()
    };
    own.share(&replica, &mut 3);
    assert_eq!(shared(&own), 3);
    own.share(&replica, &mut 100);
    assert_eq!((shared(&own), replica.blocks().count()), (8, 10));
    assert_eq!(own, before);
}

#[test]
fn malformed_blocks_are_refused() {
    let too_long = vec![0; 513];
    let overflowing = [&[1][..], &[0xff; 9], &[1]].concat();
    let descending = [&[0, 1][..], &[0xff; 9], &[1]].concat();
    for bytes in [
        &[][..],
        &[0x80],
        &[1],
        &[2, 0, 0],
        &too_long,
        &overflowing,
        &descending,
    ] {
        assert!(Block::parse(bytes).is_none(), "{bytes:?}");
    }
    assert!(Block::parse(&too_long[1..]).is_some());
}
