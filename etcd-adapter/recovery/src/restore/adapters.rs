//! The sources that adapters hold: the furthest of some running adapters, and the store of a stopped one. They need no
//! journal, and so no majority.
//!
//! An adapter answers a write only after it has applied it. So the furthest of all adapters has every acknowledged
//! write, unless it was killed and has lost the unflushed end of its store. Its status then names a later position.

use std::io::{Empty, Read, Seek, Write};

use anyhow::{Context, ensure};
use etcd_file::{Reader, Tail};
use etcd_replica::env::Env;
use etcd_replica::store::Store;
use etcd_state::mvcc::State;
use futures::future::join_all;
use journal_client::JournalIdentity;
use proto::Position;
use proto::etcd::StatusRequest;
use proto::etcd::maintenance_client::MaintenanceClient;

use super::Print;
use crate::transfer::remote::{Dialer, call, log_in, request};
use crate::transfer::{Content, Line};

/// An adapter that has answered.
struct Asked<'a> {
    url: &'a str,
    address: &'a str,
    dialer: Dialer,
    cluster: u64,
    revision: i64,
    /// The next position to apply.
    position: u64,
    /// The journal had entries below this position, as far as the adapter knows.
    known: u64,
}

/// Asks all adapters, prints their answers, and reads the snapshot of the furthest. `dial` returns the address in a
/// URL, and how to reach it. The snapshot passes through `file`, which must be empty, into the store of `env`.
pub async fn read_furthest<'a>(
    urls: &[&'a str],
    dial: impl Fn(&'a str) -> anyhow::Result<(&'a str, Dialer)>,
    mut file: impl Read + Write + Seek,
    env: &Env,
    print: Print<'_>,
) -> anyhow::Result<Content> {
    let (mut asked, mut silent) = (Vec::new(), Vec::new());
    for (url, answer) in urls.iter().zip(join_all(urls.iter().map(|url| ask(url, &dial))).await) {
        match answer {
            Ok(answer) => {
                print(format!("{url} is at revision {}, position {}.", answer.revision, answer.position));
                asked.push(answer);
            }
            Err(error) => {
                print(format!("{url} could not be asked: {error:#}"));
                silent.push(*url);
            }
        }
    }
    ensure!(
        asked.windows(2).all(|pair| pair[0].cluster == pair[1].cluster),
        "these adapters belong to different clusters: name only those of the cluster that you want back"
    );
    let known = Position(asked.iter().filter(|it| it.known > it.position).map(|it| it.known).max().unwrap_or(0));
    // Compare revisions first, because positions begin anew with each restore, while revisions only rise.
    let furthest = asked.into_iter().max_by_key(|it| (it.revision, it.position));
    let Asked { url, address, dialer, revision, .. } = furthest.context("no adapter could be asked")?;
    // If the transfer fails, do not fall back to another adapter, because that one may lack acknowledged writes.
    let mut line = None;
    let mut show = |bytes, total| line.get_or_insert_with(|| Line::new("received", total)).show(0, bytes);
    dialer.save(address, &mut file, &mut show).await.with_context(|| format!("cannot get a snapshot from {url}"))?;
    drop(line);
    print(format!("Source: the adapter {url}. It is the furthest of those that answered."));
    if !silent.is_empty() {
        print(format!("May be lost: the last writes that were acknowledged by {}.", silent.join(", ")));
    }
    let mut line = Line::new("read", file.stream_position()?);
    let store = env.data_directory.as_ref().context("there is no place for a store")?.open()?;
    let mut show = |rows, bytes| line.show(rows, bytes);
    let content = Content::read(&mut Reader::new(file)?, None::<Tail<Empty>>, store, &mut show).await?;
    drop(line);
    ensure!(content.state().revision() >= revision, "{url} sent an older state than it reported: try again");
    print_lacking(&content, known, print);
    Ok(content)
}

async fn ask<'a>(
    url: &'a str,
    dial: &impl Fn(&'a str) -> anyhow::Result<(&'a str, Dialer)>,
) -> anyhow::Result<Asked<'a>> {
    let (address, dialer) = dial(url)?;
    let channel = dialer.channel(address)?;
    let token = log_in(channel.clone(), dialer.user.as_deref()).await?;
    let status = call(MaintenanceClient::new(channel).status(request(StatusRequest {}, &token))).await?;
    let header = status.header.context("its status has no header")?;
    let (cluster, revision) = (header.cluster_id, header.revision);
    let (position, known) = (status.raft_applied_index.saturating_add(1), status.raft_index.saturating_add(1));
    Ok(Asked { url, address, dialer, cluster, revision, position, known })
}

/// Takes the store of a stopped adapter, and prints what it may lack. `served` is the served position in its data
/// directory, with the key of the journal that it belongs to.
pub fn read_store(
    (journal, store, state): (JournalIdentity, Store, State),
    served: Option<(u64, Position)>,
    print: Print<'_>,
) -> anyhow::Result<Content> {
    if let Some(dispute) = store.origin()?.and_then(|origin| origin.dispute) {
        print(format!("Prefer another adapter's store, because in this one {dispute}."));
    }
    print("May be lost: what other adapters hold beyond this store.".to_owned());
    let content = Content::of_store(journal, store, state);
    if let Some((_, served)) = served.filter(|(key, _)| *key == journal.key) {
        print_lacking(&content, served, print);
    }
    Ok(content)
}

/// Warns if the content ends below `known`, a position that its journal is known to have reached.
fn print_lacking(content: &Content, known: Position, print: Print<'_>) {
    if let Some(source) = content.source.filter(|source| source.position < known) {
        print(format!(
            "Not in this source: the positions {} to {known}, which may hold acknowledged writes. A remaining node or \
             the archive may have them: see lost-majority.md.",
            source.position
        ));
    }
}
