//! The hashes of users, roles and tokens. They are part of the state hash, which is stored in
//! journals, so they may change only by the rules in `mvcc/hash.rs`.

use super::{AuthToken, Role, User};
use crate::command::AccessType;
use crate::mvcc::hash_record::{HashRecordKind, RecordHashInput};

pub(in crate::mvcc) fn of_user(name: &String, user: &User) -> u128 {
    let password = user.password.iter().map(|password| &password.0);
    RecordHashInput::new(HashRecordKind::User, 0)
        .texts(1, [name])
        .texts(2, password)
        .texts(3, &user.roles)
        .hash()
}

pub(in crate::mvcc) fn of_role(name: &String, role: &Role) -> u128 {
    let record = RecordHashInput::new(HashRecordKind::Role, 0).texts(1, [name]);
    let granted = role.permissions().iter().fold(record, |record, one| {
        let access = match one.access {
            AccessType::Read => 1,
            AccessType::Write => 2,
            AccessType::ReadWrite => 3,
        };
        record
            .uint(2, access)
            .bytes(3, &one.key)
            .bytes(4, &one.range_end)
    });
    granted.hash()
}

pub(in crate::mvcc) fn of_token(digest: u128, token: &AuthToken) -> u128 {
    let record =
        RecordHashInput::new(HashRecordKind::Token, digest as u64).uint(1, (digest >> 64) as u64);
    record.texts(2, [&token.user]).uint(3, token.until).hash()
}
