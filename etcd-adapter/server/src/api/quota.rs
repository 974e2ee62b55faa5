//! Admission: refuses writes when a quota is reached or the store is short of disk space, and
//! guards the partition table. Without partitions there is one quota, which raises the NOSPACE
//! alarm. A partition's quota raises none.

use std::time::Duration;

use etcd_replica::partitions::{
    self, DELETED_KEYS_MAX, Partition, PartitionTableInForce, PartitionTableSource,
    PartitionTableWrites,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{SharedApiState, status};
use crate::auth::Credentials;
use etcd_state::command::{self, Caller, Command};

/// Longest wait of a write for a failover, which usually takes half a second.
const FAILOVER_MAX: Duration = Duration::from_secs(3);
const FAILOVER_CHECK_EVERY: Duration = Duration::from_millis(20);

impl SharedApiState {
    /// Checks the client's permissions, and then the space. Returns the caller on whose behalf the
    /// command is to be proposed, with the mark of an essential command. `bytes` is the length of
    /// the request. `in_force` is the table, with the command's partition.
    pub(super) async fn admit(
        &self,
        client: &Credentials,
        command: &Command,
        bytes: usize,
        in_force: Option<(&PartitionTableInForce, &Partition)>,
    ) -> Result<Caller, Status> {
        let table = PartitionTableWrites::of(command);
        let is_tenants_grant = matches!(command, Command::LeaseGrant { .. })
            && self.is_tenant(&self.caller(client).await?);
        let is_essential = match in_force {
            Some((_, partition)) => partition.is_essential && !is_tenants_grant,
            // A store that is full must take its first table, because a table is a way to raise the
            // quota.
            None => !table.puts.is_empty() && !table.has_others,
        };
        let caller = self.may_propose(client, command, is_essential).await?;
        self.check_table(client, &table).await?;
        if !self
            .replica
            .quotas
            .may_queue(in_force.map(|(in_force, _)| in_force), command, &caller)
        {
            if !is_essential {
                self.refusals.wait_for_turn(bytes).await;
            }
            return Err(status::NO_SPACE.into());
        }
        match in_force {
            Some(_) => self.check_deleted_keys(command)?,
            None if is_essential => {}
            None => self.check_quota(command)?,
        }
        let heals = || is_essential && partitions::only_frees_space(command);
        if self.replica.lacks_space(is_essential) && command::quota_cost(command) > 0 && !heals() {
            return Err(self.refusal_for_space().await);
        }
        Ok(caller)
    }

    /// The answer to a write for which the store lacks space. If a standby adapter can take it, the
    /// write waits for the failover. A client that is refused before its connection drains would
    /// repeat the write here, and then give up.
    async fn refusal_for_space(&self) -> Status {
        let deadline = Instant::now() + FAILOVER_MAX;
        while !self.replica.proposer.is_failed_over() {
            if !self.replica.fails_over_for_space() || Instant::now() >= deadline {
                return status::NO_SPACE.into();
            }
            sleep(FAILOVER_CHECK_EVERY).await;
        }
        status::elsewhere()
    }

    /// Only root may change the table, whatever the permissions on its key, because it holds all
    /// users' quotas.
    async fn check_table(
        &self,
        client: &Credentials,
        table: &PartitionTableWrites<'_>,
    ) -> Result<(), Status> {
        let view = &self.replica.view;
        if !table.puts.is_empty() {
            self.check_root(client).await?;
        } else if table.deletes && view.has_auth() {
            // Without a table, a range that covers its key is an ordinary one. Catch up first,
            // because another adapter may just have set the table.
            self.confirm().await?;
            if matches!(partitions::source(view), PartitionTableSource::Key(_)) {
                self.check_root(client).await?;
            }
        }
        table.validate().map_err(|why| status::invalid_table(&why))
    }

    fn check_deleted_keys(&self, command: &Command) -> Result<(), Status> {
        let view = &self.replica.view;
        let keys = partitions::deleted_keys(command, |range| {
            view.with_state(|state| state.index().live_in(range).keys)
        });
        if keys > DELETED_KEYS_MAX {
            Err(status::too_many_deleted(keys, DELETED_KEYS_MAX))
        } else {
            Ok(())
        }
    }

    fn check_quota(&self, command: &Command) -> Result<(), Status> {
        let cost = command::quota_cost(command);
        if cost > 0 && !self.replica.enforce_quota(cost) {
            Err(status::NO_SPACE.into())
        } else {
            Ok(())
        }
    }
}
