//! Checks fences and labels against the reference model, and across a restart.

use bytes::Bytes;
use etcd_state::command::*;
use etcd_state::kind::Kind;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::agreement::agree;
use crate::generate;
use crate::replica::{Replica, entries};

/// Turns a generated key or range end into one of Kubernetes. The order stays the same.
fn rename(key: &mut Bytes) {
    let renamed = match &key[..] {
        b"a" => Kind::Pods.fence_key(),
        b"b" => "/registry/pods",
        b"ba" => "/registry/pods/a",
        b"bb" => "/registry/pods/b",
        b"c" => "/registry/pods0",
        b"c\0" => "/registry/secrets/s",
        b"d" => "/registry0",
        _ => return,
    };
    *key = renamed.into();
}

fn rename_range(key: &mut Bytes, range_end: &mut Bytes) {
    rename(key);
    rename(range_end);
}

fn rename_txn(txn: &mut Txn) {
    for compare in &mut txn.compare {
        rename_range(&mut compare.key, &mut compare.range_end);
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            Op::Range(range) => rename_range(&mut range.key, &mut range.range_end),
            Op::Put(put) => rename(&mut put.key),
            Op::DeleteRange(delete) => rename_range(&mut delete.key, &mut delete.range_end),
            Op::Txn(nested) => rename_txn(nested),
            Op::Empty => {}
        }
    }
}

fn renamed(mut command: Command) -> Command {
    match &mut command {
        Command::Put(put) => rename(&mut put.key),
        Command::DeleteRange(delete) => rename_range(&mut delete.key, &mut delete.range_end),
        Command::Txn(txn) => rename_txn(txn),
        _ => {}
    }
    command
}

fn put(key: &'static str) -> Op {
    Op::Put(Put {
        key: key.into(),
        ..Put::default()
    })
}

fn delete(key: &'static str, range_end: &'static str) -> Op {
    Op::DeleteRange(DeleteRange {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    })
}

/// A Txn whose comparison of this key always holds.
fn deliberately(key: &'static str, success: Vec<Op>) -> Command {
    let compare = Compare {
        key: key.into(),
        range_end: Bytes::new(),
        result: CompareResult::Greater,
        target: CompareTarget::Mod(-1),
    };
    Command::Txn(Txn {
        compare: vec![compare],
        success,
        failure: Vec::new(),
    })
}

fn command() -> impl Strategy<Value = Command> {
    let fence = Kind::Pods.fence_key();
    let label = Kind::Pods.label_key();
    let old_keys = delete(Kind::Pods.prefix(), Kind::Pods.prefix_end());
    prop_oneof![
        30 => generate::command().prop_map(renamed),
        3 => Just(deliberately(fence, vec![put(fence)])),
        1 => Just(deliberately(fence, vec![put(fence), old_keys])),
        1 => Just(deliberately(fence, vec![delete(fence, "")])),
        1 => Just(deliberately(label, vec![put(label)])),
        1 => Just(deliberately(label, vec![delete(label, "")])),
    ]
}

proptest! {
    #![proptest_config(generate::cases(400))]
    #[test]
    fn fences_and_labels_refuse_what_the_model_refuses(commands in vec(command(), 1..40)) {
        agree(commands, Vec::new(), Vec::new(), 3)?;
    }
}

#[test]
fn a_restart_finds_the_live_fences_and_labels() {
    let [pods, leases] = [Kind::Pods, Kind::Leases].map(Kind::fence_key);
    let label = Kind::Events.label_key();
    let commands = vec![
        deliberately(pods, vec![put(pods)]),
        deliberately(leases, vec![put(leases)]),
        deliberately(leases, vec![delete(leases, "")]),
        deliberately(label, vec![put(label)]),
    ];
    let (mut replica, _) = Replica::memory();
    for (position, body) in entries([commands]) {
        replica.apply(position, &body);
        replica.write();
    }
    replica.store.flush().unwrap();
    let (_, state) = replica.store.load().unwrap().unwrap();
    assert!(state.is_fenced(Kind::Pods) && !state.is_fenced(Kind::Leases));
    assert_eq!(state.label(), Some(Kind::Events));
}
