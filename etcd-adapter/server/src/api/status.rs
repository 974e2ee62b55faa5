//! Errors for clients, with etcd's codes and texts. Each is defined once, here.
//!
//! Clients compare the texts, so a changed text breaks clients.

use std::sync::Arc;

use proto::tool::TOOL;
use tonic::{Code, Status};

use etcd_http2::CallHadNoEffect;
use etcd_replica::view::ReadError;
use etcd_state::command;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{AuthRefusal, CommandAnswer, CommandRefusal, CommandReply, Revision};

/// An error of etcd's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdError(pub Code, pub &'static str);

impl From<EtcdError> for Status {
    fn from(known: EtcdError) -> Status {
        Status::new(known.0, known.1)
    }
}

macro_rules! known {
    ($($name:ident = $code:ident, $text:literal;)*) => {
        $(pub const $name: EtcdError = EtcdError(Code::$code, $text);)*

        /// All errors, by name.
        pub const ALL: &[(&str, EtcdError)] = &[$((stringify!($name), $name)),*];
    };
}

known! {
    KEY_NOT_PROVIDED = InvalidArgument, "etcdserver: key is not provided";
    KEY_NOT_FOUND = InvalidArgument, "etcdserver: key not found";
    VALUE_PROVIDED = InvalidArgument, "etcdserver: value is provided";
    LEASE_PROVIDED = InvalidArgument, "etcdserver: lease is provided";
    TOO_MANY_OPS = InvalidArgument, "etcdserver: too many operations in txn request";
    DUPLICATE_KEY = InvalidArgument, "etcdserver: duplicate key given in txn request";
    INVALID_CLIENT_API_VERSION = InvalidArgument, "etcdserver: invalid client api version";
    INVALID_SORT_OPTION = InvalidArgument, "etcdserver: invalid sort option";
    COMPACTED = OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FUTURE_REVISION = OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NO_SPACE = ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    LEASE_NOT_FOUND = NotFound, "etcdserver: requested lease not found";
    LEASE_EXISTS = FailedPrecondition, "etcdserver: lease already exists";
    LEASE_TTL_TOO_LARGE = OutOfRange, "etcdserver: too large lease TTL";
    PEER_URL_EXISTS = FailedPrecondition, "etcdserver: Peer URLs already exists";
    BAD_MEMBER_URLS = InvalidArgument, "etcdserver: given member URLs are invalid";
    MEMBER_NOT_FOUND = NotFound, "etcdserver: member not found";
    MEMBER_NOT_LEARNER = FailedPrecondition, "etcdserver: can only promote a learner member";
    LEARNER_NOT_READY = FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    TOO_MANY_LEARNERS = FailedPrecondition, "etcdserver: too many learner members in cluster";
    NOT_ENOUGH_STARTED = Unknown, "etcdserver: re-configuration failed due to not enough started members";
    UNHEALTHY = Unavailable, "etcdserver: unhealthy cluster";
    AUTH_NOT_ENABLED = FailedPrecondition, "etcdserver: authentication is not enabled";
    AUTH_FAILED = InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    NO_PASSWORD_USER = Unknown, "auth: authentication failed, password was given for no password user";
    INVALID_AUTH_TOKEN = Unauthenticated, "etcdserver: invalid auth token";
    INVALID_AUTH_MANAGEMENT = InvalidArgument, "etcdserver: invalid auth management";
    OLD_AUTH_REVISION = InvalidArgument, "etcdserver: revision of auth store is old";
    ROOT_USER_MISSING = FailedPrecondition, "etcdserver: root user does not exist";
    ROOT_ROLE_MISSING = FailedPrecondition, "etcdserver: root user does not have root role";
    USER_EXISTS = FailedPrecondition, "etcdserver: user name already exists";
    USER_EMPTY = InvalidArgument, "etcdserver: user name is empty";
    USER_NOT_FOUND = FailedPrecondition, "etcdserver: user name not found";
    ROLE_EXISTS = FailedPrecondition, "etcdserver: role name already exists";
    ROLE_EMPTY = InvalidArgument, "etcdserver: role name is empty";
    ROLE_NOT_FOUND = FailedPrecondition, "etcdserver: role name not found";
    ROLE_NOT_GRANTED = FailedPrecondition, "etcdserver: role is not granted to the user";
    PERMISSION_NOT_GIVEN = InvalidArgument, "etcdserver: permission not given";
    PERMISSION_NOT_GRANTED = FailedPrecondition, "etcdserver: permission is not granted to the role";
    PERMISSION_DENIED = PermissionDenied, "etcdserver: permission denied";
    REQUEST_TOO_LARGE = InvalidArgument, "etcdserver: request is too large";
    TOO_MANY_REQUESTS = Unknown, "etcdserver: too many requests";
    NO_LEADER = Unavailable, "etcdserver: no leader";
    NOT_LEADER = FailedPrecondition, "etcdserver: not leader";
    STOPPED = Unavailable, "etcdserver: server stopped";
    TIMEOUT = Unavailable, "etcdserver: request timed out";
    CORRUPT = DataLoss, "etcdserver: corrupt cluster";
    NOT_SUPPORTED_FOR_LEARNER = FailedPrecondition, "etcdserver: rpc not supported for learner";
    BAD_LEADER_TRANSFEREE = FailedPrecondition, "etcdserver: bad leader transferee";
    WRONG_DOWNGRADE_VERSION = InvalidArgument, "etcdserver: wrong downgrade target version format";
    INVALID_DOWNGRADE_TARGET = InvalidArgument, "etcdserver: invalid downgrade target version";
    DOWNGRADE_IN_PROGRESS = FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    STREAM_CUSTOM_SORT = Unimplemented, "RangeStream does not support custom sort orders";
    STREAM_REVISION_FILTERS = Unimplemented, "RangeStream does not support revision filters";
    LEADER_KEY_MISSING = Unknown, "\"leader\" field must be provided";
    ELECTION_NOT_LEADER = Unknown, "election: not leader";
    ELECTION_NO_LEADER = Unknown, "election: no leader";
    SESSION_EXPIRED = Unknown, "mutex: session is expired";
}

