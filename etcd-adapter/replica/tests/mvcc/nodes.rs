//! Members that have a node: how a `Hello` finds its record, and when it is refused.

use std::collections::BTreeSet;

use etcd_state::command::*;
use etcd_state::mvcc::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proto::{NodeId, Position};

use crate::producers::{entry, only, run};

fn url(host: u64) -> String {
    format!("https://host{host}:2380")
}

/// The `Hello` of an adapter on this host. Node 0 stands for a plain adapter. Founder n is on host
/// n.
fn hello(
    state: &mut MvccState,
    name: &str,
    node: u64,
    host: u64,
    founders: &[u64],
) -> Result<u64, CommandRefusal> {
    let id = (node != 0).then_some(NodeId(node));
    let hello = Hello {
        name: name.into(),
        peer_urls: vec![url(host)],
        client_urls: Vec::new(),
        nonce: state.applied().0,
        replaces: state
            .member_of(name, id)
            .and_then(|member| member.producer)
            .unwrap_or(Position::NONE),
        level: 1,
        node: id.map(|id| HelloNode {
            id,
            founders: founders.iter().map(|it| (NodeId(*it), url(*it))).collect(),
        }),
    };
    let foreseen = state.member_for(&hello).map(|member| member.id);
    let answer = only(run(state, &EntryBody::hello(hello)));
    assert_eq!(
        answer,
        foreseen
            .clone()
            .map(|member| CommandAnswer::Hello { member })
    );
    foreseen
}

/// Proposes a command through a plain adapter.
fn propose(state: &mut MvccState, command: Command) -> Result<CommandAnswer, CommandRefusal> {
    let producer = state.applied();
    hello(state, "plain", 0, 99, &[]).unwrap();
    only(run(state, &entry(producer, 1, vec![command])))
}

fn add(state: &mut MvccState, host: u64) -> Result<CommandAnswer, CommandRefusal> {
    propose(
        state,
        Command::MemberAdd {
            peer_urls: vec![url(host)],
            learner: true,
            learners_max: 9,
        },
    )
}

fn nodes(state: &MvccState) -> BTreeSet<u64> {
    state
        .members()
        .filter_map(|member| Some(member.node?.0))
        .collect()
}

#[test]
fn the_first_hello_lists_all_founders_and_names_are_labels() {
    let mut state = MvccState::new(7);
    let first = hello(&mut state, "a", 1, 1, &[1, 2, 3]).unwrap();
    assert_eq!(nodes(&state), [1, 2, 3].into());
    let second = hello(&mut state, "a", 2, 2, &[]).unwrap();
    assert_ne!(first, second);
    assert_eq!(hello(&mut state, "b", 1, 5, &[]), Ok(first));
    assert_eq!(
        state.member(first).unwrap().peer_urls,
        [url(1)],
        "only MemberUpdate moves a member"
    );
}

#[test]
fn a_node_needs_a_record_that_no_other_node_has() {
    let mut state = MvccState::new(7);
    let first = hello(&mut state, "a", 1, 1, &[1]).unwrap();
    assert_eq!(
        hello(&mut state, "b", 2, 2, &[1]),
        Err(CommandRefusal::HelloNotAdded)
    );
    for node in [0, 2] {
        assert_eq!(
            hello(&mut state, "a", node, 1, &[1]),
            Err(CommandRefusal::HelloLostData(first))
        );
    }
    let Ok(CommandAnswer::Members {
        added: Some(added), ..
    }) = add(&mut state, 2)
    else {
        panic!()
    };
    assert_eq!(hello(&mut state, "b", 2, 2, &[1]), Ok(added.id));
    assert!(state.member(added.id).unwrap().learner);
}

#[test]
fn a_removal_must_name_the_node_and_bars_it() {
    let mut state = MvccState::new(7);
    let id = hello(&mut state, "a", 1, 1, &[1, 2]).unwrap();
    assert_eq!(
        propose(&mut state, Command::MemberRemove { id, node: None }),
        Err(CommandRefusal::MemberHasNode)
    );
    propose(
        &mut state,
        Command::MemberRemove {
            id,
            node: Some(NodeId(1)),
        },
    )
    .unwrap();
    add(&mut state, 1).unwrap();
    assert_eq!(
        hello(&mut state, "a", 1, 1, &[1, 2]),
        Err(CommandRefusal::HelloRemoved)
    );
    assert!(
        hello(&mut state, "a", 3, 1, &[1, 2]).is_ok(),
        "a stale list of founders must not take the new record"
    );
    assert_eq!(nodes(&state), [2, 3].into());
}

/// This is `--force-new-cluster`: the journal is restored into a new node at the first member's
/// address.
#[test]
fn after_a_restore_only_the_founders_stay_and_keep_their_ids() {
    let mut state = MvccState::new(7);
    let id = hello(&mut state, "a", 1, 1, &[1, 2, 3]).unwrap();
    run(&mut state, &EntryBody::restored(1, 10));
    let node = HelloNode {
        id: NodeId(8),
        founders: vec![(NodeId(8), url(1))],
    };
    let name = "a".into();
    let peer_urls = vec![url(1)];
    let replaces = Position::NONE;
    let again = Hello {
        name,
        peer_urls,
        client_urls: Vec::new(),
        nonce: 99,
        replaces,
        level: 1,
        node: Some(node),
    };
    assert_eq!(
        only(run(&mut state, &EntryBody::hello(again))),
        Ok(CommandAnswer::Hello { member: id })
    );
    assert_eq!(
        state
            .members()
            .map(|member| member.node)
            .collect::<Vec<_>>(),
        [Some(NodeId(8))]
    );
}

proptest! {
    /// Also checks that the stored records give the same state hash, which apply has updated step
    /// by step.
    #[test]
    fn a_node_keeps_its_record_until_a_removal_names_it(
        steps in vec((0..4u8, 0..5u64, 1..5u64, vec(1..5u64, 0..3)), 0..30),
    ) {
        let mut state = MvccState::new(7);
        let mut removed = BTreeSet::new();
        for (kind, node, host, founders) in steps {
            let before = nodes(&state);
            let at_host = state.members().find(|member| member.peer_urls == [url(host)]).map(|member| member.id);
            match (kind, at_host) {
                (0, _) => drop(add(&mut state, host)),
                (1, Some(id)) => {
                    let node = Some(NodeId(node)).filter(|node| node.0 != 0);
                    let had = state.member(id).unwrap().node;
                    if propose(&mut state, Command::MemberRemove { id, node }).is_ok() && had == node {
                        removed.extend(had.map(|node| node.0));
                    }
                }
                _ => drop(hello(&mut state, "a", node, host, &founders)),
            }
            let now = nodes(&state);
            prop_assert_eq!(now.len(), state.members().filter(|member| member.node.is_some()).count());
            prop_assert!(now.is_disjoint(&removed) && before.difference(&now).all(|node| removed.contains(node)));
        }
        let members = state.members().map(|member| MetaKey::Member(member.id));
        let producers = state.producers().keys().map(|id| MetaKey::Producer(*id));
        let mut restore = StateRestorer::new();
        for key in [MetaKey::Scalars, MetaKey::Past, MetaKey::Auth].into_iter().chain(members).chain(producers) {
            restore.record(key, state.record(key).unwrap().into()).unwrap();
        }
        prop_assert_eq!(restore.finish().map(|restored| restored.hash()), Ok(state.hash()));
    }
}
