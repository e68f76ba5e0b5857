//! Stored sessions and retained messages, which a backup carries as session changes.

use std::ops::Bound;
use std::sync::Arc;

use leveret_topology::{
    Command, Name, OwnerId, Refusal, RetainedLimits, SessionChange, StoredMessage, StoredSession,
    Topology,
};

/// The size at which a command takes no further retained message.
const COMMAND_BYTES: u64 = 64 << 10;

/// The sessions and retained messages of one virtual host, shared with the topology.
pub(crate) struct Captured {
    vhost: Name,
    sessions: Vec<(Name, Arc<StoredSession>)>,
    retained: Vec<Arc<StoredMessage>>,
}

pub(crate) fn capture(topology: &Topology) -> Vec<Captured> {
    let captured = topology.vhosts().map(|vhost| Captured {
        vhost: vhost.name().clone(),
        sessions: vhost
            .stored()
            .sessions()
            .map(|(id, session)| (id.clone(), session.clone()))
            .collect(),
        retained: vhost
            .stored()
            .retained_from(Bound::Unbounded)
            .cloned()
            .collect(),
    });
    captured.collect()
}

impl Captured {
    /// `now_ms` is the queue time of the backup.
    pub(crate) fn into_commands(self, now_ms: u64) -> Vec<Command> {
        let mut commands = Vec::new();
        for (number, (id, session)) in self.sessions.into_iter().enumerate() {
            let session = Box::new(StoredSession {
                // No node has this connection, so the target releases the session.
                owner: OwnerId(u128::from(now_ms) << 20 | number as u128),
                // The progress names sequence numbers, which a restore changes.
                progress: Vec::new(),
                ..Arc::unwrap_or_clone(session)
            });
            let claim = SessionChange::Claim {
                session,
                is_clean: false,
            };
            commands.push(Command::change_session(&self.vhost, &id, now_ms, claim));
        }
        let limits = RetainedLimits {
            messages: u64::MAX,
            bytes: u64::MAX,
        };
        let mut messages = self.retained.into_iter().peekable();
        while messages.peek().is_some() {
            let (mut retained, mut bytes) = (Vec::new(), 0);
            while let Some(message) = messages.next_if(|_| bytes < COMMAND_BYTES) {
                bytes += message.bytes();
                retained.push(Arc::unwrap_or_clone(message));
            }
            let save = SessionChange::Save {
                progress: None,
                retained,
                limits,
                keeps_older: false,
            };
            commands.push(Command::change_session(
                &self.vhost,
                &Name::default(),
                now_ms,
                save,
            ));
        }
        commands
    }
}

/// The command of a backup with its times moved to `now_ms`, so that nothing ages in a backup.
pub(crate) fn restored(command: Command, now_ms: u64) -> Result<Command, Refusal> {
    let Command::ChangeSession(mut moved) = command else {
        return Err(Refusal::precondition("malformed session change"));
    };
    let then_ms = std::mem::replace(&mut moved.now_ms, now_ms);
    let shift = |ms: &mut u64| *ms = now_ms.saturating_sub(then_ms.saturating_sub(*ms));
    match &mut moved.change {
        SessionChange::Claim {
            session,
            is_clean: false,
        } => session.left_ms.iter_mut().for_each(shift),
        SessionChange::Save {
            retained,
            progress: None,
            ..
        } => retained
            .iter_mut()
            .map(|message| &mut message.time_ms)
            .for_each(shift),
        _ => {
            return Err(Refusal::precondition(
                "a backup cannot have this session change",
            ));
        }
    }
    Ok(Command::ChangeSession(moved))
}
