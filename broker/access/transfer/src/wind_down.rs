//! Ends a transfer so that its successor repeats no message.

use super::{Failure, Transfer, Watch};

impl<W: Watch> Transfer<'_, W> {
    /// Takes no further message from the source.
    pub fn stop_taking(&mut self) {
        self.to_take = Some(0);
    }

    /// Takes no further message, and acknowledges those in flight once they have arrived. The
    /// caller then closes the source, which requeues the others.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn wind_down(mut self) -> Result<(), Failure> {
        self.stop_taking();
        while self.awaits_confirms() || !self.destination.is_written() {
            self.step().await?;
        }
        self.ack_written();
        Ok(())
    }
}
