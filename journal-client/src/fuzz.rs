//! Entry points for the fuzz targets, which feed this client arbitrary server replies. Not part of
//! the library's API.

use proto::Position;
use proto::journal::{TailReply, tail_reply};

use crate::remote::TailRunVerifier;

/// Feeds a run from the server to a reader. The reader must either accept the whole run or fail,
/// and must never accept the same run twice.
pub fn tail(reply: TailReply) {
    let Some(tail_reply::Kind::Run(run)) = reply.kind else {
        return;
    };
    let mut reader = TailRunVerifier::new(Position(run.from));
    if let Ok(taken) = reader.verify_next_run(run.clone()) {
        assert!(
            taken
                .entries
                .iter()
                .all(|entry| entry.position >= taken.from && entry.position < taken.to)
        );
        assert_eq!(reader.next, Position(run.to));
        assert!(
            run.from == run.to || reader.verify_next_run(run).is_err(),
            "the same run was taken twice"
        );
    }
}
