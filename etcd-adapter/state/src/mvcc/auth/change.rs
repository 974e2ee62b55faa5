//! The commands that change users, roles and logins. As everywhere in the state machine, a command
//! is decided completely before anything changes.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{AuthRefusal, AuthState, AuthToken, ROOT, Role, User};
use crate::command::{AuthCommand, Permission};
use crate::mvcc::MetaKey;

/// The changes of one command. In the lists, `Some` adds or replaces an item, and `None` removes
/// it.
#[derive(Debug, Default)]
pub struct AuthChange {
    enabled: Option<bool>,
    users: Vec<(String, Option<User>)>,
    roles: Vec<(String, Option<Role>)>,
    tokens: Vec<(u128, Option<AuthToken>)>,
}

impl AuthChange {
    fn of_user(name: &str, user: Option<User>) -> AuthChange {
        AuthChange {
            users: vec![(name.to_owned(), user)],
            ..AuthChange::default()
        }
    }

    fn of_role(name: &str, role: Option<Role>) -> AuthChange {
        AuthChange {
            roles: vec![(name.to_owned(), role)],
            ..AuthChange::default()
        }
    }
}

impl AuthState {
    pub(in crate::mvcc) fn decide(&self, command: &AuthCommand) -> Result<AuthChange, AuthRefusal> {
        Ok(match command {
            AuthCommand::Enable if self.enabled => AuthChange::default(),
            AuthCommand::Enable => {
                let root = self.users.get(ROOT).ok_or(AuthRefusal::RootUserMissing)?;
                if !root.is_root() {
                    return Err(AuthRefusal::RootRoleMissing);
                }
                AuthChange {
                    enabled: Some(true),
                    ..AuthChange::default()
                }
            }
            AuthCommand::Disable if !self.enabled => AuthChange::default(),
            AuthCommand::Disable => {
                let tokens = self
                    .tokens
                    .iter()
                    .map(|(digest, _)| (*digest, None))
                    .collect();
                AuthChange {
                    enabled: Some(false),
                    tokens,
                    ..AuthChange::default()
                }
            }
            AuthCommand::UserAdd { name, .. } if name.is_empty() => {
                return Err(AuthRefusal::UserEmpty);
            }
            AuthCommand::UserAdd { name, .. } if self.users.contains_key(name) => {
                return Err(AuthRefusal::UserExists);
            }
            AuthCommand::UserAdd { name, password } => AuthChange::of_user(
                name,
                Some(User {
                    password: password.clone(),
                    roles: BTreeSet::new(),
                }),
            ),
            AuthCommand::UserDelete { name } if self.enabled && name == ROOT => {
                return Err(AuthRefusal::Management);
            }
            AuthCommand::UserDelete { name } => {
                self.user(name)?;
                AuthChange {
                    tokens: self.logins_of(name),
                    ..AuthChange::of_user(name, None)
                }
            }
            AuthCommand::UserChangePassword { name, password } => {
                let user = self.user(name)?;
                let password = user.password.as_ref().map(|_| password.clone());
                AuthChange {
                    tokens: self.logins_of(name),
                    ..AuthChange::of_user(
                        name,
                        Some(User {
                            password,
                            ..user.clone()
                        }),
                    )
                }
            }
            AuthCommand::UserGrantRole { user: name, role } => {
                let mut user = self.user(name)?.clone();
                if role != ROOT {
                    self.role(role)?;
                }
                if user.roles.insert(role.clone()) {
                    AuthChange::of_user(name, Some(user))
                } else {
                    AuthChange::default()
                }
            }
            AuthCommand::UserRevokeRole { user, role }
                if self.enabled && user == ROOT && role == ROOT =>
            {
                return Err(AuthRefusal::Management);
            }
            AuthCommand::UserRevokeRole { user: name, role } => {
                let mut user = self.user(name)?.clone();
                if !user.roles.remove(role) {
                    return Err(AuthRefusal::RoleNotGranted);
                }
                AuthChange::of_user(name, Some(user))
            }
            AuthCommand::RoleAdd { name } if name.is_empty() => return Err(AuthRefusal::RoleEmpty),
            AuthCommand::RoleAdd { name } if self.roles.contains_key(name) => {
                return Err(AuthRefusal::RoleExists);
            }
            AuthCommand::RoleAdd { name } => AuthChange::of_role(name, Some(Role::new(Vec::new()))),
            AuthCommand::RoleDelete { name } if self.enabled && name == ROOT => {
                return Err(AuthRefusal::Management);
            }
            AuthCommand::RoleDelete { name } => {
                self.role(name)?;
                let without = |user: &User| {
                    let roles = user
                        .roles
                        .iter()
                        .filter(|role| *role != name)
                        .cloned()
                        .collect();
                    User {
                        roles,
                        password: user.password.clone(),
                    }
                };
                let concerned = self
                    .users
                    .iter()
                    .filter(|(_, user)| user.roles.contains(name));
                let users = concerned
                    .map(|(name, user)| (name.clone(), Some(without(user))))
                    .collect();
                AuthChange {
                    users,
                    ..AuthChange::of_role(name, None)
                }
            }
            AuthCommand::RoleGrant { permission, .. } if !is_valid_range(permission) => {
                return Err(AuthRefusal::Management);
            }
            AuthCommand::RoleGrant {
                role: name,
                permission,
            } => {
                let permissions =
                    with_permission(self.role(name)?.permissions().to_vec(), permission);
                AuthChange::of_role(name, Some(Role::new(permissions)))
            }
            AuthCommand::RoleRevoke {
                role: name,
                key,
                range_end,
            } => {
                let role = self.role(name)?;
                let stays = |one: &&Permission| one.key != key || one.range_end != range_end;
                let permissions: Vec<_> =
                    role.permissions().iter().filter(stays).cloned().collect();
                if permissions.len() == role.permissions().len() {
                    return Err(AuthRefusal::PermissionNotGranted);
                }
                AuthChange::of_role(name, Some(Role::new(permissions)))
            }
            AuthCommand::Login { .. } if !self.enabled => return Err(AuthRefusal::NotEnabled),
            // The adapter verified the password at `revision`. Users or roles have changed since
            // then, so the password may have changed too.
            AuthCommand::Login { revision, .. } if *revision != self.revision => {
                return Err(AuthRefusal::OldRevision);
            }
            AuthCommand::Login {
                user,
                token,
                now,
                until,
                ..
            } => {
                let mut tokens: Vec<_> = self
                    .tokens
                    .ended(*now, *until)
                    .into_iter()
                    .map(|digest| (digest, None))
                    .collect();
                tokens.push((
                    *token,
                    Some(AuthToken {
                        user: user.clone(),
                        until: *until,
                    }),
                ));
                AuthChange {
                    tokens,
                    ..AuthChange::default()
                }
            }
            AuthCommand::Renew { token, until } => match self.token(*token) {
                Some(known) if known.until < *until => {
                    let token = (
                        *token,
                        Some(AuthToken {
                            user: known.user.clone(),
                            until: *until,
                        }),
                    );
                    AuthChange {
                        tokens: vec![token],
                        ..AuthChange::default()
                    }
                }
                _ => AuthChange::default(),
            },
        })
    }

