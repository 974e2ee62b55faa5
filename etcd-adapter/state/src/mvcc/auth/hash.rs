//! The hashes of users, roles and tokens. They are part of the state hash, which is stored in
//! journals, so they may change only by the rules in `mvcc/hash.rs`.

use super::{Role, Token, User};
use crate::command::Access;
use crate::mvcc::hash_record::{Kind, Record};

pub(in crate::mvcc) fn of_user(name: &String, user: &User) -> u128 {
    let password = user.password.iter().map(|password| &password.0);
    Record::new(Kind::User, 0)
        .texts(1, [name])
        .texts(2, password)
        .texts(3, &user.roles)
        .hash()
}

pub(in crate::mvcc) fn of_role(name: &String, role: &Role) -> u128 {
    let record = Record::new(Kind::Role, 0).texts(1, [name]);
    let granted = role.permissions().iter().fold(record, |record, one| {
        let access = match one.access {
            Access::Read => 1,
            Access::Write => 2,
            Access::ReadWrite => 3,
        };
        record
            .uint(2, access)
            .bytes(3, &one.key)
            .bytes(4, &one.range_end)
    });
    granted.hash()
}

pub(in crate::mvcc) fn of_token(digest: u128, token: &Token) -> u128 {
    let record = Record::new(Kind::Token, digest as u64).uint(1, (digest >> 64) as u64);
    record.texts(2, [&token.user]).uint(3, token.until).hash()
}
