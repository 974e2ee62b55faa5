//! etcd's rules, as tables: who may do what, and how users and roles change.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proto::Position;

use super::keys::{KeySet, cover, have_all};
use super::{AuthRefusal, AuthState};
use crate::command::*;
use crate::mvcc::{CommandRefusal, Key, Lease, MvccState, StateRestorer};

type Keys = (&'static str, &'static str);

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn permission(access: AccessType, (key, range_end): Keys) -> Permission {
    Permission {
        access,
        key: bytes(key),
        range_end: bytes(range_end),
    }
}

fn change(auth: &mut AuthState, command: AuthCommand) -> Result<(), AuthRefusal> {
    let change = auth.decide(&command)?;
    auth.commit(change, &mut BTreeSet::new());
    Ok(())
}

fn add_user(name: &str) -> AuthCommand {
    AuthCommand::UserAdd {
        name: name.into(),
        password: Some(PasswordHash("hash".into())),
    }
}

fn grant(role: &str, access: AccessType, keys: Keys) -> AuthCommand {
    AuthCommand::RoleGrant {
        role: role.into(),
        permission: permission(access, keys),
    }
}

fn grant_role(user: &str, role: &str) -> AuthCommand {
    AuthCommand::UserGrantRole {
        user: user.into(),
        role: role.into(),
    }
}

/// Authentication is enabled, and `alice` has these permissions in one role. Lease 1 has the key
/// `secret`.
fn state(permissions: &[(AccessType, Keys)]) -> MvccState {
    let mut state = MvccState::new(1);
    let granted = permissions
        .iter()
        .map(|(access, keys)| grant("role", *access, *keys));
    let role = AuthCommand::RoleAdd {
        name: "role".into(),
    };
    let commands = [
        add_user("root"),
        grant_role("root", "root"),
        add_user("alice"),
        role,
    ];
    for command in commands
        .into_iter()
        .chain(granted)
        .chain([grant_role("alice", "role"), AuthCommand::Enable])
    {
        change(&mut state.auth, command).unwrap();
    }
    let keys = BTreeSet::from([Key::from(&b"secret"[..])]);
    state.leases.insert(
        1,
        Lease {
            ttl: 60,
            renewed_at: Position(1),
            keys,
            tenant: None,
        },
    );
    state.leases.insert(
        2,
        Lease {
            ttl: 60,
            renewed_at: Position(1),
            keys: BTreeSet::new(),
            tenant: None,
        },
    );
    state
}

fn as_user(state: &MvccState, user: &str) -> Caller {
    Caller::new(user, state.auth.revision())
}

/// The result of the permission check for a command from `alice`.
fn check_as_alice(state: &MvccState, command: Command) -> Result<(), AuthRefusal> {
    match state.check_command(Some(&as_user(state, "alice")), &command) {
        Ok(()) => Ok(()),
        Err(CommandRefusal::Auth(refusal)) => Err(refusal),
        Err(other) => panic!("{other}"),
    }
}

fn put(key: &'static str) -> Put {
    Put {
        key: bytes(key),
        ..Put::default()
    }
}

fn delete((key, range_end): Keys, prev_kv: bool) -> DeleteRange {
    DeleteRange {
        key: bytes(key),
        range_end: bytes(range_end),
        prev_kv,
    }
}

fn read((key, range_end): Keys) -> Op {
    Op::Range(Range {
        key: bytes(key),
        range_end: bytes(range_end),
        ..Range::default()
    })
}

fn nested(op: Op) -> Command {
    let inner = Txn {
        failure: vec![op],
        ..Txn::default()
    };
    Command::Txn(Txn {
        success: vec![Op::Txn(inner)],
        ..Txn::default()
    })
}

use AccessType::{Read, ReadWrite, Write};
use AuthRefusal::PermissionDenied;

