//! The DNS, the routes, the wall clock and the syncs of one machine, which its faults change.
//!
//! The machine's processes preload `shim/surroundings.c`. Stock etcd loads no library, so its DNS
//! and its clock stay as they are.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::anyhow;
use async_trait::async_trait;
use journal_client::transport::Io;
use journal_client::{Connector, TcpConnector};

use crate::deployment::Deployment;
use crate::ports::NODES_MAX;
use crate::slow_syncs::SlowSyncs;
use crate::tool::run;

/// The offsets of the numbers in the library's file.
const DNS_AT: u64 = 0;
const CLOCK_STEP_AT: u64 = 8;
const REFUSES_THREADS_AT: u64 = 16;
const ROUTES_AT: u64 = 24;
/// The size of one machine's two routes, each of which is two ports.
const ROUTES_BYTES: u64 = 8;

/// The library has the same numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Dns {
    Works = 0,
    Silent = 1,
    Slow = 2,
    Wrong = 3,
}

#[derive(Debug)]
pub(crate) struct Surroundings {
    control: File,
    /// The syncs of the node, or of the member. A standalone adapter has its store in memory.
    pub syncs: SlowSyncs,
}

impl Surroundings {
    pub fn set_dns(&self, dns: Dns) -> io::Result<()> {
        let number = dns as i64;
        self.control.write_all_at(&number.to_ne_bytes(), DNS_AT)
    }

    pub fn set_clock_step(&self, seconds: i64) -> io::Result<()> {
        let bytes = seconds.to_ne_bytes();
        self.control.write_all_at(&bytes, CLOCK_STEP_AT)
    }
}

impl Deployment {
    /// Gives each machine its own DNS, clock and syncs, for the [faults](crate::Fault) that need
    /// them. Call it before the start. The error says what this machine lacks.
    pub fn add_surroundings(&mut self) -> anyhow::Result<()> {
        let library = self.path("surroundings.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("shim/surroundings.c");
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-O2", "-o", &library]);
        run(compile.arg(source)).map_err(|why| anyhow!("faults need a C compiler: {why}"))?;
        for machine in self.machines() {
            let path = self.path(&format!("surroundings-{machine}"));
            let control = File::create(&path)?;
            control.set_len(ROUTES_AT + ROUTES_BYTES * u64::from(NODES_MAX))?;
            let syncs = SlowSyncs::build()?;
            let server = self.get(machine);
            let node = self.nodes().get(machine);
            for (name, value) in [("LD_PRELOAD", &library), ("SURROUNDINGS", &path)] {
                server.inspect(|server| server.set_variable(name, value));
                node.inspect(|node| node.set_variable(name, value));
            }
            match node {
                Some(node) => syncs.attach_node(node),
                None => syncs.attach(&self[machine]),
            }
            self.surroundings.push(Surroundings { control, syncs });
        }
        Ok(())
    }

    /// Sets the two routes that concern a machine. For all servers, a new connection to the first
    /// port of a pair then reaches the second. A pair of zeros has no effect.
    pub(crate) fn set_routes(&self, machine: usize, routes: [[u16; 2]; 2]) -> io::Result<()> {
        let ports = routes.into_iter().flatten();
        let bytes: Vec<u8> = ports.flat_map(u16::to_ne_bytes).collect();
        let at = ROUTES_AT + ROUTES_BYTES * machine as u64;
        let mut controls = self.surroundings.iter().map(|it| &it.control);
        controls.try_for_each(|it| it.write_all_at(&bytes, at))
    }

    /// From now on, no process can start a thread. This is no [`Fault`](crate::Fault), because the
    /// cluster survives it only until its next checkpoint.
    pub fn refuse_threads(&self) -> io::Result<()> {
        let mut controls = self.surroundings.iter().map(|it| &it.control);
        controls.try_for_each(|it| it.write_all_at(&1i64.to_ne_bytes(), REFUSES_THREADS_AT))
    }
}

/// Lets a test's own client follow the nodes' answers, which may have the host names of
/// [`Setup::host_names`](crate::Setup::host_names). Only the servers can resolve those.
struct WithServerNames(TcpConnector);

pub(crate) fn with_server_names(connector: TcpConnector) -> Arc<dyn Connector> {
    Arc::new(WithServerNames(connector))
}

#[async_trait]
impl Connector for WithServerNames {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let address = match address.as_bytes() {
            [b'a'..=b'z', b'0'..=b'9', b':', ..] => format!("127.0.0.1{}", &address[2..]),
            _ => address.to_owned(),
        };
        self.0.connect(&address).await
    }
}