/// The error for a Txn whose ranges cover too many keys. It is left out of [`ALL`], which lists
/// only etcd's own errors. etcd has no such limit, so its client does not know this text.
pub const TOO_MANY_KEYS: EtcdError = EtcdError(
    Code::InvalidArgument,
    "etcdserver: too many keys in the ranges of txn request",
);

/// The error for a range delete that would stall all partitions. etcd has no such limit.
pub fn too_many_deleted(keys: u64, most: u64) -> Status {
    Status::invalid_argument(format!(
        "etcdserver: too many keys in the range to delete ({keys} vs. {most})"
    ))
}

/// The error for a request that adapters of the previous release could not apply.
pub fn needs_level(level: u32) -> Status {
    Status::failed_precondition(format!(
        "etcdserver: this request needs feature level {level}: upgrade all members, and then run `etcd raise-level {level}` or `etcd-adapter raise-level {level}`"
    ))
}

/// The error for a write of the partition table that admission refuses.
pub fn invalid_table(why: &str) -> Status {
    Status::invalid_argument(format!("etcdserver: {why}"))
}

/// The error for a request for a moved kind, if the port of the kind's adapter is known.
pub fn moved_to(kind: ObjectKind, port: u16) -> Status {
    Status::failed_precondition(format!(
        "etcdserver: {kind} have moved to port {port}: set --etcd-servers-overrides"
    ))
}

/// The error for a snapshot that a job would take for the backup of a whole cluster.
pub fn snapshot_of_part() -> Status {
    Status::failed_precondition(format!(
        "etcdserver: this store is only a part of a split cluster: save all of it with `{TOOL} restore \
         --from journal:NAME --merge --file FILE`"
    ))
}