/// CVE-2026-33343, and pull requests 21681 and 21685 of etcd: etcd permitted these operations
/// without the needed permissions if they were inside a nested Txn.
#[test]
fn a_nested_txn_needs_the_permissions_of_its_parts() {
    let state = state(&[(Write, ("k", ""))]);
    assert_eq!(check_as_alice(&state, nested(Op::Put(put("k")))), Ok(()));
    for op in [
        read(("k", "")),
        Op::Put(put("other")),
        Op::Put(Put {
            prev_kv: true,
            ..put("k")
        }),
        Op::Put(Put {
            lease: 1,
            ..put("k")
        }),
        Op::DeleteRange(delete(("k", ""), true)),
        Op::DeleteRange(delete(("k", "l"), false)),
    ] {
        assert_eq!(
            check_as_alice(&state, nested(op.clone())),
            Err(PermissionDenied),
            "{op:?}"
        );
    }
}

/// GHSA-xg4h-6gfc-h4m8 of etcd: a watch on an open-ended range was checked as a watch on a single
/// key.
#[test]
fn permission_for_one_key_does_not_cover_later_keys() {
    let state = state(&[(Read, ("k", ""))]);
    let reads = |range_end: &str| {
        state
            .auth
            .check_read(&as_user(&state, "alice"), b"k", range_end.as_bytes())
    };
    assert_eq!(
        ["", "\0", "l"].map(reads),
        [Ok(()), Err(PermissionDenied), Err(PermissionDenied)]
    );
}

/// CVE-2026-33413 of etcd: these commands were open to clients that had not logged in.
#[test]
fn maintenance_commands_need_the_root_role() {
    let state = state(&[(ReadWrite, ("\0", "\0"))]);
    let by = |user: &str, revision, command: &Command| {
        state.check_command(Some(&Caller::new(user, revision)), command)
    };
    for command in [
        Command::Compact { revision: 1 },
        Command::Alarm {
            action: AlarmAction::Activate,
            member: 0,
            kind: AlarmKind::NoSpace,
        },
        Command::MemberRemove { id: 1, node: None },
        Command::MoveLeader { target: 1, term: 1 },
        Command::Downgrade { target: None },
        Command::Auth(AuthCommand::Disable),
    ] {
        assert_eq!(
            by("", 0, &command),
            Err(AuthRefusal::UserEmpty.into()),
            "{command:?}"
        );
        assert_eq!(
            by("alice", 9, &command),
            Err(PermissionDenied.into()),
            "{command:?}"
        );
        assert_eq!(
            by("nobody", 9, &command),
            Err(AuthRefusal::UserNotFound.into()),
            "{command:?}"
        );
        assert_eq!(by("root", 1, &command), Ok(()), "{command:?}");
        assert_eq!(
            state.check_command(None, &command),
            Ok(()),
            "a command without a caller is permitted: {command:?}"
        );
    }
}

#[test]
fn ls_12_a_lease_needs_write_permission_for_its_keys() {
    let writer = state(&[(Write, ("secret", ""))]);
    let reader = state(&[(Read, ("\0", "\0")), (Write, ("k", ""))]);
    for command in [
        Command::LeaseRevoke { id: 1 },
        Command::KeepAlive { id: 1 },
        Command::Put(Put {
            lease: 1,
            ..put("k")
        }),
    ] {
        assert_eq!(
            check_as_alice(&reader, command.clone()),
            Err(PermissionDenied),
            "{command:?}"
        );
    }
    for id in [1, 2, 3] {
        assert_eq!(check_as_alice(&writer, Command::LeaseRevoke { id }), Ok(()));
        assert_eq!(check_as_alice(&writer, Command::KeepAlive { id }), Ok(()));
    }
    let keys = &writer.leases[&1].keys;
    assert_eq!(
        writer
            .auth
            .check_lease_read(&as_user(&writer, "alice"), keys),
        Err(PermissionDenied)
    );
    assert_eq!(
        reader
            .auth
            .check_lease_read(&as_user(&reader, "alice"), keys),
        Ok(())
    );
    let anonymous = Caller::default();
    for command in [
        Command::LeaseGrant { id: 5, ttl: 5 },
        Command::KeepAlive { id: 9 },
    ] {
        assert_eq!(
            writer.check_command(Some(&anonymous), &command),
            Err(AuthRefusal::UserEmpty.into())
        );
    }
}

