//! The authentication data in entries: the caller of a command, and changes of users, roles and
//! logins.

use std::fmt;

use bytes::Bytes;

/// The client that sent a command, as identified by the receiving adapter. The state machine checks
/// the client's permissions when it applies the command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub user: String,
    /// The auth revision (etcd's counter of changes to users and roles) at which the adapter
    /// identified the client. If the client presented a signed token, this is the auth revision
    /// that the token names. 0 if the client presented neither a token nor a certificate.
    pub revision: u64,
    /// The adapter admitted the command as essential, so it passes the NOSPACE alarm. The entry
    /// carries this decision, because apply never reads the partition table.
    pub is_essential: bool,
}

impl Caller {
    pub fn new(user: impl Into<String>, revision: u64) -> Caller {
        Caller {
            user: user.into(),
            revision,
            is_essential: false,
        }
    }
}

/// Changes of users, roles and logins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthCommand {
    Enable,
    Disable,
    /// A user without a password can only log in by a certificate.
    UserAdd {
        name: String,
        password: Option<PasswordHash>,
    },
    UserDelete {
        name: String,
    },
    UserChangePassword {
        name: String,
        password: PasswordHash,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        name: String,
    },
    RoleDelete {
        name: String,
    },
    RoleGrant {
        role: String,
        permission: Permission,
    },
    RoleRevoke {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
    /// A user has logged in. An adapter has verified the password at the auth revision `revision`,
    /// and gives the client a token. `token` is only the digest of that token, so that a reader of
    /// the journal cannot use the token. `now` is the time on that adapter's clock, and `until` is
    /// when the token expires, both in milliseconds since 1970.
    Login {
        user: String,
        revision: u64,
        token: u128,
        now: u64,
        until: u64,
    },
    /// Extends the validity of a token, because it was used.
    Renew {
        token: u128,
        until: u64,
    },
}

/// A bcrypt hash, as text. If the hash is empty, every password is refused.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PasswordHash(pub String);

impl fmt::Debug for PasswordHash {
    /// Hides the hash, because commands may be printed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// What a role may do with a range of keys. As in other ranges, an empty end means only `key`, and
/// a single zero byte means everything from `key` on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    pub access: AccessType,
    pub key: Bytes,
    pub range_end: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessType {
    Read,
    Write,
    ReadWrite,
}
