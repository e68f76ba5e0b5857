//! Peeking at ready messages, which keep their positions and are not marked as delivered.

use leveret_bytes::Location;

use super::{Hot, Level, Ready, Refill};
use crate::{Message, Run, Seq, StoreError};

/// Messages read from a run at once.
const READ_MESSAGES: u64 = 64;

/// Collects peeked messages in delivery order.
struct PeekCollector<'a> {
    refill: &'a Refill<'a>,
    /// The number of messages still to skip.
    skip: u64,
    messages_max: usize,
    /// Reading stops once the bodies reach this size.
    bytes_max: u64,
    bytes: u64,
    found: Vec<Hot>,
}

impl PeekCollector<'_> {
    fn is_over(&self) -> bool {
        self.found.len() >= self.messages_max || self.bytes >= self.bytes_max
    }

    fn add(&mut self, hot: Hot) {
        let unpacked = hot.message.as_ref().map(Message::unpacked_body_len);
        self.bytes += u64::from(unpacked.unwrap_or(hot.size));
        self.found.push(hot);
    }

    /// Reads a run's messages from `first` on, scanning from `from`. Returns the last one's
    /// location.
    fn read(
        &mut self,
        first: Seq,
        count: u64,
        from: Location,
        level: u8,
    ) -> Result<Location, StoreError> {
        let (store, queue) = (self.refill.store, self.refill.queue);
        let mut stored = Vec::new();
        store.read(
            queue,
            first,
            count as u32,
            from,
            count as usize,
            &mut stored,
        )?;
        let whole = stored.iter().map(|s| s.seq).eq(first..first + count);
        let Some(last) = stored.last().map(|s| s.location).filter(|_| whole) else {
            return Err(StoreError(format!(
                "messages {first}..{} of queue {queue} are not where the index has them",
                first + count
            )));
        };
        for s in stored {
            self.add(self.refill.hot(s, level));
        }
        Ok(last)
    }

    fn one(&mut self, hot: &Hot, level: u8) -> Result<(), StoreError> {
        if self.is_over() {
            return Ok(());
        }
        if self.skip > 0 {
            self.skip -= 1;
            return Ok(());
        }
        if hot.message.is_some() {
            self.add(hot.clone());
            return Ok(());
        }
        self.read(hot.seq, 1, hot.location, level)?;
        // The in-memory redelivered flag and count are authoritative.
        if let Some(read) = self.found.last_mut() {
            (read.redelivered, read.returns) = (hot.redelivered, hot.returns);
        }
        Ok(())
    }

    fn run(&mut self, run: &Run, level: u8) -> Result<(), StoreError> {
        let skipped = self.skip.min(u64::from(run.count));
        self.skip -= skipped;
        let (mut first, mut from) = (run.first + skipped, run.location);
        while first < run.end() && !self.is_over() {
            let wanted = (self.messages_max - self.found.len()) as u64;
            let count = (run.end() - first).min(wanted).min(READ_MESSAGES);
            from = self.read(first, count, from, level)?;
            first += count;
        }
        Ok(())
    }

    fn level(&mut self, of: &Level, level: u8) -> Result<(), StoreError> {
        for hot in &of.head {
            self.one(hot, level)?;
        }
        let mut beside = of.beside.values().peekable();
        for run in of.tail.iter() {
            if self.is_over() {
                return Ok(());
            }
            while let Some(hot) = beside.next_if(|hot| hot.seq < run.first) {
                self.one(hot, level)?;
            }
            self.run(&run, level)?;
        }
        for hot in beside.chain(&of.late) {
            self.one(hot, level)?;
        }
        Ok(())
    }
}

impl Ready {
    /// Reads messages with their bodies. Skips the first `skip`, and stops at `messages_max`
    /// messages or once the bodies reach `bytes_max`.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn peek(
        &self,
        refill: &Refill<'_>,
        skip: u64,
        messages_max: usize,
        bytes_max: u64,
    ) -> Result<Vec<Hot>, StoreError> {
        let mut collector = PeekCollector {
            refill,
            skip,
            messages_max,
            bytes_max,
            bytes: 0,
            found: Vec::new(),
        };
        for (level, of) in self.levels.iter().enumerate().rev() {
            if collector.is_over() {
                break;
            }
            collector.level(of, level as u8)?;
        }
        Ok(collector.found)
    }
}