#[test]
fn au_13_each_operation_needs_its_own_permission() {
    let compare = |key: &'static str| Compare {
        key: bytes(key),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::Version(0),
    };
    let if_equal = |key| {
        Command::Txn(Txn {
            compare: vec![compare(key)],
            ..Txn::default()
        })
    };
    let state = state(&[
        (Read, ("r", "s")),
        (Write, ("w", "x")),
        (ReadWrite, ("b", "c")),
    ]);
    for (command, permitted) in [
        (Command::Put(put("w1")), true),
        (Command::Put(put("r1")), false),
        (Command::Put(put("x")), false),
        (
            Command::Put(Put {
                prev_kv: true,
                ..put("w1")
            }),
            false,
        ),
        (
            Command::Put(Put {
                prev_kv: true,
                ..put("b1")
            }),
            true,
        ),
        (Command::DeleteRange(delete(("w", "x"), false)), true),
        (Command::DeleteRange(delete(("w", "x"), true)), false),
        (Command::DeleteRange(delete(("b", "c"), true)), true),
        (Command::DeleteRange(delete(("w", "\0"), false)), false),
        (if_equal("r1"), true),
        (if_equal("w1"), false),
    ] {
        let expected = if permitted {
            Ok(())
        } else {
            Err(PermissionDenied)
        };
        assert_eq!(
            check_as_alice(&state, command.clone()),
            expected,
            "{command:?}"
        );
    }
}

#[test]
fn au_11_a_change_of_users_invalidates_pending_commands() {
    let mut state = state(&[(Write, ("k", ""))]);
    let before = as_user(&state, "alice");
    change(&mut state.auth, add_user("bob")).unwrap();
    let put = Command::Put(put("k"));
    assert_eq!(
        state.check_command(Some(&before), &put),
        Err(AuthRefusal::OldRevision.into())
    );
    assert_eq!(
        state.check_command(Some(&Caller::default()), &put),
        Err(AuthRefusal::UserEmpty.into())
    );
    assert_eq!(check_as_alice(&state, put.clone()), Ok(()));
    change(&mut state.auth, AuthCommand::Disable).unwrap();
    assert_eq!(state.check_command(Some(&Caller::default()), &put), Ok(()));
}

/// Each command with etcd's answer, and the auth revision after the command.
#[test]
fn au_1_2_3_4_5_6_users_and_roles_change_by_etcds_rules() {
    use AuthCommand::*;
    let text = str::to_owned;
    let revoke_role = |user: &str, role: &str| UserRevokeRole {
        user: text(user),
        role: text(role),
    };
    let revoke = |range_end| RoleRevoke {
        role: text("r"),
        key: bytes("k"),
        range_end: bytes(range_end),
    };
    let password = |name: &str| UserChangePassword {
        name: text(name),
        password: PasswordHash(text("new")),
    };
    let mut auth = AuthState::default();
    let steps = [
        (Disable, Ok(()), 1),
        (Enable, Err(AuthRefusal::RootUserMissing), 1),
        (add_user(""), Err(AuthRefusal::UserEmpty), 1),
        (add_user("root"), Ok(()), 2),
        (add_user("root"), Err(AuthRefusal::UserExists), 2),
        (Enable, Err(AuthRefusal::RootRoleMissing), 2),
        (
            grant_role("nobody", "root"),
            Err(AuthRefusal::UserNotFound),
            2,
        ),
        (grant_role("root", "r"), Err(AuthRefusal::RoleNotFound), 2),
        (grant_role("root", "root"), Ok(()), 3),
        (grant_role("root", "root"), Ok(()), 3),
        (Enable, Ok(()), 3),
        (Enable, Ok(()), 3),
        (
            UserDelete { name: text("root") },
            Err(AuthRefusal::Management),
            3,
        ),
        (revoke_role("root", "root"), Err(AuthRefusal::Management), 3),
        (
            RoleDelete { name: text("root") },
            Err(AuthRefusal::Management),
            3,
        ),
        (RoleAdd { name: text("") }, Err(AuthRefusal::RoleEmpty), 3),
        (RoleAdd { name: text("r") }, Ok(()), 4),
        (RoleAdd { name: text("r") }, Err(AuthRefusal::RoleExists), 4),
        (
            grant("nothing", Read, ("k", "")),
            Err(AuthRefusal::RoleNotFound),
            4,
        ),
        (grant("r", Read, ("", "")), Err(AuthRefusal::Management), 4),
        (
            grant("r", Read, ("k", "k")),
            Err(AuthRefusal::Management),
            4,
        ),
        (grant("r", Read, ("k", "")), Ok(()), 5),
        (grant("r", Read, ("k", "l")), Ok(()), 6),
        (grant("r", ReadWrite, ("k", "")), Ok(()), 7),
        (revoke("m"), Err(AuthRefusal::PermissionNotGranted), 7),
        (revoke("l"), Ok(()), 8),
        (add_user("alice"), Ok(()), 9),
        (grant_role("alice", "r"), Ok(()), 10),
        (password("nobody"), Err(AuthRefusal::UserNotFound), 10),
        (password("alice"), Ok(()), 11),
        (
            revoke_role("alice", "other"),
            Err(AuthRefusal::RoleNotGranted),
            11,
        ),
        (RoleDelete { name: text("r") }, Ok(()), 12),
        (
            RoleDelete { name: text("r") },
            Err(AuthRefusal::RoleNotFound),
            12,
        ),
        (
            revoke_role("alice", "r"),
            Err(AuthRefusal::RoleNotGranted),
            12,
        ),
        (
            UserDelete {
                name: text("alice"),
            },
            Ok(()),
            13,
        ),
        (
            UserDelete {
                name: text("alice"),
            },
            Err(AuthRefusal::UserNotFound),
            13,
        ),
        (Disable, Ok(()), 14),
        (UserDelete { name: text("root") }, Ok(()), 15),
    ];
    for (command, expected, revision) in steps {
        assert_eq!(
            (change(&mut auth, command.clone()), auth.revision()),
            (expected, revision),
            "{command:?}"
        );
    }
    assert_eq!(
        (auth.sum(), auth.is_enabled()),
        (0, false),
        "nothing is left"
    );
}

