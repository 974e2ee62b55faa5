//! Takes over the directory of a single etcd member without stock etcd. No engine serves meanwhile.
//!
//! The journal is filled on a provisional node, while etcd's files stay as they are. So a takeover
//! that is interrupted begins anew, and stock etcd may serve in between. The guard file commits it,
//! and a later start completes what follows.

use std::fs::File;
use std::io::BufReader;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_file::{DatabaseReader, EtcdFileError, UnappliedWalTail};
use etcd_recovery::metrics::now_ms;
use etcd_recovery::transfer::{ClusterContent, DestinationJournal};
use etcd_replica::store::{RocksOptions, Store};
use journal_client::JournalFillingKind;
use tokio::time::timeout;

use super::base::check_whole;
use super::files::{self, SwitchFiles};
use super::space;
use super::validate::check_v2;
use crate::begin::wait_for_cluster;
use crate::context::MemberContext;
use crate::directory::{MemberOrigin, MemberOriginRecord, NodePlan};
use crate::stock::{PROGRAM, StockMetricsPageServer};

/// How long the new node may take to form its cluster. It waits for no other node.
const FORMED_MAX: Duration = Duration::from_secs(60);

/// Imports etcd's database and log, and commits the directory to the journal.
pub async fn take_over(member: &MemberContext) -> anyhow::Result<()> {
    let files = SwitchFiles::of(&member.settings);
    let _pages = StockMetricsPageServer::open(member)?;
    let stock = member.program.with_file_name(PROGRAM);
    let advice = format!(
        "put the etcd that ran here at {}. Nothing was changed",
        stock.display()
    );
    check_v2(&member.settings).map_err(|why| anyhow::anyhow!("{why}. Until then, {advice}"))?;
    // The new node would replace the one that keeps the journal.
    ensure!(
        files.kept()?.is_none(),
        "stock etcd has not served since the rollback: {advice}"
    );
    let unreadable = |error: EtcdFileError| match error {
        EtcdFileError::AuthInLog => {
            anyhow::anyhow!("only etcd can apply the last requests in its log: {advice}")
        }
        error => anyhow::anyhow!(
            "cannot read etcd's files in {}: {error}",
            member.directory.root.display()
        ),
    };
    // The reader locks the database until the guard file is set, so no etcd writes to it meanwhile.
    let mut reader = DatabaseReader::open(&files.database()).map_err(unreadable)?;
    let members = reader.members().map_err(unreadable)?;
    let count = members.len();
    ensure!(
        count <= 1,
        "this directory belongs to an etcd cluster of {count} members: {advice}"
    );
    let log = |reader: &DatabaseReader<File>| {
        UnappliedWalTail::<BufReader<File>>::open(&member.directory.wal, reader).map_err(unreadable)
    };
    let mut newer = log(&reader)?;
    newer
        .try_for_each(|command| command.map(drop))
        .map_err(unreadable)?;
    // With a second member, the cluster could go on without this one, and there would be two
    // branches.
    let ([only], false) = (&members[..], newer.changes_members) else {
        bail!("this directory belongs to an etcd cluster whose members were changing: {advice}");
    };
    // A member that was removed from a cluster of two lists only the other one, which goes on
    // serving.
    ensure!(
        newer.member == Some(only.id),
        "this member is not in its etcd cluster's member list. Nothing was changed"
    );

    tracing::info!(engine = "none", "taking over etcd's data");
    member.set_switch_status("imports etcd's data");
    let address = only
        .address()
        .unwrap_or(&member.settings.address)
        .to_owned();
    let plan = NodePlan {
        forms_with: vec![address.clone()],
        address,
        token: "takeover".into(),
    };
    files.check_exchange()?;
    member.node.stop().await;
    files.renew_node(&plan)?;
    member.node.start(&plan)?;
    let fill = async {
        let store = Store::rocks(&files.work().join("store"), &RocksOptions::default())?;
        let newer = log(&reader)?;
        let content = ClusterContent::read(&mut reader, Some(newer), store, &mut |_, _| ()).await;
        let mut content = content.context("cannot read etcd's files")?;
        check_whole(content.state())?;
        content.members = members.clone();
        // Only now is the size known, because most of etcd's file may be free pages.
        let checked = space::check_way_in(&member.settings, content.state().logical_bytes());
        checked.map_err(|why| anyhow::anyhow!("{why}. Until then, {advice}"))?;
        let formed = timeout(FORMED_MAX, wait_for_cluster(member)).await;
        let cluster = formed.context("the node does not start: see its errors above")??;
        let node = member
            .directory
            .node_file()?
            .context("the node's file is gone")?
            .node_id
            .0;
        let destination =
            DestinationJournal::new(cluster, member.journal_name()?, JournalFillingKind::Import);
        destination
            .publish(&mut content, now_ms(), &mut |_, _| ())
            .await?;
        anyhow::Ok((node, content.summary()))
    };
    let filled = tokio::select! {
        biased;
        error = member.node.failed() => Err(error),
        filled = fill => filled,
    };
    // Also after an error, because stock etcd may run next, and needs the space.
    super::warn_if_left(files::remove(&files.work()).map_err(Into::into));
    let (node, summary) = filled?;
    files
        .clear_adapter()
        .context("cannot empty the adapter's directory")?;
    // With one member, --force-new-cluster has nothing to do, now or after members have been added.
    files.take_over(&MemberOriginRecord {
        node_id: Some(node),
        was_forced: member.settings.force_new_cluster,
        ..MemberOriginRecord::new(MemberOrigin::Joined, Some(plan), Vec::new())
    })?;
    member.clear_switch_status();
    tracing::info!("etcd's data is taken over: {summary}");
    Ok(())
}
