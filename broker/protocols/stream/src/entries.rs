//! Checks the entries of a Publish frame, and passes them to the session in their stored form.

use leveret_amqp10_codec::store_verbatim;
use leveret_host::blocking::run_blocking;
use leveret_node::session::driver::RESERVED_BYTES_MIN;
use leveret_node::session::{ClientSession, SessionChannel};
use leveret_node::streams::StreamPublisher;
use leveret_stream_codec::{BatchError, Entry, NewChunk, Publish, Published};

use crate::error::{Error, Result};

/// The cost of an entry, or of a message in a batch, beyond its size.
const ENTRY_COST_BYTES: usize = 64;

/// Publishes the entries of one frame.
pub(crate) struct Entries<'a, 'frame> {
    pub publisher: &'a mut StreamPublisher,
    pub channel: &'a mut SessionChannel,
    pub client: &'a mut ClientSession,
    /// Limit on the unpacked size of a batch.
    pub batch_limit: usize,
    /// A connection must not wait for memory while it holds some.
    pub may_wait: bool,
    /// The work that the entries have caused, in bytes.
    pub cost: &'a mut usize,
    /// Set once the frame has had a batch.
    pub has_batches: &'a mut bool,
    /// The entries of the last call of [`Entries::publish_next`].
    pub chunk: NewChunk<'frame>,
    pub unpacked: Vec<u8>,
}

impl<'frame> Entries<'_, 'frame> {
    /// Publishes at least the first entry, and removes the published ones from `frame`. It publishes
    /// none if it fails.
    pub fn publish_next(&mut self, frame: &mut Publish<'frame>) -> Result {
        self.chunk.clear();
        self.publisher.prepare(self.client)?;
        let mut unread = *frame;
        while let Some((mut published, rest)) = unread.split_first()
            && self.publisher.takes(&self.chunk, &published)
        {
            match self.check(&mut published) {
                Ok(()) => self.chunk.push(published),
                // The entry fails again as the first of the next chunk.
                Err(_) if !self.chunk.entries().is_empty() => break,
                Err(error) => return Err(error),
            }
            unread = rest;
        }
        self.publisher
            .publish_chunk(self.channel, self.client, &self.chunk)?;
        *frame = unread;
        Ok(())
    }

    /// Checks the sizes of an entry and the contents of a batch. Readers allocate by a batch's
    /// unpacked size, so this corrects an overstated one.
    #[inline]
    fn check(&mut self, published: &mut Published<'_>) -> Result {
        let bytes = published.unpacked_bytes();
        let batch = match &mut published.entry {
            Entry::Batch(batch) => batch,
            Entry::Message(message) => {
                *self.cost += ENTRY_COST_BYTES + bytes;
                if message.len() as u64 > self.client.body_bytes_max() {
                    let body = store_verbatim(message, None, &mut Vec::new());
                    self.client.check_body_size(body.len() as u64)?;
                }
                return Ok(());
            }
        };
        *self.has_batches = true;
        *self.cost += ENTRY_COST_BYTES;
        if bytes > self.batch_limit {
            return Err(BatchError::TooLarge.into());
        }
        let reserve = || {
            self.client
                .flow
                .admit_body(bytes as u64, self.may_wait)
                .ok_or(Error::Waits)
        };
        let _reservation = (bytes >= RESERVED_BYTES_MIN).then(reserve).transpose()?;
        // The declared size can be far below that of the data.
        let cost = bytes.max(batch.data.len()) + usize::from(batch.records) * ENTRY_COST_BYTES;
        *self.cost += cost;
        let unpack = || Ok(batch.unpack(self.batch_limit, &mut self.unpacked)?.bytes());
        let unpacked_bytes: Result<usize> = run_blocking(cost, unpack);
        batch.unpacked_bytes = unpacked_bytes? as u32;
        Ok(())
    }
}
