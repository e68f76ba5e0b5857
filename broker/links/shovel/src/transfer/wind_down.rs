//! Ends a transfer so that its successor repeats no message.

use super::{Failure, Transfer, Watch};

/// Takes no further message, and acknowledges those in flight once they have arrived. The caller
/// then closes the source, which requeues the others.
///
/// # Errors
/// See [`Failure`].
pub async fn wind_down(mut transfer: Transfer<'_, impl Watch>) -> Result<(), Failure> {
    transfer.to_take = Some(0);
    while transfer.awaits_confirms() || !transfer.destination.is_written() {
        transfer.step().await?;
    }
    transfer.ack_written();
    Ok(())
}
