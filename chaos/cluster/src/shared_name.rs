//! The one host name under which an API server finds all servers (ADR 53).
//!
//! A name has one port, but the servers of a test differ only by their ports. So each further server
//! also listens at the port of the first one, on a loopback address of its own.

use std::fs;
use std::net::{Ipv4Addr, SocketAddrV4};

use crate::deployment::Deployment;
use crate::tls::{CLIENT, certificate_files, issue};

const SHARED_NAME: &str = "storage.internal";
/// The state `ESTABLISHED` in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

impl Deployment {
    /// Lets a client on the first server's machine use the shared name. The clients' port gets an
    /// authority of its own. Call it before the start, on a deployment with [TLS](crate::Setup::tls).
    pub fn add_shared_name(&self) -> anyhow::Result<()> {
        let dir = self.dir().join("tls-clients");
        issue(&dir, &[SHARED_NAME])?;
        let files = certificate_files(&dir, SHARED_NAME);
        for (number, server) in self.iter().enumerate() {
            server.settings().tls = Some(certificate_files(&dir, CLIENT));
            server.set_flag("trusted-ca-file", &files.ca.to_string_lossy());
            server.set_flag("cert-file", &files.cert.to_string_lossy());
            server.set_flag("key-file", &files.key.to_string_lossy());
            if number > 0 {
                let shared = self.shared_address(number);
                let urls = format!("{},https://{shared}", server.client_url());
                server.set_flag("listen-client-urls", &urls);
            }
        }
        Ok(())
    }

    /// The value of `--etcd-servers`.
    pub fn shared_url(&self) -> String {
        format!("https://{SHARED_NAME}:{}", self[0].endpoint().port())
    }

    /// The hosts file of the first server's machine.
    pub fn hosts_file(&self) -> String {
        let line = |number| format!("{} {SHARED_NAME}\n", self.shared_address(number).ip());
        let lines: String = (0..self.len()).map(line).collect();
        format!("127.0.0.1 localhost\n{lines}")
    }

    /// The number of connections that the shared name has led to another server than the first.
    pub fn guest_connections(&self) -> std::io::Result<usize> {
        let as_listed = |address: SocketAddrV4| {
            let ip = u32::from_ne_bytes(address.ip().octets());
            format!("{ip:08X}:{:04X}", address.port())
        };
        let others = (1..self.len()).map(|number| self.shared_address(number));
        let others: Vec<String> = others.map(as_listed).collect();
        let is_guest = |line: &&str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, remote, ESTABLISHED, ..] => others.iter().any(|other| other == remote),
            _ => false,
        };
        let table = fs::read_to_string("/proc/net/tcp")?;
        Ok(table.lines().filter(is_guest).count())
    }

    fn shared_address(&self, number: usize) -> SocketAddrV4 {
        let ip = Ipv4Addr::new(127, 0, 0, 1 + number as u8);
        SocketAddrV4::new(ip, self[0].endpoint().port())
    }
}
