//! An adapter for tests that pause the clock. Only these tests may assert how long something takes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use etcd_replica::env::{AdapterEnv, BlockingMode, InMemoryDirectory};
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_server::front::listen::ClientListener;
use etcd_state::command::{Command, Put};
use hyper_util::rt::TokioIo;
use journal_client::MemoryJournal;
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};

use crate::faulty_journal::FaultyJournal;
use crate::world::noise;

/// An adapter with production's timeouts, and without sockets or threads. Its store (`kept`)
/// outlives the adapter.
pub struct Simulated {
    pub adapter: Adapter,
    pub channel: Channel,
    pub faulty: FaultyJournal,
    pub kept: Arc<InMemoryDirectory>,
}

impl Simulated {
    pub async fn start(
        journal: &MemoryJournal,
        name: &str,
        kept: Arc<InMemoryDirectory>,
        flags: &[&str],
    ) -> Simulated {
        let listen = "http://127.0.0.1:0";
        let args = [
            "etcd-adapter",
            "--journal-endpoints=127.0.0.1:1",
            "--data-dir=nowhere",
            "--serving-threads=0",
        ];
        let own = [
            "--name",
            name,
            "--listen-client-urls",
            listen,
            "--advertise-client-urls",
            listen,
        ];
        let config = Config::load([&args[..], &own, flags].concat(), BTreeMap::new()).unwrap();
        let (connections, accepted) = mpsc::channel(1);
        let listener = ClientListener::given(accepted, config.listen_client[0].clone());
        let env = AdapterEnv {
            data_directory: Some(kept.clone()),
            blocking_mode: BlockingMode::Tasks,
            ..AdapterEnv::default()
        };
        let faulty = FaultyJournal::wrap(journal);
        let started = Adapter::start_in(
            config,
            env,
            Some(Arc::new(faulty.clone())),
            Some(vec![listener]),
        );
        let adapter = started.await.unwrap();
        let connector = tower::service_fn(move |_| {
            let connections = connections.clone();
            async move {
                let (near, far) = tokio::io::duplex(64 << 10);
                connections
                    .send(Box::new(far))
                    .await
                    .map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
                io::Result::Ok(TokioIo::new(near))
            }
        });
        let channel =
            Endpoint::from_static("http://adapter").connect_with_connector_lazy(connector);
        Simulated {
            adapter,
            channel,
            faulty,
            kept,
        }
    }

    /// Puts a value that cannot be compressed.
    pub async fn put(&self, key: &str, bytes: usize) {
        let put = Put {
            key: key.to_owned().into(),
            value: noise(bytes),
            ..Default::default()
        };
        assert!(
            self.adapter
                .shared
                .replica
                .proposer
                .propose(Command::Put(put), None)
                .await
                .unwrap()
                .result
                .is_ok()
        );
    }
}
