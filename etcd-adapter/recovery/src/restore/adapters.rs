//! The sources that adapters hold: a running adapter, and the store of a stopped one. They need no
//! journal, and so no majority. An adapter that was killed may have lost the unflushed end of its
//! store, and then names a later position.

use std::io::{Empty, Read, Seek, Write};
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_file::{DatabaseReader, UnappliedWalTail};
use etcd_replica::env::AdapterEnv;
use etcd_replica::store::Store;
use etcd_state::mvcc::MvccState;
use journal_client::JournalIdentity;
use proto::Position;
use proto::etcd::StatusRequest;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::tool::TOOL;

use super::LinePrinter;
use crate::transfer::remote::{AdapterDialer, call, log_in, request};
use crate::transfer::{ClusterContent, ProgressLinePrinter};

/// Longest wait for the summary of an adapter that has just sent its snapshot.
const SUMMARY_MAX: Duration = Duration::from_secs(60);

/// Reads the snapshot of the adapter at `address`, and prints what it may lack. The snapshot passes
/// through `file`, which must be empty, into the store of `env`.
pub async fn read_adapter(
    (address, dialer): (&str, AdapterDialer),
    mut file: impl Read + Write + Seek,
    env: &AdapterEnv,
    print: LinePrinter<'_>,
) -> anyhow::Result<ClusterContent> {
    let ask = async {
        let channel = dialer.channel(address)?;
        let token = log_in(channel.clone(), dialer.user.as_deref()).await?;
        call(MaintenanceClient::new(channel).status(request(StatusRequest {}, &token))).await
    };
    let status = ask
        .await
        .with_context(|| format!("the adapter at {address} could not be asked"))?;
    let revision = status.header.context("its status has no header")?.revision;
    let mut line = None;
    let mut show = |bytes, total| {
        line.get_or_insert_with(|| ProgressLinePrinter::new("received", total))
            .show(0, bytes)
    };
    dialer
        .save(address, &mut file, &mut show)
        .await
        .with_context(|| format!("cannot get a snapshot from {address}"))?;
    drop(line);
    print("May be lost: what other adapters hold beyond this one.".to_owned());
    let mut line = ProgressLinePrinter::new("read", file.stream_position()?);
    let store = env
        .data_directory
        .as_ref()
        .context("there is no place for a store")?
        .open()?;
    let mut show = |rows, bytes| line.show(rows, bytes);
    let mut content = ClusterContent::read(
        &mut DatabaseReader::new(file)?,
        None::<UnappliedWalTail<Empty>>,
        store,
        &mut show,
    )
    .await?;
    drop(line);
    ensure!(
        content.state().revision() >= revision,
        "{address} sent an older state than it reported: try again"
    );
    // Stock etcd has no summary.
    let summary = dialer.summary(address, SUMMARY_MAX).await;
    content.journal_name = summary.ok().map(|it| it.journal_name);
    if status.raft_index > status.raft_applied_index {
        print_lacking(
            &content,
            Position(status.raft_index.saturating_add(1)),
            print,
        );
    }
    Ok(content)
}

/// Takes the store of a stopped adapter, and prints what it may lack. `served` is the served
/// position in its data directory, with the key of the journal that it belongs to.
pub fn read_store(
    (journal, store, state): (JournalIdentity, Store, MvccState),
    served: Option<(u64, Position)>,
    print: LinePrinter<'_>,
) -> anyhow::Result<ClusterContent> {
    if let Some(dispute) = store.origin()?.and_then(|origin| origin.dispute) {
        print(format!(
            "Prefer another adapter's store, because in this one {dispute}."
        ));
    }
    print("May be lost: what other adapters hold beyond this store.".to_owned());
    let content = ClusterContent::of_store(journal, store, state);
    if let Some((_, served)) = served.filter(|(key, _)| *key == journal.key) {
        print_lacking(&content, served, print);
    }
    Ok(content)
}

/// Warns if the content ends below `known`, a position that its journal is known to have reached.
fn print_lacking(content: &ClusterContent, known: Position, print: LinePrinter<'_>) {
    if let Some(source) = content.source.filter(|source| source.position < known) {
        print(format!(
            "Not in this source: the positions {} to {known}, which may hold acknowledged writes. Another copy may \
             have them: `{TOOL} recover` finds the furthest.",
            source.position
        ));
    }
}
