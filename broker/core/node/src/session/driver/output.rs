//! A protocol's unwritten bytes, with large bodies shared instead of copied.

use leveret_queue::Message;

use crate::session::{ClientSession, WriteProgress};

/// The output of a connection. A message for many slow
/// consumers is in memory once.
#[derive(Debug, Default)]
pub struct Output {
    buffer: Vec<u8>,
    progress: WriteProgress,
}

impl Output {
    /// The buffer to append to. Its earlier bytes must stay as they are.
    #[inline]
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Lends the output to the [driver](super).
    #[inline]
    pub fn parts(&self) -> (&[u8], &WriteProgress) {
        (&self.buffer, &self.progress)
    }

    /// The same, to be written.
    #[inline]
    pub fn parts_mut(&mut self) -> (&mut Vec<u8>, &mut WriteProgress) {
        (&mut self.buffer, &mut self.progress)
    }

    /// Appends `part`. A large slice of the body of `message` is not copied.
    #[inline]
    pub fn put_body(&mut self, message: &Message, part: &[u8]) {
        if part.len() >= WriteProgress::SHARED_BYTES_MIN
            && let body = message.body()
            && let Some(start) = part.as_ptr().addr().checked_sub(body.as_ptr().addr())
            && start + part.len() <= body.len()
        {
            let (range, at) = (start..start + part.len(), self.buffer.len());
            return self.progress.share(message, range, at, part.len(), 0);
        }
        self.buffer.extend_from_slice(part);
    }

    /// The number of unwritten bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.progress.unwritten_bytes(&self.buffer)
    }

    /// Whether everything is written.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether deliveries should wait: see [`Encoder::is_full`](crate::session::Encoder::is_full).
    #[inline]
    pub fn is_full(&self) -> bool {
        self.progress.is_full(&self.buffer)
    }

    /// Notes the offset in the buffer at which a leased delivery says that it is a first one.
    #[inline]
    pub fn note_first_delivery(&mut self, at: usize) {
        self.progress.note_first_delivery(at);
    }

    /// If the node has lost its hold on the deliveries, calls `mark` with the buffer from each
    /// noted offset that is still unwritten.
    #[inline]
    pub fn mark_lost_deliveries(&mut self, client: &mut ClientSession, mark: impl Fn(&mut [u8])) {
        if client.deliveries.take_lost(self.has_first_deliveries()) {
            self.mark_first_deliveries(mark);
        }
    }

    /// Whether a noted offset is still unwritten.
    #[inline]
    pub fn has_first_deliveries(&self) -> bool {
        self.progress.has_first_deliveries()
    }

    /// The marking of [`Output::mark_lost_deliveries`], for a protocol that holds further deliveries
    /// and so asks the session itself.
    pub fn mark_first_deliveries(&mut self, mark: impl Fn(&mut [u8])) {
        self.progress.mark_first_deliveries(&mut self.buffer, mark);
    }

    /// Records that `count` more bytes are written, and releases them.
    #[cfg(test)]
    fn advance(&mut self, count: usize) {
        self.progress.advance(&mut self.buffer, count);
    }

    /// Drops everything that is not written.
    pub fn discard(&mut self) {
        *self = Output::default();
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::{EntryBuilder, NewMessage};

    use super::*;

    #[test]
    fn shared_parts_are_written_in_order_for_any_write_size() {
        let body: Vec<u8> = (0..70_000).map(|at| (at % 251) as u8).collect();
        let message = EntryBuilder::single(&NewMessage {
            exchange: b"e",
            routing_key: b"k",
            properties: &[0, 0],
            body: &[&body],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        })
        .unwrap();
        let stored = message.body();
        for step in [7, 4096, 50_000, usize::MAX] {
            let (mut output, mut expected, mut sent) = (Output::default(), Vec::new(), Vec::new());
            let mut parts = [stored, &stored[5..9], &body, &stored[3..20_000], stored].into_iter();
            loop {
                if let Some(part) = parts.next() {
                    output.buffer().push(b'>');
                    output.put_body(&message, part);
                    expected.extend([b">", part].concat());
                    assert!(output.buffer.len() < 71_000, "a stored body was copied");
                } else if output.is_empty() {
                    break;
                }
                let mut slices = [std::io::IoSlice::new(&[]); 3];
                let filled = output
                    .progress
                    .slices(&output.buffer, usize::MAX, &mut slices);
                let before = sent.len();
                sent.extend(
                    slices[..filled]
                        .iter()
                        .flat_map(|it| it.iter().copied())
                        .take(step),
                );
                output.advance(sent.len() - before);
            }
            assert!(sent == expected, "step {step}");
        }
    }
}
