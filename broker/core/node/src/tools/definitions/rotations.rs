//! Keeps an import from ending the rotation of a password by accident.
//!
//! A clear-text password gets a new salt in each import, so its hash never equals a stored one.

use leveret_topology::{Command, ImportStep, Sections, Topology};
use rustc_hash::FxHashMap;

/// Makes the steps of the file `text` keep both passwords of each user for whom the file has one of
/// the two in clear text.
pub(super) fn keep(steps: &mut [ImportStep], text: &str, topology: &Topology) {
    if topology.users().all(|user| user.old_password.is_none()) {
        return;
    }
    let Ok(sections) = Sections::parse(text) else {
        return;
    };
    let mut repeated = FxHashMap::default();
    for item in sections.items("users").into_iter().flatten().flatten() {
        if let Some(user) = item["name"].as_str().and_then(|name| topology.user(name))
            && let Some(password) = item["password"].as_str()
            && user.old_password.is_some()
            && user.hash_of(password.as_bytes()).is_some()
            // Such an item states both passwords.
            && item["old_password_hash"].is_null()
        {
            repeated.insert(user.name.clone(), password.to_owned());
        }
    }
    for step in steps {
        if let Command::PutUser(put) = &mut step.command
            && let Some(password) = repeated.get(&put.name)
        {
            put.password
                .take_if(|hash| hash.verify(password.as_bytes()));
        }
    }
}

/// A warning if `step` gives a user who has two passwords a hash that is neither of theirs.
pub(super) fn warning(step: &ImportStep, topology: &Topology) -> Option<String> {
    let Command::PutUser(put) = &step.command else {
        return None;
    };
    let user = topology.user(&put.name)?;
    let old = user.old_password.as_ref()?;
    let new = put.password.as_ref().filter(|new| **new != user.password)?;
    let consequence = if !put.keeps_old_password(topology) {
        "its old password has ended, because the file has another password"
    } else if new != old {
        "its old password still works, because a hash does not show whether the password is new. \
         End it with clear_old_password"
    } else {
        return None;
    };
    Some(format!("{}: {consequence}", step.object))
}