    /// Applies a change. Adds the keys of the changed records to `dirty`.
    pub(in crate::mvcc) fn commit(&mut self, change: AuthChange, dirty: &mut BTreeSet<MetaKey>) {
        let AuthChange {
            enabled,
            users,
            roles,
            tokens,
        } = change;
        // As in etcd, disabling authentication raises the auth revision, but enabling it does not.
        if !users.is_empty() || !roles.is_empty() || enabled == Some(false) {
            self.revision += 1;
        }
        if !users.is_empty() || !roles.is_empty() || enabled.is_some() {
            dirty.insert(MetaKey::Auth);
        }
        self.enabled = enabled.unwrap_or(self.enabled);
        users
            .into_iter()
            .for_each(|(name, user)| self.set_user(name, user));
        roles
            .into_iter()
            .for_each(|(name, role)| self.set_role(name, role));
        for (digest, token) in tokens {
            self.set_token(digest, token);
            dirty.insert(MetaKey::Token(digest));
        }
    }

    fn user(&self, name: &str) -> Result<&User, AuthRefusal> {
        self.users.get(name).ok_or(AuthRefusal::UserNotFound)
    }

    fn role(&self, name: &str) -> Result<&Role, AuthRefusal> {
        self.roles.get(name).ok_or(AuthRefusal::RoleNotFound)
    }

    /// The changes that remove all logins of a user.
    fn logins_of(&self, user: &str) -> Vec<(u128, Option<AuthToken>)> {
        self.tokens
            .iter()
            .filter(|(_, token)| token.user == user)
            .map(|(digest, _)| (*digest, None))
            .collect()
    }
}

/// Whether the range of a permission can contain any key.
fn is_valid_range(Permission { key, range_end, .. }: &Permission) -> bool {
    !key.is_empty() && (range_end.is_empty() || key < range_end || range_end[..] == [0])
}

/// Adds a permission, in place of an earlier one for the same range.
///
/// This differs from etcd if the role also has a permission with the same first key but another
/// end. etcd then overlooks the permission for the same range, and keeps it beside the new one.
/// This function always replaces, so it may grant less than etcd: when an operator replaces a write
/// permission by a read permission, the write permission is gone.
fn with_permission(mut permissions: Vec<Permission>, new: &Permission) -> Vec<Permission> {
    if let Some(old) = permissions
        .iter_mut()
        .find(|old| old.key == new.key && old.range_end == new.range_end)
    {
        old.access = new.access;
        return permissions;
    }
    let place = permissions.partition_point(|old| old.key <= new.key);
    // Copied, because slices would keep the whole entry in memory.
    let own = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    let own = Permission {
        access: new.access,
        key: own(&new.key),
        range_end: own(&new.range_end),
    };
    permissions.insert(place, own);
    permissions
}
