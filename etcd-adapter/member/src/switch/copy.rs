//! A member's copy of etcd's data: the adapter's store and state, filled before the adapter runs.
//!
//! The copy applies the journal as an adapter does, but it serves no client, lets no lease expire,
//! and proposes nothing. It also sweeps nothing, because that would burden etcd's disk. After the
//! commit, the adapter takes the open store over.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use etcd_file::LiveDatabase;
use etcd_replica::boot::progress::BootProgress;
use etcd_replica::boot::{self, BootedStore};
use etcd_replica::end::AdapterEndReason;
use etcd_replica::env::{AdapterEnv, OpenStore};
use etcd_replica::store::{StoreBatch, StoreWithBatch};
use etcd_server::config::Config;
use etcd_state::command::{decode, decoded_len};
use etcd_state::mvcc::{Revision, Version, apply};
use futures::StreamExt;
use journal_client::{Backoff, EntryRun, Journal, ReadJournal, TailError};
use proto::Position;
use tokio::time::sleep;

use super::feed::RowFeeder;
use super::pace::{ProgressCallback, RateLimitedReadJournal, WorkPace};
use super::rule::FeedProgress;

pub struct PrefilledStore {
    journal: Arc<dyn Journal>,
    pub open: OpenStore,
}

impl PrefilledStore {
    /// Fills an empty store from the journal's checkpoint, in no less than this many seconds.
    pub async fn load(
        config: &Config,
        env: &AdapterEnv,
        journal: Arc<dyn Journal>,
        seconds: f64,
        report: ProgressCallback,
    ) -> anyhow::Result<PrefilledStore> {
        // This call, unlike the next one, waits until the journal has a leader.
        journal.check_tail().await?;
        let mut backoff = Backoff::CALL;
        let (description, bytes) = loop {
            // The nearest node may not know the checkpoint yet.
            let description = journal.describe().await?;
            let base = description.checkpoints.iter().find_map(|it| it.registered);
            match base {
                Some(base) => break (description, base.bytes),
                None => sleep(backoff.next_delay()).await,
            }
        };
        // The checkpoint is compressed, so its pace follows from the time.
        let pace = WorkPace::new(bytes as f64 / seconds).reporting(bytes, report);
        let unpaced: Arc<dyn ReadJournal> = journal.clone();
        let paced: Arc<dyn ReadJournal> = Arc::new(RateLimitedReadJournal::new(unpaced, pace));
        let booted = boot::boot(
            &config.replica(),
            env,
            &paced,
            &description,
            &BootProgress::default(),
        )
        .await;
        let BootedStore { store, state, .. } = booted.map_err(AdapterEndReason::into_error)?;
        let origin = store.origin()?.context("the store is empty")?;
        let open = OpenStore {
            store,
            origin,
            state,
        };
        Ok(PrefilledStore { journal, open })
    }

    /// Applies the journal up to its tail. Also frees the compacted versions of the index, because
    /// they count against the quota, and an adapter that starts above the quota sweeps first.
    pub async fn follow(&mut self, pace: &mut WorkPace) -> anyhow::Result<()> {
        let tail = self.journal.check_tail().await?.tail;
        self.apply_until(tail, pace).await?;
        if self.open.state.will_shrink() {
            self.open.store.flush()?;
            self.open.state.forget(Revision::MAX, usize::MAX);
        }
        Ok(())
    }

    /// Applies all that a feeder has appended. Fails unless that has written exactly etcd's rows.
    pub async fn reach(&mut self, fed: FeedProgress) -> anyhow::Result<()> {
        self.apply_until(Position(fed.tail), &mut WorkPace::unlimited())
            .await?;
        let state = &self.open.state;
        ensure!(
            state.events_hash() as u64 == fed.sum,
            "the copy has other writes than etcd's database"
        );
        ensure!(state.producers().is_empty(), "the copy is still being fed");
        Ok(())
    }

    /// Runs the last round, on the file of the stopped etcd that has every acknowledged write.
    pub async fn seal(&mut self, file: &LiveDatabase) -> anyhow::Result<FeedProgress> {
        let leases = file.leases()?;
        let mut feeder = RowFeeder::begin(self.journal.clone(), &self.open.state).await?;
        feeder.round(file, &mut WorkPace::unlimited()).await?;
        feeder.replace_leases(&leases).await?;
        let sealed = feeder.end().await?;
        self.reach(sealed).await?;
        let state = &self.open.state;
        let head = file.head()?;
        ensure!(
            state.revision() == head.revision
                && state.compact_revision() == head.compaction.revision,
            "the copy has other revisions than etcd's database"
        );
        let ttls = state.leases().iter().map(|(id, lease)| (*id, lease.ttl));
        ensure!(
            ttls.collect::<BTreeMap<_, _>>() == leases,
            "the copy has other leases than etcd's database"
        );
        Ok(sealed)
    }

    /// Applies the last round, and compares the result with the end of this member's stopped etcd.
    /// Returns the state hash.
    pub async fn check(
        &mut self,
        sealed: FeedProgress,
        file: &LiveDatabase,
    ) -> anyhow::Result<String> {
        self.reach(sealed).await?;
        let state = &self.open.state;
        let head = file.head()?;
        ensure!(
            state.revision() >= head.revision,
            "the copy ends at revision {}, but this member's etcd has reached {}",
            state.revision(),
            head.revision
        );
        let last_row = head.last_row;
        if let Some(row) = last_row.filter(|row| row.at.main > state.compact_revision()) {
            ensure!(
                state.index().at(&row.key, row.at) == Some(&Version::of(&row)),
                "the copy differs from this member's etcd at revision {}",
                row.at.main
            );
        }
        Ok(format!("{:032x}", state.hash()))
    }

    async fn apply_until(&mut self, tail: Position, pace: &mut WorkPace) -> anyhow::Result<()> {
        let mut backoff = Backoff::CALL;
        while self.open.state.applied() < tail {
            let mut runs = self.journal.tail(self.open.state.applied()).await?;
            while self.open.state.applied() < tail {
                match runs.next().await {
                    Some(Ok(run)) => {
                        let rest = pace.rest_after(self.apply_run(run)?);
                        sleep(rest).await;
                    }
                    Some(Err(gap @ TailError::Gap { .. })) => bail!(gap),
                    // The time limits of the attempt end the job.
                    Some(Err(_)) | None => {
                        sleep(backoff.next_delay()).await;
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the bytes of the decoded entries. A refused command needs no check here, because it
    /// spoils the sum.
    fn apply_run(&mut self, run: EntryRun) -> anyhow::Result<u64> {
        let OpenStore {
            store,
            origin,
            state,
        } = &mut self.open;
        let mut bytes = 0;
        for entry in run.entries {
            bytes += decoded_len(&entry.payload) as u64;
            let body = decode(entry.payload)?;
            let mut batch = StoreBatch::default();
            let values = StoreWithBatch {
                store,
                batch: &batch,
            };
            let applied = apply(state, entry.position, &body, &values)?;
            batch.add(applied.changes, &applied.dirty);
            origin.entry = entry.position;
            origin.checksum = entry.crc;
            store.write(&batch.seal(state, *origin))?;
            state.set_published(applied.revision);
        }
        state.advance(run.to);
        Ok(bytes)
    }
}
