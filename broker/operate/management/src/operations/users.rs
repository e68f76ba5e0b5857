//! Users and their limits.

use leveret_topology::{
    AddPassword, Command, DeleteUser, HashingAlgorithm, Name, PasswordHash, PutUser,
    SetOldPassword, SetUserLimits,
};

use super::{Backend, Limits, OperationError, Operations, Result, clean_tags, named_limits};

/// The operations on an existing user.
pub struct UserHandle<B> {
    backend: B,
    pub(super) name: Name,
    /// The user's limits when it was found.
    pub limits: Limits,
}

fn put(name: &str, password: Option<PasswordHash>, tags: Option<&[&str]>) -> PutUser {
    PutUser {
        name: Name::from(name),
        password,
        tags: tags.map(clean_tags),
        must_be_new: false,
        must_exist: false,
        keeps_rotation: false,
    }
}

impl<B: Backend> Operations<B> {
    /// Finds a user.
    pub fn user(&self, name: &str) -> Result<UserHandle<B>> {
        let (backend, name) = (self.0, Name::from(name));
        match self
            .0
            .topology()
            .user(&name)
            .map(|user| named_limits(user.limits))
        {
            Some(limits) => Ok(UserHandle {
                backend,
                name,
                limits,
            }),
            None => Err(OperationError::NoUser(name)),
        }
    }

    /// Checks a new password against the configured rules, and hashes it.
    pub fn new_password(
        &self,
        password: &str,
        salt: [u8; 4],
        algorithm: Option<HashingAlgorithm>,
    ) -> Result<PasswordHash> {
        let checked = self.0.check_password(password);
        checked.map_err(OperationError::WeakPassword)?;
        let algorithm = algorithm.unwrap_or_else(|| self.0.password_hashing());
        Ok(PasswordHash::new(password, salt, algorithm))
    }

    /// Creates a user without tags. Fails if the user exists.
    pub fn add_user(&self, name: &str, password: &str, salt: [u8; 4]) -> Result {
        self.add_user_with(name, || self.new_password(password, salt, None))
    }

    /// Like [`Self::add_user`], with the hash that `password` returns.
    pub fn add_user_with(
        &self,
        name: &str,
        password: impl FnOnce() -> Result<PasswordHash>,
    ) -> Result {
        if name.is_empty() {
            return Err(OperationError::EmptyUserName);
        }
        if let Ok(user) = self.user(name) {
            return Err(OperationError::UserExists(user.name));
        }
        let password = password()?;
        self.0.commit(Command::PutUser(PutUser {
            must_be_new: true,
            ..put(name, Some(password), Some(&[]))
        }))
    }

    /// Creates a user, or replaces its password and tags. Returns whether the user is new. See
    /// [`PutUser::keeps_rotation`].
    pub(crate) fn put_user(
        &self,
        name: &str,
        password: PasswordHash,
        tags: &[&str],
        keeps_rotation: bool,
    ) -> Result<bool> {
        let is_new = self.user(name).is_err();
        self.0.commit(Command::PutUser(PutUser {
            keeps_rotation,
            ..put(name, Some(password), Some(tags))
        }))?;
        Ok(is_new)
    }
}

impl<B: Backend> UserHandle<B> {
    /// Replaces the password and the tags, where they are given.
    pub fn update(self, password: Option<PasswordHash>, tags: Option<&[&str]>) -> Result {
        self.backend.commit(Command::PutUser(PutUser {
            must_exist: true,
            ..put(&self.name, password, tags)
        }))
    }

    /// Sets a new password, and keeps the current one as the old password.
    pub fn add_password(self, password: PasswordHash) -> Result {
        self.backend.commit(Command::AddPassword(AddPassword {
            user: self.name,
            password,
        }))
    }

    /// Ends the old password, if the user has one.
    pub fn clear_old_password(self) -> Result {
        self.backend.commit(Command::SetOldPassword(SetOldPassword {
            user: self.name,
            password: None,
        }))
    }

    /// Deletes the user and its permissions.
    pub fn delete(self) -> Result {
        let delete = DeleteUser { name: self.name };
        self.backend.commit(Command::DeleteUser(delete))
    }

    /// Sets these limits, and keeps the others.
    pub fn set_limits(mut self, limits: Limits) -> Result {
        self.limits.extend(limits);
        self.commit_limits()
    }

    /// Removes one limit, if the user has it.
    pub fn clear_limit(mut self, name: &str) -> Result {
        let removed = self.limits.remove(name);
        removed.map_or(Ok(()), |_| self.commit_limits())
    }

    /// Removes all limits.
    pub fn clear_limits(mut self) -> Result {
        self.limits.clear();
        self.commit_limits()
    }

    fn commit_limits(self) -> Result {
        self.backend.commit(Command::SetUserLimits(SetUserLimits {
            user: self.name,
            limits: self.limits,
        }))
    }
}