#[test]
fn a_smaller_permission_replaces_the_one_for_the_same_range() {
    let state = state(&[
        (Read, ("k", "")),
        (ReadWrite, ("k", "l")),
        (Read, ("k", "l")),
    ]);
    assert_eq!(
        check_as_alice(&state, Command::Put(put("k1"))),
        Err(PermissionDenied)
    );
    assert_eq!(
        state.auth.roles()["role"].permissions(),
        [permission(Read, ("k", "")), permission(Read, ("k", "l"))]
    );
}

#[test]
fn au_9_expiry_password_change_and_auth_disable_end_logins() {
    let login = |user: &str, revision, token, now, until| AuthCommand::Login {
        user: user.into(),
        revision,
        token,
        now,
        until,
    };
    let mut auth = state(&[]).auth;
    let revision = auth.revision();
    assert_eq!(
        change(&mut auth, login("alice", revision - 1, 1, 0, 9)),
        Err(AuthRefusal::OldRevision)
    );
    for (user, token, until) in [("alice", 1, 10), ("alice", 2, 30), ("root", 3, 20)] {
        change(&mut auth, login(user, revision, token, 0, until)).unwrap();
    }
    change(
        &mut auth,
        AuthCommand::Renew {
            token: 1,
            until: 40,
        },
    )
    .unwrap();
    change(
        &mut auth,
        AuthCommand::Renew {
            token: 9,
            until: 40,
        },
    )
    .unwrap();
    let known = |auth: &AuthState| {
        (1..=9)
            .filter(|token| auth.token(*token).is_some())
            .collect::<Vec<u128>>()
    };
    change(&mut auth, login("root", revision, 4, 25, 50)).unwrap();
    assert_eq!(known(&auth), [1, 2, 4], "token 3 has expired");
    change(&mut auth, login("root", revision, 5, 26, 3_600_000)).unwrap();
    change(&mut auth, login("alice", revision, 6, 27, 50)).unwrap();
    assert_eq!(
        known(&auth),
        [1, 2, 4, 6],
        "token 5 came from a clock that is ahead"
    );
    let password = PasswordHash("new".into());
    change(
        &mut auth,
        AuthCommand::UserChangePassword {
            name: "alice".into(),
            password,
        },
    )
    .unwrap();
    assert_eq!(known(&auth), [4]);
    change(&mut auth, AuthCommand::Disable).unwrap();
    assert_eq!(known(&auth), []);
    let revision = auth.revision();
    assert_eq!(
        change(&mut auth, login("root", revision, 5, 0, 9)),
        Err(AuthRefusal::NotEnabled)
    );
}

