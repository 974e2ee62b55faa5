//! Derives the feature level of an entry from its content (ADR 55).
//!
//! The patterns here name every field and every variant, so that the compiler asks for the level of
//! each new one. Never use `..`, or an arm that matches everything. A new field raises the level
//! only while it is in use, as in `if *new_flag { 2 } else { 1 }`, because the previous release
//! must read all other entries.

use super::{
    AccessType, AlarmAction, AlarmKind, AuthCommand, Caller, Command, Compare, CompareResult,
    CompareTarget, DeleteRange, EntryBody, Hello, HelloNode, JournaledStatusReport, Op, Permission,
    Put, Range, SortOrder, SortTarget, Txn,
};

impl EntryBody {
    /// The feature level that a reader needs in order to understand this entry.
    pub fn level(&self) -> u32 {
        let EntryBody {
            producer: _,
            seq: _,
            status_report,
            commands,
            callers,
        } = self;
        let reports = status_report.iter().map(of_status_report);
        let callers = callers.iter().flatten().map(of_caller);
        highest(
            commands
                .iter()
                .map(of_command)
                .chain(reports)
                .chain(callers),
        )
    }
}

impl Command {
    /// The feature level that a reader needs in order to understand this command of this caller.
    pub fn level(&self, caller: Option<&Caller>) -> u32 {
        of_command(self).max(caller.map_or(1, of_caller))
    }
}

fn highest(levels: impl Iterator<Item = u32>) -> u32 {
    levels.fold(1, u32::max)
}

fn of_status_report(report: &JournaledStatusReport) -> u32 {
    let JournaledStatusReport {
        applied: _,
        hash: _,
        revision: _,
        time_ms: _,
        flushed: _,
        level: _,
        ready: _,
        listens: _,
    } = report;
    1
}

fn of_caller(caller: &Caller) -> u32 {
    let Caller {
        user: _,
        revision: _,
        is_essential: _,
    } = caller;
    1
}

fn of_command(command: &Command) -> u32 {
    match command {
        Command::Put(put) => of_put(put),
        Command::DeleteRange(delete) => of_delete(delete),
        Command::Txn(txn) => of_txn(txn),
        Command::Hello(hello) => of_hello(hello),
        Command::Auth(command) => of_auth(command),
        Command::Compact { revision: _ }
        | Command::LeaseGrant { id: _, ttl: _ }
        | Command::LeaseRevoke { id: _ }
        | Command::KeepAlive { id: _ }
        | Command::Expire {
            lease: _,
            renewed_at: _,
        }
        | Command::Alarm {
            action: AlarmAction::Activate | AlarmAction::Deactivate,
            member: _,
            kind: AlarmKind::NoSpace | AlarmKind::Corrupt,
        }
        | Command::MemberAdd {
            peer_urls: _,
            learner: _,
            learners_max: _,
        }
        | Command::MemberPromote { id: _ }
        | Command::MemberRemove { id: _, node: _ }
        | Command::MemberUpdate {
            id: _,
            peer_urls: _,
        }
        | Command::MoveLeader { target: _, term: _ }
        | Command::Gone {
            producer: _,
            last_entry: _,
        }
        | Command::MemberForget { id: _ }
        | Command::RaiseLevel { level: _ }
        | Command::Downgrade { target: _ }
        | Command::Restored {
            generation: _,
            raise: _,
        }
        | Command::Note { tag: _, body: _ } => 1,
    }
}

fn of_put(put: &Put) -> u32 {
    let Put {
        key: _,
        value: _,
        lease: _,
        prev_kv: _,
        ignore_value: _,
        ignore_lease: _,
    } = put;
    1
}

fn of_delete(delete: &DeleteRange) -> u32 {
    let DeleteRange {
        key: _,
        range_end: _,
        prev_kv: _,
    } = delete;
    1
}

fn of_txn(txn: &Txn) -> u32 {
    let Txn {
        compare,
        success,
        failure,
    } = txn;
    let ops = success.iter().chain(failure).map(|op| match op {
        Op::Range(range) => of_range(range),
        Op::Put(put) => of_put(put),
        Op::DeleteRange(delete) => of_delete(delete),
        Op::Txn(txn) => of_txn(txn),
        Op::Empty => 1,
    });
    highest(compare.iter().map(of_compare).chain(ops))
}

fn of_compare(compare: &Compare) -> u32 {
    use CompareResult::{Equal, Greater, Less, NotEqual};
    use CompareTarget::{Create, Lease, Mod, Value, Version};
    let Compare {
        key: _,
        range_end: _,
        result: Equal | Greater | Less | NotEqual | CompareResult::Unknown,
        target: Version(_) | Create(_) | Mod(_) | Value(_) | Lease(_) | CompareTarget::Unknown,
    } = compare;
    1
}

fn of_range(range: &Range) -> u32 {
    use SortTarget::{Create, Key, Mod, Value, Version};
    let Range {
        key: _,
        range_end: _,
        limit: _,
        revision: _,
        sort_order: SortOrder::None | SortOrder::Ascend | SortOrder::Descend | SortOrder::Unknown,
        sort_target: Key | Version | Create | Mod | Value | SortTarget::Unknown,
        keys_only: _,
        count_only: _,
        mod_revision_min: _,
        mod_revision_max: _,
        create_revision_min: _,
        create_revision_max: _,
    } = range;
    1
}

fn of_hello(hello: &Hello) -> u32 {
    let Hello {
        name: _,
        peer_urls: _,
        client_urls: _,
        nonce: _,
        replaces: _,
        level: _,
        node: None | Some(HelloNode { id: _, founders: _ }),
    } = hello;
    1
}

fn of_auth(command: &AuthCommand) -> u32 {
    match command {
        AuthCommand::RoleGrant {
            role: _,
            permission,
        } => of_permission(permission),
        AuthCommand::Enable
        | AuthCommand::Disable
        | AuthCommand::UserAdd {
            name: _,
            password: _,
        }
        | AuthCommand::UserDelete { name: _ }
        | AuthCommand::UserChangePassword {
            name: _,
            password: _,
        }
        | AuthCommand::UserGrantRole { user: _, role: _ }
        | AuthCommand::UserRevokeRole { user: _, role: _ }
        | AuthCommand::RoleAdd { name: _ }
        | AuthCommand::RoleDelete { name: _ }
        | AuthCommand::RoleRevoke {
            role: _,
            key: _,
            range_end: _,
        }
        | AuthCommand::Login {
            user: _,
            revision: _,
            token: _,
            now: _,
            until: _,
        }
        | AuthCommand::Renew { token: _, until: _ } => 1,
    }
}

fn of_permission(permission: &Permission) -> u32 {
    let Permission {
        access: AccessType::Read | AccessType::Write | AccessType::ReadWrite,
        key: _,
        range_end: _,
    } = permission;
    1
}
