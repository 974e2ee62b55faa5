//! The encoding of callers, and of the commands about users, roles and logins.

use super::super::wire::{FieldReader, MalformedBytes, put_bytes, put_uint};
use super::super::{AccessType, AuthCommand, Caller, PasswordHash, Permission};

/// The tags of these commands.
pub(super) const TAGS: std::ops::RangeInclusive<u8> = 20..=32;

const ENABLE: u8 = 20;
const DISABLE: u8 = 21;
const USER_ADD: u8 = 22;
const USER_DELETE: u8 = 23;
const USER_CHANGE_PASSWORD: u8 = 24;
const USER_GRANT_ROLE: u8 = 25;
const USER_REVOKE_ROLE: u8 = 26;
const ROLE_ADD: u8 = 27;
const ROLE_DELETE: u8 = 28;
const ROLE_GRANT: u8 = 29;
const ROLE_REVOKE: u8 = 30;
const LOGIN: u8 = 31;
const RENEW: u8 = 32;

pub(super) fn put_caller(out: &mut Vec<u8>, caller: &Caller) {
    put_bytes(out, caller.user.as_bytes());
    put_uint(out, caller.revision);
}

pub(super) fn caller(reader: &mut FieldReader) -> Result<Caller, MalformedBytes> {
    Ok(Caller::new(reader.text()?, reader.uint()?))
}

pub(super) fn put_command(out: &mut Vec<u8>, command: &AuthCommand) {
    let mut texts = |tag: u8, texts: &[&str]| {
        out.push(tag);
        texts
            .iter()
            .for_each(|text| put_bytes(out, text.as_bytes()));
    };
    match command {
        AuthCommand::Enable => texts(ENABLE, &[]),
        AuthCommand::Disable => texts(DISABLE, &[]),
        AuthCommand::UserAdd { name, password } => {
            texts(USER_ADD, &[name]);
            out.push(password.is_some().into());
            if let Some(PasswordHash(hash)) = password {
                put_bytes(out, hash.as_bytes());
            }
        }
        AuthCommand::UserDelete { name } => texts(USER_DELETE, &[name]),
        AuthCommand::UserChangePassword { name, password } => {
            texts(USER_CHANGE_PASSWORD, &[name, &password.0])
        }
        AuthCommand::UserGrantRole { user, role } => texts(USER_GRANT_ROLE, &[user, role]),
        AuthCommand::UserRevokeRole { user, role } => texts(USER_REVOKE_ROLE, &[user, role]),
        AuthCommand::RoleAdd { name } => texts(ROLE_ADD, &[name]),
        AuthCommand::RoleDelete { name } => texts(ROLE_DELETE, &[name]),
        AuthCommand::RoleGrant { role, permission } => {
            texts(ROLE_GRANT, &[role]);
            put_permission(out, permission);
        }
        AuthCommand::RoleRevoke {
            role,
            key,
            range_end,
        } => {
            texts(ROLE_REVOKE, &[role]);
            put_bytes(out, key);
            put_bytes(out, range_end);
        }
        AuthCommand::Login {
            user,
            revision,
            token,
            now,
            until,
        } => {
            texts(LOGIN, &[user]);
            put_uint(out, *revision);
            out.extend_from_slice(&token.to_be_bytes());
            put_uint(out, *now);
            put_uint(out, *until);
        }
        AuthCommand::Renew { token, until } => {
            texts(RENEW, &[]);
            out.extend_from_slice(&token.to_be_bytes());
            put_uint(out, *until);
        }
    }
}

pub(super) fn command(tag: u8, reader: &mut FieldReader) -> Result<AuthCommand, MalformedBytes> {
    Ok(match tag {
        ENABLE => AuthCommand::Enable,
        DISABLE => AuthCommand::Disable,
        USER_ADD => {
            let name = reader.text()?;
            let password = if reader.bool()? {
                Some(PasswordHash(reader.text()?))
            } else {
                None
            };
            AuthCommand::UserAdd { name, password }
        }
        USER_DELETE => AuthCommand::UserDelete {
            name: reader.text()?,
        },
        USER_CHANGE_PASSWORD => AuthCommand::UserChangePassword {
            name: reader.text()?,
            password: PasswordHash(reader.text()?),
        },
        USER_GRANT_ROLE => AuthCommand::UserGrantRole {
            user: reader.text()?,
            role: reader.text()?,
        },
        USER_REVOKE_ROLE => AuthCommand::UserRevokeRole {
            user: reader.text()?,
            role: reader.text()?,
        },
        ROLE_ADD => AuthCommand::RoleAdd {
            name: reader.text()?,
        },
        ROLE_DELETE => AuthCommand::RoleDelete {
            name: reader.text()?,
        },
        ROLE_GRANT => AuthCommand::RoleGrant {
            role: reader.text()?,
            permission: permission(reader)?,
        },
        ROLE_REVOKE => AuthCommand::RoleRevoke {
            role: reader.text()?,
            key: reader.bytes()?,
            range_end: reader.bytes()?,
        },
        LOGIN => AuthCommand::Login {
            user: reader.text()?,
            revision: reader.uint()?,
            token: reader.u128()?,
            now: reader.uint()?,
            until: reader.uint()?,
        },
        RENEW => AuthCommand::Renew {
            token: reader.u128()?,
            until: reader.uint()?,
        },
        _ => return Err(MalformedBytes::Unknown("command")),
    })
}

pub(crate) fn put_permission(out: &mut Vec<u8>, permission: &Permission) {
    out.push(match permission.access {
        AccessType::Read => 0,
        AccessType::Write => 1,
        AccessType::ReadWrite => 2,
    });
    put_bytes(out, &permission.key);
    put_bytes(out, &permission.range_end);
}

pub(crate) fn permission(reader: &mut FieldReader) -> Result<Permission, MalformedBytes> {
    Ok(Permission {
        access: match reader.byte()? {
            0 => AccessType::Read,
            1 => AccessType::Write,
            2 => AccessType::ReadWrite,
            _ => return Err(MalformedBytes::Unknown("permission")),
        },
        key: reader.bytes()?,
        range_end: reader.bytes()?,
    })
}
