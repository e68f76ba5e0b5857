//! Remembers which shovels the latest commands have changed, so that their supervisor need not
//! compare all of them.

use std::collections::BTreeSet;

use leveret_topology::{ClearParameter, Command, Name, SetParameter};

/// The most changes that are remembered.
const CHANGES_MAX: usize = 1024;

/// Shovels by virtual host and name. `None` says that any may have changed.
#[derive(Default)]
pub(crate) struct ShovelChanges(Option<BTreeSet<(Name, Name)>>);

impl ShovelChanges {
    /// Returns whether the command names a shovel or a link, which should follow it at once. The
    /// other commands wait for the supervisor's next poll, so that many of them share one comparison
    /// of all shovels.
    pub(super) fn record(&mut self, command: &Command) -> bool {
        let mut affects_one = false;
        let affects_any = match command {
            Command::SetParameter(SetParameter {
                vhost,
                component,
                name,
                ..
            })
            | Command::ClearParameter(ClearParameter {
                vhost,
                component,
                name,
            }) => {
                affects_one = component.as_str() == "shovel";
                if affects_one && let Some(changed) = &mut self.0 {
                    changed.insert((vhost.clone(), name.clone()));
                }
                false
            }
            // An operator policy holds a virtual host, with its shovels, during a restore.
            Command::SetPolicy(set) => set.operator,
            Command::DeletePolicy(delete) => delete.operator,
            Command::DeleteVhost(_) | Command::PauseLink(_) | Command::ResumeLink(_) => true,
            _ => false,
        };
        self.0.take_if(|it| affects_any || it.len() > CHANGES_MAX);
        affects_one || matches!(command, Command::PauseLink(_) | Command::ResumeLink(_))
    }

    pub(crate) fn take(&mut self) -> Option<BTreeSet<(Name, Name)>> {
        self.0.replace(BTreeSet::new())
    }
}
