//! The nodes of a cluster as a client knows them, and its connections. Each node gets one
//! connection for appends and unary calls, and another for tail streams, so that neither kind of
//! traffic delays the other.
//!
//! While a journal is open, the client checks both connections to every member, each
//! [`CHECK_INTERVAL`] (ADR 51). That keeps them open, so a failover needs neither DNS nor a valid
//! certificate. A connection that leads to another node or cluster gets no more calls, because its
//! address has been reused, and the next connection looks the name up again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use proto::journal as wire;
use proto::journal::catalogue_client::CatalogueClient;
use proto::journal::cluster_client::ClusterClient;
use proto::journal::journal_client::JournalClient;
use proto::journal::retirement_client::RetirementClient;
use proto::{CLUSTER_METADATA, NODE_METADATA, NodeId};
use tokio::task::JoinHandle;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use super::leader::within;
use crate::LONG_DEADLINE;
use crate::error::{Error, Refusal, RefusalReason};
use crate::transport::{
    CHECK_INTERVAL, Channel, ChannelOptions, Connector, InvalidAddress, channel, check_address,
};

/// Size limit of a received message, in bytes. It must fit the largest entry, or a run of many
/// small entries.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// Limit on the number of addresses that the client learns from member lists, in addition to the
/// configured ones.
const DISCOVERED_MAX: usize = 64;

pub(crate) struct NodeConnections {
    connector: Arc<dyn Connector>,
    options: ChannelOptions,
    /// The configured addresses. Their order is kept, because the user may have put the nearest
    /// node first.
    configured: Vec<String>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The cluster id in the first answer that any node gave. Everything the client knows about
    /// journals belongs to this cluster.
    cluster: Option<MetadataValue<Ascii>>,
    /// The members' addresses, each with its node. That is not known if two members have one
    /// address, as while a node with a new disk replaces its predecessor.
    discovered: BTreeMap<String, Option<NodeId>>,
    channels: BTreeMap<(String, Use), Channel>,
    /// Whether the connections are checked.
    is_kept_open: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    Writing,
    Reading,
}

/// A channel that adds the expected cluster id to the metadata of every call.
pub(crate) type ClusterChannel = InterceptedService<Channel, ClusterIdInterceptor>;

/// Adds the cluster id to a request. Holds `None` until the client knows the id.
#[derive(Debug, Clone)]
pub(crate) struct ClusterIdInterceptor(Option<MetadataValue<Ascii>>);

impl Interceptor for ClusterIdInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(cluster) = &self.0 {
            request
                .metadata_mut()
                .insert(CLUSTER_METADATA, cluster.clone());
        }
        Ok(request)
    }
}

impl NodeConnections {
    pub fn new(
        configured: Vec<String>,
        connector: Arc<dyn Connector>,
        options: ChannelOptions,
    ) -> Result<Self, InvalidAddress> {
        if configured.is_empty() {
            return Err(InvalidAddress(String::new()));
        }
        configured
            .iter()
            .try_for_each(|address| check_address(address))?;
        Ok(NodeConnections {
            connector,
            options,
            configured,
            state: Mutex::default(),
        })
    }

    /// The same configuration without connections, and without anything that was learned from the
    /// nodes.
    pub fn fresh(&self) -> NodeConnections {
        NodeConnections {
            connector: self.connector.clone(),
            options: self.options.clone(),
            configured: self.configured.clone(),
            state: Mutex::default(),
        }
    }

    pub fn configured(&self) -> &[String] {
        &self.configured
    }

    /// All known addresses, configured ones first in their order.
    pub fn addresses(&self) -> Vec<String> {
        let state = self.state.lock();
        let more = state
            .discovered
            .keys()
            .filter(|address| !self.configured.contains(address));
        self.configured.iter().chain(more).cloned().collect()
    }

    /// Checks the cluster id in a node's answer. A node of another cluster may have taken over one
    /// of our addresses. None of that node's answers can be trusted, because the same journal id
    /// means a different journal in its cluster.
    pub fn check_cluster(&self, id: &str) -> Result<(), Error> {
        let cluster: MetadataValue<Ascii> = id
            .parse()
            .map_err(|_| Error::Protocol(format!("{id:?} is not a cluster id")))?;
        let mut state = self.state.lock();
        if *state.cluster.get_or_insert_with(|| cluster.clone()) == cluster {
            return Ok(());
        }
        let message = format!(
            "the node belongs to cluster {id}, but this client first reached another cluster"
        );
        Err(Error::Refused(Refusal::new(
            RefusalReason::WrongCluster,
            message,
        )))
    }

    /// Replaces the member list with the one that a node sent, and closes channels to nodes that
    /// are no longer members.
    pub fn update_members(&self, nodes: &[wire::NodeAddress]) {
        if nodes.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let mut discovered = BTreeMap::new();
        let valid = nodes.iter().filter(|it| check_address(&it.address).is_ok());
        for node in valid.take(DISCOVERED_MAX) {
            discovered
                .entry(node.address.clone())
                .and_modify(|id| *id = None)
                .or_insert((node.node_id != 0).then_some(NodeId(node.node_id)));
        }
        if discovered != state.discovered {
            state.discovered = discovered;
            let State {
                discovered,
                channels,
                ..
            } = &mut *state;
            channels.retain(|(address, _), _| {
                discovered.contains_key(address) || self.configured.contains(address)
            });
        }
    }