#[test]
fn users_roles_and_logins_outlive_the_process() {
    let mut state = state(&[(Read, ("k", "l"))]);
    state.leases.clear();
    let login = AuthCommand::Login {
        user: "alice".into(),
        revision: state.auth.revision(),
        token: 7,
        now: 0,
        until: 9,
    };
    let mut dirty = BTreeSet::from([crate::mvcc::MetaKey::Scalars, crate::mvcc::MetaKey::Auth]);
    let change = state.auth.decide(&login).unwrap();
    state.auth.commit(change, &mut dirty);
    let mut restore = StateRestorer::new();
    for key in dirty {
        assert_eq!(crate::mvcc::MetaKey::from_bytes(&key.to_bytes()), Ok(key));
        restore
            .record(key, state.record(key).unwrap().into())
            .unwrap();
    }
    // `finish` verifies the state hash, which covers users, roles and logins.
    let restored = restore.finish().unwrap();
    assert_eq!(restored.auth.token(7), state.auth.token(7));
    assert_eq!(check_as_alice(&restored, nested(read(("k", "l")))), Ok(()));
}

/// Every key of one to three letters from `\0`, `a` and `b`. These keys stand in for all possible
/// keys: the bounds of the test's ranges have at most two letters, so between any two bounds there
/// is one of these keys.
fn all_keys() -> Vec<Vec<u8>> {
    let longer = |keys: &[Vec<u8>]| -> Vec<Vec<u8>> {
        keys.iter()
            .flat_map(|key| {
                b"\0ab"
                    .iter()
                    .map(move |letter| [&key[..], &[*letter]].concat())
            })
            .collect()
    };
    let one = longer(&[Vec::new()]);
    let two = longer(&one);
    [longer(&two), two, one].concat()
}

fn range() -> impl Strategy<Value = (Bytes, Bytes)> {
    let key = || vec(prop_oneof![Just(b'a'), Just(b'b')], 1..2).prop_map(Bytes::from);
    let end = prop_oneof![
        Just(Bytes::new()),
        Just(bytes("\0")),
        Just(bytes("ab")),
        Just(bytes("b")),
        Just(bytes("bb"))
    ];
    (key(), end).prop_filter("an empty range", |(key, end)| {
        end.len() < 2 && end != "b" || key < end
    })
}

proptest! {
    #[test]
    fn permissions_of_several_roles_combine(
        roles in vec(vec(range(), 0..4), 0..3),
        (key, range_end) in range(),
        some in vec(0..39usize, 0..6),
    ) {
        let permitted = |(key, range_end): (Bytes, Bytes)| Permission { access: Read, key, range_end };
        let roles: Vec<Vec<Permission>> =
            roles.into_iter().map(|ranges| ranges.into_iter().map(permitted).collect()).collect();
        let sets: Vec<KeySet> = roles.iter().map(|permissions| KeySet::of(permissions.iter())).collect();
        let sets: Vec<&KeySet> = sets.iter().collect();
        let is_in = |all: &[u8], key: &Bytes, end: &Bytes| match &end[..] {
            b"" => all == &key[..],
            b"\0" => all >= &key[..],
            end => all >= &key[..] && all < end,
        };
        let may = |key: &Vec<u8>| roles.iter().flatten().any(|one| is_in(key, &one.key, &one.range_end));
        let keys = all_keys();
        let expected = keys.iter().filter(|one| is_in(one, &key, &range_end)).all(may);
        prop_assert_eq!(cover(&sets, &key, &range_end), expected);
        let some: BTreeSet<Key> = some.into_iter().map(|i| Key::from(&keys[i][..])).collect();
        prop_assert_eq!(have_all(&sets, &some), some.iter().all(|key| may(&key.to_vec())));
    }
}
