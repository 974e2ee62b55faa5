//! The records of users, roles and logins in the store. Users and roles are one record, because
//! they are few and rarely change. Each login has a record of its own.

use super::{AuthState, AuthToken, Role, User};
use crate::command::wire::{FieldReader, MalformedBytes, put_bytes, put_uint};
use crate::command::{PasswordHash, permission, put_permission};

impl AuthState {
    pub(in crate::mvcc) fn record(&self) -> Vec<u8> {
        let mut out = vec![self.enabled.into()];
        put_uint(&mut out, self.revision);
        put_uint(&mut out, self.users.len() as u64);
        for (name, user) in &self.users {
            put_bytes(&mut out, name.as_bytes());
            out.push(user.password.is_some().into());
            if let Some(PasswordHash(hash)) = &user.password {
                put_bytes(&mut out, hash.as_bytes());
            }
            put_uint(&mut out, user.roles.len() as u64);
            user.roles
                .iter()
                .for_each(|role| put_bytes(&mut out, role.as_bytes()));
        }
        put_uint(&mut out, self.roles.len() as u64);
        for (name, role) in &self.roles {
            put_bytes(&mut out, name.as_bytes());
            put_uint(&mut out, role.permissions.len() as u64);
            role.permissions
                .iter()
                .for_each(|permission| put_permission(&mut out, permission));
        }
        out
    }

    /// Approximate size of users, roles and logins in a checkpoint, in bytes before compression.
    pub fn record_bytes(&self) -> u64 {
        /// Bytes for the digest of a login's token, its expiry time, and the lengths of its fields.
        const TOKEN_BYTES: usize = 40;
        let tokens = self
            .tokens
            .iter()
            .map(|(_, token)| TOKEN_BYTES + token.user.len());
        (self.record().len() + tokens.sum::<usize>()) as u64
    }

    pub(in crate::mvcc) fn token_record(&self, digest: u128) -> Option<Vec<u8>> {
        let token = self.token(digest)?;
        let mut out = Vec::with_capacity(32);
        put_bytes(&mut out, token.user.as_bytes());
        put_uint(&mut out, token.until);
        Some(out)
    }

    pub(in crate::mvcc) fn restore(
        &mut self,
        mut reader: FieldReader,
    ) -> Result<(), MalformedBytes> {
        self.enabled = reader.bool()?;
        self.revision = reader.uint()?;
        for _ in 0..reader.count()? {
            let name = reader.text()?;
            let password = if reader.bool()? {
                Some(PasswordHash(reader.text()?))
            } else {
                None
            };
            let roles = reader.texts()?.into_iter().collect();
            self.set_user(name, Some(User { password, roles }));
        }
        for _ in 0..reader.count()? {
            let name = reader.text()?;
            let permissions = (0..reader.count()?)
                .map(|_| permission(&mut reader))
                .collect::<Result<_, _>>()?;
            self.set_role(name, Some(Role::new(permissions)));
        }
        reader.end()
    }

    pub(in crate::mvcc) fn restore_token(
        &mut self,
        digest: u128,
        mut reader: FieldReader,
    ) -> Result<(), MalformedBytes> {
        let token = AuthToken {
            user: reader.text()?,
            until: reader.uint()?,
        };
        self.set_token(digest, Some(token));
        reader.end()
    }
}