/// The error for a `MoveLeader` that the journal's nodes have not carried out. It begins with
/// etcd's text.
pub fn transfer_timeout(why: &anyhow::Error) -> Status {
    Status::unavailable(format!(
        "etcdserver: request timed out, leader transfer took too long: {why:#}"
    ))
}

/// The error for a call that had no effect and that another adapter can serve. The client sees a
/// refused HTTP/2 stream, and therefore retries automatically.
pub fn elsewhere() -> Status {
    let mut status = Status::from(STOPPED);
    status.set_source(Arc::new(CallHadNoEffect));
    status
}

/// The error for a forwarded call that only the client's own adapter can answer. etcd's client
/// repeats the call.
pub fn failed_over() -> Status {
    Status::unavailable(
        "failed-over: another member serves this address until its own adapter is ready: ask again",
    )
}

/// The error for a lease renewal that this adapter cannot accept now. etcd has no such error. After
/// an error, etcd's client goes on renewing the lease only if the code is `Unavailable` and the
/// text is not one of etcd's known errors. This error meets both conditions.
pub fn too_many_renewals() -> Status {
    Status::unavailable("etcdserver: too many renewals wait")
}

/// The error for a request message that has not arrived completely by its deadline.
pub fn request_late() -> Status {
    Status::unavailable("etcdserver: the request did not arrive in time")
}

/// The client's deadline for the call has passed.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The error for a bug, such as a panic while the state machine evaluates a command. Every adapter
/// panics at the same command, and the command then has no effect on any adapter.
pub fn internal(what: &str) -> Status {
    Status::internal(format!("etcdserver: internal error: {what}"))
}

/// gRPC's own error for a request that is too long.
pub fn request_too_large(bytes: usize, most: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: received message larger than max ({bytes} vs. {most})"
    ))
}

/// gRPC's own error for a response that is too long to be sent.
pub fn answer_too_large(bytes: usize, most: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: trying to send message larger than max ({bytes} vs. {most})"
    ))
}

pub(super) fn status_of_invalid(invalid: command::InvalidRequest) -> Status {
    use command::InvalidRequest;
    match invalid {
        InvalidRequest::EmptyKey => KEY_NOT_PROVIDED,
        InvalidRequest::EmptyOp => KEY_NOT_FOUND,
        InvalidRequest::ValueProvided => VALUE_PROVIDED,
        InvalidRequest::LeaseProvided => LEASE_PROVIDED,
        InvalidRequest::TooManyOps => TOO_MANY_OPS,
        InvalidRequest::DuplicateKey => DUPLICATE_KEY,
        InvalidRequest::InvalidSortOption => INVALID_SORT_OPTION,
        InvalidRequest::BadMemberUrls => BAD_MEMBER_URLS,
    }
    .into()
}

pub(super) fn status_of_refusal(refusal: CommandRefusal) -> Status {
    match refusal {
        CommandRefusal::KeyNotFound => KEY_NOT_FOUND,
        CommandRefusal::LeaseNotFound => LEASE_NOT_FOUND,
        CommandRefusal::LeaseExists => LEASE_EXISTS,
        CommandRefusal::Compacted => COMPACTED,
        CommandRefusal::FutureRevision => FUTURE_REVISION,
        CommandRefusal::TooManyKeys => TOO_MANY_KEYS,
        CommandRefusal::NoSpace => NO_SPACE,
        CommandRefusal::Corrupt => CORRUPT,
        CommandRefusal::MemberNotFound => MEMBER_NOT_FOUND,
        CommandRefusal::PeerUrlsExist => PEER_URL_EXISTS,
        CommandRefusal::NotLearner => MEMBER_NOT_LEARNER,
        CommandRefusal::LearnerNotReady => LEARNER_NOT_READY,
        CommandRefusal::TooManyLearners => TOO_MANY_LEARNERS,
        CommandRefusal::BadTransferee => BAD_LEADER_TRANSFEREE,
        CommandRefusal::NotLeader => NOT_LEADER,
        CommandRefusal::DowngradeInProgress => DOWNGRADE_IN_PROGRESS,
        CommandRefusal::Auth(refusal) => error_of_auth(refusal),
        CommandRefusal::MemberHasNode => UNHEALTHY,
        CommandRefusal::HelloOutdated
        | CommandRefusal::HelloRemoved
        | CommandRefusal::HelloLostData(_)
        | CommandRefusal::HelloNotAdded
        | CommandRefusal::Misplaced => {
            return internal(&refusal.to_string());
        }
        // etcd's client does not repeat a call that fails with this code, and an API server fails
        // its own request with the text.
        CommandRefusal::Moved(_)
        | CommandRefusal::AuthOfPart
        | CommandRefusal::OtherKind(_)
        | CommandRefusal::KindKey(_) => {
            return Status::failed_precondition(format!("etcdserver: {refusal}"));
        }
        CommandRefusal::Panicked(what) => return internal(&what),
    }
    .into()
}

