//! What a node reports about damaged data. Nodes exchange and store these types as JSON, so the
//! field names are part of the cluster protocol and of the data format.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The damage that one node has found, and what became of it. Counters start at 0 with the process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DamageReport {
    /// The node's name.
    pub node: String,
    /// When the last scrub ended, in milliseconds since 1970; 0 if none has.
    pub last_scrub_ms: u64,
    /// Bytes that scrubs have read.
    pub scrubbed_bytes: u64,
    /// Damaged places found: ranges of segments, and checkpoints.
    pub found: u64,
    /// Messages that were written again from a good copy.
    pub repaired_messages: u64,
    /// Messages that were set aside.
    pub set_aside_messages: u64,
    /// Messages that cannot be read now and are neither repaired nor set aside.
    pub waiting_messages: u64,
    /// The latest findings and repairs, oldest first.
    pub recent: Vec<String>,
    /// The losses that no operator has acknowledged.
    pub losses: Vec<Loss>,
}

impl DamageReport {
    /// Whether the health check passes.
    pub fn is_healthy(&self) -> bool {
        self.losses.is_empty() && self.waiting_messages == 0
    }

    /// The number of messages in the unacknowledged losses, as far as it is known.
    pub fn lost_messages(&self) -> u64 {
        self.losses.iter().map(|loss| loss.messages).sum()
    }

    /// One line for each reason why the health check fails.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let (node, waiting) = (&self.node, self.waiting_messages);
        let waiting = (waiting > 0)
            .then(|| format!("Node {node}: {waiting} messages cannot be read and await repair"));
        let losses = self.losses.iter();
        losses
            .map(move |loss| format!("Node {node}: {loss}"))
            .chain(waiting)
    }
}

/// Data that is lost because it had no good copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Loss {
    /// When the loss was recorded, in milliseconds since 1970.
    pub at_ms: u64,
    /// The queue's virtual host.
    pub vhost: String,
    /// The queue's name. It is empty if the loss is not that of one known queue.
    pub queue: String,
    /// The number of messages, or 0 if it is not known.
    pub messages: u64,
    /// The messages' numbers in the queue, such as `7-9, 12`. A queue's first message has number 1.
    pub numbers: String,
    /// What was damaged.
    pub cause: String,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.queue.is_empty() {
            let (queue, vhost) = (self.queue.escape_debug(), self.vhost.escape_debug());
            write!(f, "queue '{queue}' in vhost '{vhost}' ")?;
            match self.messages {
                0 => write!(f, "may have lost messages, numbers {}: ", self.numbers)?,
                1 => write!(f, "lost 1 message, number {}: ", self.numbers)?,
                n => write!(f, "lost {n} messages, numbers {}: ", self.numbers)?,
            }
        }
        f.write_str(&self.cause)
    }
}

/// The result of one scrub.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct ScrubReport {
    /// Bytes read.
    pub bytes: u64,
    /// The damaged places, including those that were known before. At most 100 are listed.
    pub damage: Vec<String>,
    /// Messages that were repaired during the scrub.
    pub repaired_messages: u64,
    /// Messages that were set aside during the scrub.
    pub set_aside_messages: u64,
    /// Messages that still cannot be read.
    pub waiting_messages: u64,
}

impl fmt::Display for ScrubReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Read {} bytes", self.bytes)?;
        if self.damage.is_empty() {
            return writeln!(f, " and found no damage.");
        }
        writeln!(f, " and found:\n{}", self.damage.join("\n"))?;
        writeln!(
            f,
            "Messages repaired: {}, set aside: {}, awaiting repair: {}.",
            self.repaired_messages, self.set_aside_messages, self.waiting_messages
        )?;
        match self.set_aside_messages {
            0 => Ok(()),
            _ => writeln!(
                f,
                "Run `leveret ctl check_damage` to list the lost messages."
            ),
        }
    }
}
