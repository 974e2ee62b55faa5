//! Calls to running adapters: their capacity, their members, and the key that holds the partition
//! table.

use anyhow::{Context, bail};
use etcd_recovery::undelete::{PlannedWrite, TargetAdapter};
use etcd_replica::partitions::{ClusterSizeTier, KUBERNETES_KEY, PartitionTable, TABLE_KEY};
use etcd_server::front::capacity::CapacityPage;
use etcd_state::kind::ObjectKind;
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{MemberListRequest, MemberListResponse, RangeRequest};

use crate::rescue::{AdapterCredentialFlags, ENDPOINTS, call, request};

#[derive(clap::Args)]
pub struct AdapterConnectionFlags {
    /// Client addresses of adapters
    #[arg(
        long,
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        env = ENDPOINTS,
        default_value = "127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,
    #[command(flatten)]
    access: AdapterCredentialFlags,
}

/// A connection to one adapter, and a login that all adapters accept.
pub struct AdapterClient<'a> {
    access: &'a AdapterCredentialFlags,
    pub target: TargetAdapter,
}

/// The table's key, as it was read.
pub struct StoredPartitionTable {
    pub text: String,
    /// 0 if the key does not exist.
    pub revision: i64,
    pub is_kubernetes: bool,
}

impl StoredPartitionTable {
    /// An invalid table has no tier, because adapters ignore all of it.
    pub fn tier(&self) -> Option<&'static ClusterSizeTier> {
        PartitionTable::parse(self.text.as_bytes()).ok()?.tier
    }

    /// The text, with the built-in partitions written out if it stands for them.
    pub fn explicit(&self) -> String {
        let is_built_in = PartitionTable::parse(self.text.as_bytes()).is_ok_and(|table| {
            table.partitions.is_empty()
                && (table.tier.is_some() || (self.revision == 0 && self.is_kubernetes))
        });
        let own: String = self.text.lines().flat_map(|line| [line, "\n"]).collect();
        if is_built_in {
            format!("{own}{}", PartitionTable::built_in())
        } else {
            own
        }
    }
}

impl AdapterConnectionFlags {
    /// Connects to the first endpoint that answers, and reads the table.
    pub async fn open(&self) -> anyhow::Result<(AdapterClient<'_>, StoredPartitionTable)> {
        self.open_at(&self.endpoints).await
    }

    /// The same, with other endpoints than those of the flags.
    pub async fn open_at(
        &self,
        endpoints: &[String],
    ) -> anyhow::Result<(AdapterClient<'_>, StoredPartitionTable)> {
        let mut failures = Vec::new();
        for endpoint in endpoints {
            let opened = async {
                let channel = self.access.channel(endpoint)?;
                let token = self.access.log_in(channel.clone()).await?;
                let client = AdapterClient {
                    access: &self.access,
                    target: TargetAdapter { channel, token },
                };
                let stored = client.read().await?;
                anyhow::Ok((client, stored))
            };
            match opened.await {
                Ok(opened) => return Ok(opened),
                Err(error) => failures.push(format!("{endpoint}: {error:#}")),
            }
        }
        bail!(failures.join("\n"))
    }
}

impl AdapterClient<'_> {
    pub async fn capacity(&self, address: &str) -> anyhow::Result<CapacityPage> {
        let token = self
            .target
            .token
            .as_ref()
            .map(|token| token.to_str())
            .transpose()?;
        let page = self
            .access
            .certificates
            .page(address, "/adapter/capacity", token)
            .await?;
        serde_json::from_str(&page)
            .context("the adapter runs another release: run this command with that release")
    }

    pub async fn members(&self) -> anyhow::Result<MemberListResponse> {
        let list = request(MemberListRequest { linearizable: true }, &self.target.token);
        call(ClusterClient::new(self.target.channel.clone()).member_list(list)).await
    }

    async fn read(&self) -> anyhow::Result<StoredPartitionTable> {
        let mut kv = KvClient::new(self.target.channel.clone());
        let get = |key: &'static str| {
            request(
                RangeRequest {
                    key: key.into(),
                    ..Default::default()
                },
                &self.target.token,
            )
        };
        let table = call(kv.range(get(TABLE_KEY)))
            .await?
            .kvs
            .pop()
            .unwrap_or_default();
        let is_kubernetes = match call(kv.range(get(KUBERNETES_KEY))).await {
            Ok(found) => found.count > 0,
            // A kind's store refuses that read, and has the built-in table too.
            Err(error) => {
                let mut labels = 0;
                for kind in ObjectKind::ALL {
                    labels += call(kv.range(get(kind.label_key()))).await?.count;
                }
                if labels == 0 {
                    return Err(error);
                }
                true
            }
        };
        let text = String::from_utf8_lossy(&table.value).into_owned();
        Ok(StoredPartitionTable {
            text,
            revision: table.mod_revision,
            is_kubernetes,
        })
    }

    /// Replaces the table if it is still `stored` (compare-and-swap), and says so. An empty text
    /// deletes the key.
    pub async fn write(&self, stored: &StoredPartitionTable, text: &str) -> anyhow::Result<()> {
        PartitionTable::parse(text.as_bytes())?;
        if stored.text == text && (stored.revision == 0) == text.is_empty() {
            println!("The table is like this already.");
            return Ok(());
        }
        let value = (!text.is_empty()).then(|| text.to_owned().into());
        let answer = self
            .target
            .commit(&[PlannedWrite {
                key: TABLE_KEY.into(),
                value,
                revision: stored.revision,
            }])
            .await;
        let answer = answer
            .context("the change is not confirmed, and it is safe to run this command again")?;
        let revision = answer.context(
            "another client changed the table meanwhile, so this command changed nothing",
        )?;
        println!("The table is changed for all adapters, at revision {revision}.");
        Ok(())
    }
}