/// The error for a read that has failed.
pub fn status_of_read(error: ReadError) -> Status {
    match error {
        ReadError::Refused(refusal) => status_of_refusal(refusal),
        ReadError::Late => TIMEOUT.into(),
        // An unreadable store ends this process. The code `Unavailable` tells the client that the
        // outcome is unknown: a write may have been applied before the read for its response
        // failed.
        error @ (ReadError::Store(_) | ReadError::Lost(_)) => {
            tracing::error!("the store cannot be read: {error}");
            Status::unavailable("the store cannot be read, so this adapter is exiting")
        }
    }
}

fn error_of_auth(refusal: AuthRefusal) -> EtcdError {
    match refusal {
        AuthRefusal::RootUserMissing => ROOT_USER_MISSING,
        AuthRefusal::RootRoleMissing => ROOT_ROLE_MISSING,
        AuthRefusal::UserExists => USER_EXISTS,
        AuthRefusal::UserEmpty => USER_EMPTY,
        AuthRefusal::UserNotFound => USER_NOT_FOUND,
        AuthRefusal::RoleExists => ROLE_EXISTS,
        AuthRefusal::RoleEmpty => ROLE_EMPTY,
        AuthRefusal::RoleNotFound => ROLE_NOT_FOUND,
        AuthRefusal::RoleNotGranted => ROLE_NOT_GRANTED,
        AuthRefusal::PermissionNotGranted => PERMISSION_NOT_GRANTED,
        AuthRefusal::Management => INVALID_AUTH_MANAGEMENT,
        AuthRefusal::PermissionDenied => PERMISSION_DENIED,
        AuthRefusal::NotEnabled => AUTH_NOT_ENABLED,
        AuthRefusal::OldRevision => OLD_AUTH_REVISION,
    }
}

/// Splits a reply into revision and answer, or translates its refusal into etcd's error.
pub(super) fn answer_of(reply: CommandReply) -> Result<(Revision, CommandAnswer), Status> {
    let revision = reply.revision;
    reply
        .result
        .map(|answer| (revision, answer))
        .map_err(status_of_refusal)
}

/// The error for an answer whose kind does not match the command. Apply never returns such an
/// answer.
pub(super) fn unexpected(answer: &CommandAnswer) -> Status {
    internal(&format!(
        "the answer does not match the command: {answer:?}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_makes_a_client_repeat_a_write() {
        // etcd's client mistakes an error with either of these texts for one of its own, and
        // repeats the write.
        for (name, EtcdError(_, text)) in ALL {
            assert!(!text.contains("there is no address available"), "{name}");
            assert!(!text.contains("there is no connection available"), "{name}");
        }
    }

    #[test]
    fn error_texts_are_unique() {
        let texts: std::collections::BTreeSet<_> = ALL.iter().map(|(_, known)| known.1).collect();
        assert_eq!(texts.len(), ALL.len());
    }
}
