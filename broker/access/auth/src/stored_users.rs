//! The broker's stored users as a step of a chain.

use std::future::ready;

use crate::backend::{Backend, Boxed, Denial, Grant, Login, refused};

pub(crate) struct Internal;

/// Finds the user, and checks the password if there is one.
fn grant(login: &Login, password: Option<&[u8]>) -> Result<Grant, Denial> {
    let topology = login.host.topology();
    let user = match password {
        Some(password) => topology.authenticate(&login.user, password).ok(),
        None => topology.user(&login.user),
    };
    let user = user.ok_or_else(|| refused("invalid credentials"))?;
    let tags = user.tags.iter().map(ToString::to_string).collect();
    Ok(Grant::new(&login.user, tags, None))
}

impl Backend for Internal {
    fn authenticate<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(ready(grant(login, login.secret.as_deref())))
    }

    fn authorize<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(ready(grant(login, None)))
    }
}
