//! Why a member exits, and the exit code for each reason.

use journal_client::exit::ExitCode;

use super::stock;

/// Why a member exits although no signal has stopped it.
pub enum MemberError {
    EtcdEnded(stock::StockExited),
    Failed(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for MemberError {
    fn from(error: E) -> MemberError {
        MemberError::Failed(error.into())
    }
}

pub fn code_of(error: &MemberError) -> ExitCode {
    match error {
        MemberError::EtcdEnded(ended) => {
            if ended.0.success() {
                // etcd exits like this when its member is removed.
                tracing::info!("{ended}");
            } else {
                tracing::error!("the member exits with an error: {ended}");
            }
            ended.pass_on()
        }
        MemberError::Failed(error) => {
            tracing::error!("the member exits with an error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
