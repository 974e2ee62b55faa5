//! The journals and archives that a subcommand's arguments name, and the connection to a journal.

use std::sync::Arc;
use std::time::Duration;

use etcd_recovery::archive::archive_of;
use etcd_server::config::{ConfigLoadError, JournalConfig};
use etcd_state::kind::ObjectKind;
use journal_client::{ClientSettings, Cluster, TcpConnector};

use crate::flags::JournalFlags;

/// How long a command waits for a leader. It is longer than an adapter's wait, because one slow
/// election must not fail a long restore, nor be reported as a quorum loss.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// Marks a `--from` that names a running journal instead of an archive.
pub const JOURNAL_PREFIX: &str = "journal:";

/// The archive of the main journal, or of one of its kinds.
pub fn place_of(main: &str, kind: Option<ObjectKind>) -> String {
    kind.map_or_else(|| main.to_owned(), |kind| archive_of(main, kind))
}

/// What an archive or `journal:NAME` means with `--kind`. A name other than that of the main journal
/// stays, so that the operator can name a closed journal.
pub fn source_of(from: &str, flags: &JournalFlags) -> Result<String, ConfigLoadError> {
    let kind = flags.kind()?;
    let Some(name) = from.strip_prefix(JOURNAL_PREFIX) else {
        return Ok(place_of(from, kind));
    };
    let journal = flags.journal()?;
    if name == journal.main_name.as_str() {
        Ok(format!("{JOURNAL_PREFIX}{}", journal.name))
    } else {
        Ok(from.to_owned())
    }
}

pub fn connect(journal: &JournalConfig) -> anyhow::Result<Cluster> {
    let connector = Arc::new(TcpConnector::new(
        journal.tls.clone(),
        journal.allow_plaintext,
    )?);
    Ok(Cluster::new(
        journal.endpoints.clone(),
        connector,
        ClientSettings {
            leader_timeout: LEADER_TIMEOUT,
            ..ClientSettings::default()
        },
    )?)
}