    /// Checks the connections from now on, for as long as this value lives. The first check waits
    /// for one interval, so that a short command opens only what it needs.
    pub fn keep_open(self: &Arc<Self>) {
        if !std::mem::replace(&mut self.state.lock().is_kept_open, true) {
            tokio::spawn(check_connections(Arc::downgrade(self)));
        }
    }

    /// The connections to check, each with its node. A configured address that is not in the member
    /// list may lead to any node, and is checked only if it is in use.
    fn to_check(&self) -> BTreeMap<(String, Use), Option<NodeId>> {
        let state = self.state.lock();
        let mut all = BTreeMap::new();
        for address in &self.configured {
            let keys = [Use::Writing, Use::Reading].map(|purpose| (address.clone(), purpose));
            let used = keys
                .into_iter()
                .filter(|it| state.channels.contains_key(it));
            all.extend(used.map(|key| (key, None)));
        }
        for (address, node) in &state.discovered {
            all.extend([Use::Writing, Use::Reading].map(|it| ((address.clone(), it), *node)));
        }
        all
    }

    /// A client on the connection for appends and unary calls.
    pub fn writing(&self, address: &str) -> Result<JournalClient<ClusterChannel>, Error> {
        Ok(limits(JournalClient::new(
            self.channel(address, Use::Writing)?,
        )))
    }

    /// A client on the connection for tail streams.
    pub fn reading(&self, address: &str) -> Result<JournalClient<ClusterChannel>, Error> {
        Ok(limits(JournalClient::new(
            self.channel(address, Use::Reading)?,
        )))
    }

    pub fn catalogue(&self, address: &str) -> Result<CatalogueClient<ClusterChannel>, Error> {
        Ok(CatalogueClient::new(self.channel(address, Use::Writing)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    pub fn cluster(&self, address: &str) -> Result<ClusterClient<ClusterChannel>, Error> {
        Ok(ClusterClient::new(self.channel(address, Use::Writing)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    pub fn retirement(&self, address: &str) -> Result<RetirementClient<ClusterChannel>, Error> {
        Ok(RetirementClient::new(self.channel(address, Use::Reading)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn channel(&self, address: &str, purpose: Use) -> Result<ClusterChannel, Error> {
        let mut state = self.state.lock();
        let interceptor = ClusterIdInterceptor(state.cluster.clone());
        if let Some(channel) = state.channels.get(&(address.to_owned(), purpose)) {
            return Ok(InterceptedService::new(channel.clone(), interceptor));
        }
        let channel = channel(address, self.connector.clone(), &self.options).map_err(|error| {
            Error::Refused(Refusal::new(RefusalReason::Invalid, error.to_string()))
        })?;
        // Start over when the map is full. It could otherwise grow without bound, because nodes may
        // name any address as the leader, and each address that is tried gets a channel.
        if state.channels.len() >= 4 * DISCOVERED_MAX {
            state.channels.clear();
        }
        state
            .channels
            .insert((address.to_owned(), purpose), channel.clone());
        Ok(InterceptedService::new(channel, interceptor))
    }
}

/// Each connection has one check at a time, so that a silent node delays no check of another.
async fn check_connections(nodes: Weak<NodeConnections>) {
    let mut checks: BTreeMap<(String, Use), JoinHandle<()>> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(connections) = nodes.upgrade() else {
            return;
        };
        checks.retain(|_, check| !check.is_finished());
        for (key, node) in connections.to_check() {
            if !checks.contains_key(&key)
                && let Ok(channel) = connections.channel(&key.0, key.1)
            {
                let check = check_connection(nodes.clone(), key.clone(), channel, node);
                checks.insert(key, tokio::spawn(check));
            }
        }
    }
}

/// Gives the connection up if another node or cluster answers. Silence changes nothing, because the
/// node may only be slow. The connection closes when its calls have ended: a node of the same
/// cluster answers them correctly, and one of another cluster refuses them.
async fn check_connection(
    nodes: Weak<NodeConnections>,
    key: (String, Use),
    channel: ClusterChannel,
    node: Option<NodeId>,
) {
    // A request that names no journal has no effect, and needs no permission.
    let mut request = Request::new(wire::DescribeRequest::default());
    if let Some(node) = node.and_then(|node| node.to_string().parse().ok()) {
        request.metadata_mut().insert(NODE_METADATA, node);
    }
    let mut client = JournalClient::new(channel);
    if let Err(Error::Refused(refusal)) = within(LONG_DEADLINE, client.describe(request)).await
        && refusal.reason == RefusalReason::WrongCluster
        && let Some(nodes) = nodes.upgrade()
    {
        tracing::debug!(address = key.0, %refusal, "another node answers, reconnecting");
        nodes.state.lock().channels.remove(&key);
    }
}

fn limits(client: JournalClient<ClusterChannel>) -> JournalClient<ClusterChannel> {
    client.max_decoding_message_size(MESSAGE_BYTES_MAX)
}
