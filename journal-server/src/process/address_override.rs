//! Address overrides: a connection to a node goes to another address, for example through a proxy
//! or NAT.
//!
//! An override changes only where this node connects to. The list of members keeps the other node's
//! original address. With TLS, the other node's certificate is checked against the host name in the
//! override.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use journal_client::Connector;
use journal_client::transport::Io;

/// A connector that replaces some addresses.
pub struct AddressOverrideConnector {
    table: BTreeMap<String, String>,
    inner: Arc<dyn Connector>,
}

impl AddressOverrideConnector {
    /// Returns `inner` itself if there are no overrides.
    pub fn around(
        inner: Arc<dyn Connector>,
        table: BTreeMap<String, String>,
    ) -> Arc<dyn Connector> {
        if table.is_empty() {
            inner
        } else {
            Arc::new(AddressOverrideConnector { table, inner })
        }
    }
}

#[async_trait]
impl Connector for AddressOverrideConnector {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let to = self.table.get(address).map_or(address, String::as_str);
        self.inner.connect(to).await
    }
}

#[cfg(test)]
mod tests {
    use journal_client::TcpConnector;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn an_override_redirects_only_its_own_address() {
        let there = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = there.local_addr().unwrap().to_string();
        let table = [("node-b.example.org:7400".to_owned(), address.clone())].into();
        let straight = TcpConnector::new(None, true).unwrap();
        let overrides = AddressOverrideConnector::around(Arc::new(straight), table);
        for call in ["node-b.example.org:7400", &address] {
            let (connected, accepted) = tokio::join!(overrides.connect(call), there.accept());
            connected.unwrap();
            accepted.unwrap();
        }
    }
}
