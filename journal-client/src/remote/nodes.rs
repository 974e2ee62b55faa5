//! The nodes of a cluster as a client knows them, and its connections. Each node gets one
//! connection for appends and unary calls, and another for tail streams, so that neither kind of
//! traffic delays the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use proto::CLUSTER_METADATA;
use proto::journal as wire;
use proto::journal::catalogue_client::CatalogueClient;
use proto::journal::cluster_client::ClusterClient;
use proto::journal::journal_client::JournalClient;
use proto::journal::retirement_client::RetirementClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::error::{Error, Refusal, RefusalReason};
use crate::transport::{
    Channel, ChannelOptions, Connector, InvalidAddress, channel, check_address,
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
    discovered: BTreeSet<String>,
    channels: BTreeMap<(String, Use), Channel>,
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
            .iter()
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
        let discovered: BTreeSet<String> = nodes
            .iter()
            .map(|node| node.address.clone())
            .filter(|address| check_address(address).is_ok())
            .take(DISCOVERED_MAX)
            .collect();
        if discovered != state.discovered {
            state.discovered = discovered;
            let State {
                discovered,
                channels,
                ..
            } = &mut *state;
            channels.retain(|(address, _), _| {
                discovered.contains(address) || self.configured.contains(address)
            });
        }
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

fn limits(client: JournalClient<ClusterChannel>) -> JournalClient<ClusterChannel> {
    client.max_decoding_message_size(MESSAGE_BYTES_MAX)
}
