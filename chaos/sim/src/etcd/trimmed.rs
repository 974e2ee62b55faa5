//! The scenario `history`: moments that the journal has trimmed are restored from the history of
//! the nodes, and from an archive that begins only afterwards.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_recovery::archive::copy::ArchiveCopier;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::recover::WorkSpace;
use etcd_recovery::restore::PointInTimeJournal;
use journal_client::ReadJournal;
use proto::{JournalName, Position};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::adapters::Adapters;
use super::checkpoints::write_until_trimmed;
use super::client::key;
use super::history::Outcome;
use crate::cluster::{RECOVERY, TestCluster, eventually};
use crate::node::End;
use crate::wire::Host;

/// The host of the restores and of the archiver.
const READER: Host = Host(120);
/// The number of moments. The journal is trimmed past each one before the next.
const MOMENTS: usize = 3;
/// How long the archiver runs. It is ample for a few megabytes.
const ARCHIVING: Duration = Duration::from_secs(20);

/// One node loses its power while segments move into its history, and later its disk fills up.
pub async fn read_again(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let nodes = &cluster.world.nodes[..cluster.world.profile.nodes];
    let unlucky = nodes.choose(rng).expect("a cluster has nodes");
    let mut writer = adapters.client(100);
    let mut moments: Vec<(Position, i64)> = Vec::new();
    for _ in 0..MOMENTS {
        let Outcome::Done { revision } = writer.put(key(1), 0).await else {
            bail!("a write was refused")
        };
        moments.push((adapters.journal.check_tail().await?.tail, revision));
        unlucky.stop_within(rng.random_range(0..400), End::Power);
        write_until_trimmed(adapters, &mut writer).await?;
        unlucky.disk().heal();
        cluster.recovers().await?;
        adapters.all_answer().await?;
    }
    write_until_trimmed(adapters, &mut writer).await?;
    let disk = unlucky.disk();
    disk.set_capacity(disk.used_bytes() + (1 << 20));
    eventually("the full disk has given up its history", || {
        unlucky.history_files().is_empty()
    })
    .await?;
    unlucky.restore_disk_capacity();
    cluster.recovers().await?;

    let client = cluster.world.client(READER);
    let name: JournalName = "kubernetes".parse()?;
    let listed = adapters.journal.describe().await?;
    let history = client.journal(&name).await?.with_history();
    let kept = history.describe().await?.checkpoints;
    ensure!(
        kept.first().map(|it| it.id) < listed.checkpoints.first().map(|it| it.id),
        "the history has no checkpoint"
    );
    let archive = Archive::open_with("memory:///late", [])?;
    let copier = ArchiveCopier::new(client.clone(), name.clone(), archive.clone());
    copier.run(sleep(ARCHIVING)).await?;

    for (position, revision) in moments {
        ensure!(position <= listed.start, "{position} is not trimmed");
        let moment = Moment::Position(position);
        let of_journal = PointInTimeJournal::of_journal(&client, &name, moment).await?;
        let of_archive = PointInTimeJournal::of_archive(&archive, None, None, moment).await?;
        for (source, past) in [("journal", of_journal), ("archive", of_archive)] {
            let work = WorkSpace::in_memory();
            let replayed = timeout(RECOVERY, past.replay(&work.env)).await?;
            let content = replayed.with_context(|| format!("the {source} lacks {moment}"))?;
            let restored = content.state().revision();
            ensure!(
                restored == revision,
                "the {source} has the revision {restored} at {moment}, and not {revision}"
            );
        }
    }
    Ok(())
}
