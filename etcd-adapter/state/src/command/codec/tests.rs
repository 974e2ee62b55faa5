use proptest::collection::vec;
use proptest::prelude::*;

use super::super::*;
use super::*;

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..6).prop_map(Bytes::from)
}

fn texts() -> impl Strategy<Value = Vec<String>> {
    vec("[a-z:/é]{0,6}", 0..3)
}

fn a_put() -> impl Strategy<Value = Put> {
    (bytes(), bytes(), any::<i64>(), any::<(bool, bool, bool)>()).prop_map(
        |(key, value, lease, flags)| Put {
            key,
            value,
            lease,
            prev_kv: flags.0,
            ignore_value: flags.1,
            ignore_lease: flags.2,
        },
    )
}

fn a_delete() -> impl Strategy<Value = DeleteRange> {
    (bytes(), bytes(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| DeleteRange {
        key,
        range_end,
        prev_kv,
    })
}

fn a_range() -> impl Strategy<Value = Range> {
    let order = prop_oneof![
        Just(SortOrder::None),
        Just(SortOrder::Ascend),
        Just(SortOrder::Descend),
        Just(SortOrder::Unknown)
    ];
    let target = prop_oneof![
        Just(SortTarget::Key),
        Just(SortTarget::Version),
        Just(SortTarget::Create),
        Just(SortTarget::Mod),
        Just(SortTarget::Value),
        Just(SortTarget::Unknown)
    ];
    (
        bytes(),
        bytes(),
        any::<[i64; 6]>(),
        order,
        target,
        any::<(bool, bool)>(),
    )
        .prop_map(
            |(key, range_end, n, sort_order, sort_target, flags)| Range {
                key,
                range_end,
                limit: n[0],
                revision: n[1],
                sort_order,
                sort_target,
                keys_only: flags.0,
                count_only: flags.1,
                mod_revision_min: n[2],
                mod_revision_max: n[3],
                create_revision_min: n[4],
                create_revision_max: n[5],
            },
        )
}

fn a_compare() -> impl Strategy<Value = Compare> {
    let result = prop_oneof![
        Just(CompareResult::Equal),
        Just(CompareResult::Greater),
        Just(CompareResult::Less),
        Just(CompareResult::NotEqual),
        Just(CompareResult::Unknown)
    ];
    let target = prop_oneof![
        any::<i64>().prop_map(CompareTarget::Version),
        any::<i64>().prop_map(CompareTarget::Create),
        any::<i64>().prop_map(CompareTarget::Mod),
        bytes().prop_map(CompareTarget::Value),
        any::<i64>().prop_map(CompareTarget::Lease),
        Just(CompareTarget::Unknown)
    ];
    (bytes(), bytes(), result, target).prop_map(|(key, range_end, result, target)| Compare {
        key,
        range_end,
        result,
        target,
    })
}

fn a_txn() -> impl Strategy<Value = Txn> {
    let leaf = prop_oneof![
        a_range().prop_map(Op::Range),
        a_put().prop_map(Op::Put),
        a_delete().prop_map(Op::DeleteRange),
        Just(Op::Empty)
    ];
    let op = leaf.prop_recursive(3, 12, 3, |op| {
        (vec(a_compare(), 0..2), vec(op.clone(), 0..3), vec(op, 0..3)).prop_map(
            |(compare, success, failure)| {
                Op::Txn(Txn {
                    compare,
                    success,
                    failure,
                })
            },
        )
    });
    (vec(a_compare(), 0..3), vec(op.clone(), 0..3), vec(op, 0..3)).prop_map(
        |(compare, success, failure)| Txn {
            compare,
            success,
            failure,
        },
    )
}

fn a_command() -> impl Strategy<Value = Command> {
    let alarm = prop_oneof![Just(AlarmKind::NoSpace), Just(AlarmKind::Corrupt)];
    let action = prop_oneof![Just(AlarmAction::Activate), Just(AlarmAction::Deactivate)];
    prop_oneof![
        a_put().prop_map(Command::Put),
        a_delete().prop_map(Command::DeleteRange),
        a_txn().prop_map(Command::Txn),
        any::<i64>().prop_map(|revision| Command::Compact { revision }),
        any::<(i64, i64)>().prop_map(|(id, ttl)| Command::LeaseGrant { id, ttl }),
        any::<i64>().prop_map(|id| Command::LeaseRevoke { id }),
        any::<i64>().prop_map(|id| Command::KeepAlive { id }),
        any::<(i64, u64)>().prop_map(|(lease, at)| Command::Expire {
            lease,
            renewed_at: Position(at)
        }),
        (action, any::<u64>(), alarm).prop_map(|(action, member, kind)| Command::Alarm {
            action,
            member,
            kind
        }),
        (texts(), any::<bool>(), any::<u32>()).prop_map(|(peer_urls, learner, learners_max)| {
            Command::MemberAdd {
                peer_urls,
                learner,
                learners_max,
            }
        }),
        any::<u64>().prop_map(|id| Command::MemberPromote { id }),
        (any::<u64>(), proptest::option::of(a_node()))
            .prop_map(|(id, node)| Command::MemberRemove { id, node }),
        (any::<u64>(), texts()).prop_map(|(id, peer_urls)| Command::MemberUpdate { id, peer_urls }),
        any::<(u64, u64)>().prop_map(|(target, term)| Command::MoveLeader { target, term }),
        any::<u64>().prop_map(|id| Command::MemberForget { id }),
        (
            "[a-z]{0,4}",
            texts(),
            texts(),
            any::<(u64, u64, u32)>(),
            proptest::option::of(a_hello_node())
        )
            .prop_map(
                |(name, peer_urls, client_urls, (nonce, replaces, level), node)| {
                    Command::Hello(Hello {
                        name,
                        peer_urls,
                        client_urls,
                        nonce,
                        replaces: Position(replaces),
                        level,
                        node,
                    })
                }
            ),
        any::<(u64, u64)>().prop_map(|(p, e)| Command::Gone {
            producer: Position(p),
            last_entry: Position(e)
        }),
        any::<u32>().prop_map(|level| Command::RaiseLevel { level }),
        proptest::option::of("[0-9.]{0,5}").prop_map(|target| Command::Downgrade { target }),
        any::<(u64, u64)>().prop_map(|(generation, raise)| Command::Restored { generation, raise }),
        (NOTES, bytes()).prop_map(|(tag, body)| Command::Note { tag, body }),
        an_auth_command().prop_map(Command::Auth),
    ]
}

fn a_node() -> impl Strategy<Value = proto::NodeId> {
    (1..=u64::MAX).prop_map(proto::NodeId)
}

fn a_hello_node() -> impl Strategy<Value = HelloNode> {
    (a_node(), vec((a_node(), "[a-z]{0,4}"), 0..3))
        .prop_map(|(id, founders)| HelloNode { id, founders })
}

fn an_auth_command() -> impl Strategy<Value = AuthCommand> {
    let name = || "[a-z]{0,4}";
    let access = prop_oneof![
        Just(AccessType::Read),
        Just(AccessType::Write),
        Just(AccessType::ReadWrite)
    ];
    let permission = (access, bytes(), bytes()).prop_map(|(access, key, range_end)| Permission {
        access,
        key,
        range_end,
    });
    prop_oneof![
        Just(AuthCommand::Enable),
        Just(AuthCommand::Disable),
        (name(), proptest::option::of(name().prop_map(PasswordHash)))
            .prop_map(|(name, password)| AuthCommand::UserAdd { name, password }),
        name().prop_map(|name| AuthCommand::UserDelete { name }),
        (name(), name().prop_map(PasswordHash))
            .prop_map(|(name, password)| AuthCommand::UserChangePassword { name, password }),
        (name(), name()).prop_map(|(user, role)| AuthCommand::UserGrantRole { user, role }),
        (name(), name()).prop_map(|(user, role)| AuthCommand::UserRevokeRole { user, role }),
        name().prop_map(|name| AuthCommand::RoleAdd { name }),
        name().prop_map(|name| AuthCommand::RoleDelete { name }),
        (name(), permission)
            .prop_map(|(role, permission)| AuthCommand::RoleGrant { role, permission }),
        (name(), bytes(), bytes()).prop_map(|(role, key, range_end)| AuthCommand::RoleRevoke {
            role,
            key,
            range_end
        }),
        (name(), any::<(u64, u128, u64, u64)>()).prop_map(
            |(user, (revision, token, now, until))| {
                AuthCommand::Login {
                    user,
                    revision,
                    token,
                    now,
                    until,
                }
            }
        ),
        any::<(u128, u64)>().prop_map(|(token, until)| AuthCommand::Renew { token, until }),
    ]
}

fn an_entry() -> impl Strategy<Value = EntryBody> {
    let status_report = proptest::option::of(
        any::<(u64, u128, i64, u64, u64, u32, bool, bool)>().prop_map(|b| JournaledStatusReport {
            applied: Position(b.0),
            hash: b.1,
            revision: b.2,
            time_ms: b.3,
            flushed: Position(b.4),
            level: b.5,
            ready: b.6,
            listens: b.7,
        }),
    );
    let caller =
        ("[a-z]{0,4}", any::<u64>(), any::<bool>()).prop_map(|(user, revision, is_essential)| {
            Caller {
                user,
                revision,
                is_essential,
            }
        });
    let commands = vec((proptest::option::of(caller), a_command()), 0..6);
    (any::<(u64, u64)>(), status_report, commands).prop_map(|(n, status_report, commands)| {
        let (mut callers, commands): (Vec<_>, Vec<_>) = commands.into_iter().unzip();
        callers.truncate(
            callers
                .iter()
                .rposition(Option::is_some)
                .map_or(0, |last| last + 1),
        );
        EntryBody {
            producer: Position(n.0),
            seq: n.1,
            status_report,
            commands,
            callers,
        }
    })
}

proptest! {
    #[test]
    fn an_entry_reads_back_as_it_was_written(entry in an_entry()) {
        prop_assert_eq!(decode(encode(&entry)), Ok(entry));
    }

    #[test]
    fn no_bytes_make_the_decoder_panic(bytes in vec(any::<u8>(), 0..200)) {
        let _ = decode(bytes.into());
    }

    #[test]
    fn an_accepted_entry_has_exactly_one_encoding(entry in an_entry(), at: usize, byte: u8) {
        let mut bytes = encode(&entry).to_vec();
        let at = at % bytes.len();
        bytes[at] = byte;
        if let Ok(other) = decode(bytes.clone().into()) {
            // The decoder accepts every level that it supports, and the encoder writes the lowest.
            bytes[1] = other.level() as u8;
            prop_assert_eq!(encode(&other).to_vec(), bytes);
        }
    }

    #[test]
    fn a_truncated_entry_is_refused(entry in an_entry(), at: usize) {
        let bytes = encode(&entry);
        let cut = decode(bytes.slice(..at % bytes.len()));
        let is_refused = matches!(cut, Err(DecodeError::Malformed(_) | DecodeError::UnknownContent { .. }));
        prop_assert!(is_refused, "{:?}", cut);
    }
}

/// Journals hold these bytes, so they must not change by mistake.
#[test]
fn the_encoding_of_an_entry_is_stable() {
    let key = || Bytes::from_static(b"k");
    let txn = Txn {
        compare: vec![Compare {
            key: key(),
            range_end: Bytes::new(),
            result: CompareResult::Equal,
            target: CompareTarget::Mod(300),
        }],
        success: vec![Op::Put(Put {
            key: key(),
            value: Bytes::from_static(b"v"),
            lease: -1,
            ..Put::default()
        })],
        failure: vec![Op::Range(Range {
            key: key(),
            ..Range::default()
        })],
    };
    let status_report = JournaledStatusReport {
        applied: Position(5),
        hash: 0x1122,
        revision: 3,
        time_ms: 300,
        flushed: Position(4),
        level: 1,
        ready: true,
        listens: false,
    };
    let commands = vec![Command::Txn(txn), Command::KeepAlive { id: 64 }];
    let callers = vec![None, Some(Caller::new("root", 9))];
    let entry = EntryBody {
        producer: Position(200),
        seq: 7,
        status_report: Some(status_report),
        commands,
        callers,
    };
    let head = [1, 1, 0xc8, 0x01, 7, 1];
    let status_report = [
        5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x11, 0x22, 6, 0xac, 0x02, 4, 1, 1,
    ];
    let compare = [2, 3, 1, 0, 1, b'k', 0, 2, 0xd8, 0x04];
    let put = [1, 1, 0, 1, 1, b'k', 1, b'v'];
    let range = [1, 48, 0, 0, 0, 1, b'k', 0, 0, 0, 0, 0, 0, 0];
    let caller = [128, 4, b'r', b'o', b'o', b't', 9];
    let keep_alive = [7, 0x80, 0x01];
    assert_eq!(
        encode(&entry),
        [
            &head[..],
            &status_report,
            &compare,
            &put,
            &range,
            &caller,
            &keep_alive
        ]
        .concat()
    );
}

#[test]
fn an_entry_of_a_higher_level_keeps_its_header() {
    let header = EntryHeader {
        level: LEVEL + 1,
        producer: Position(7),
        seq: 3,
    };
    let bytes = vec![FORMAT, header.level as u8, 7, 3, 0, 0];
    let why = MalformedBytes::Unknown("feature level");
    assert_eq!(
        decode(bytes.into()),
        Err(DecodeError::UnknownContent { header, why })
    );
}

/// Earlier releases rely on the signature to tell such an entry from stray bytes.
#[test]
fn an_entry_without_a_producer_has_the_signature() {
    let entry = EntryBody::restored(1, 1);
    let payload = encode(&entry);
    assert!(payload.starts_with(&format::SIGNATURE));
    assert_eq!(decode(payload), Ok(entry));
}

#[test]
fn an_unknown_format_is_distinguished_from_the_bytes_of_a_stranger() {
    let later = [&format::SIGNATURE[..], &[format::LZ4 + 1], b"anything"].concat();
    assert_eq!(
        decode(later.into()),
        Err(DecodeError::UnknownFormat { format: 3 })
    );
    assert_eq!(
        decode(format::pack(vec![4; 5000])),
        Err(DecodeError::UnknownFormat { format: 4 })
    );
    for stray in [&b"hello"[..], b"\x03anything"] {
        let malformed = MalformedBytes::Unknown("format").into();
        assert_eq!(decode(Bytes::from_static(stray)), Err(malformed));
    }
}

#[test]
fn txns_nested_too_deep_are_refused() {
    let nested = |depth: usize| {
        let mut txn = Txn::default();
        for _ in 1..depth {
            txn = Txn {
                success: vec![Op::Txn(txn)],
                ..Txn::default()
            };
        }
        let commands = vec![Command::Txn(txn)];
        decode(encode(&EntryBody {
            producer: Position(1),
            seq: 1,
            status_report: None,
            commands,
            callers: vec![],
        }))
    };
    assert!(nested(TXN_DEPTH_MAX).is_ok());
    assert!(matches!(
        nested(TXN_DEPTH_MAX + 1),
        Err(DecodeError::UnknownContent {
            why: MalformedBytes::Deep,
            ..
        })
    ));
}
