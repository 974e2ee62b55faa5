//! The run's own requests to the API server. Their answers are not read here, because the audit log
//! has them together with those of the controllers.

use std::time::Duration;

use anyhow::ensure;
use local_cluster::kubernetes::TOKEN;
use reqwest::{Certificate, Client, Method, RequestBuilder};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

use crate::figures::Kubernetes;

/// The length of a burst of writes.
pub const BURST: Duration = Duration::from_millis(600);
/// The steady load has ten requests a second, whether or not the earlier ones are answered.
const REQUEST_EVERY: Duration = Duration::from_millis(100);
/// The API server ends each request after a minute.
const REQUEST_MAX: Duration = Duration::from_secs(70);

pub struct Api {
    client: Client,
    url: String,
}

impl Api {
    pub fn new(kubernetes: &Kubernetes<'_>) -> anyhow::Result<Api> {
        let (url, authority) = kubernetes.api()?;
        // An error means that this process has a provider already.
        let _ = journal_client::tls::provider().install_default();
        let client = Client::builder()
            .no_proxy()
            .tls_certs_only([Certificate::from_pem(&std::fs::read(authority)?)?])
            .timeout(REQUEST_MAX)
            .build()?;
        Ok(Api { client, url })
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.url);
        self.client.request(method, url).bearer_auth(TOKEN)
    }

    fn create(&self) -> RequestBuilder {
        let object = json!({
            "metadata": {"generateName": "load-"},
            "template": {"spec": {"containers": [{"name": "worker", "image": "worker"}]}},
        });
        self.request(Method::POST, "/api/v1/namespaces/default/podtemplates")
            .header("Content-Type", "application/json")
            .body(object.to_string())
    }

    /// Sends five creates, three GETs and two consistent lists a second, without end.
    pub async fn send_steady_load(&self) {
        let mut open = JoinSet::new();
        let mut ticks = interval(REQUEST_EVERY);
        for turn in (0..10).cycle() {
            ticks.tick().await;
            while open.try_join_next().is_some() {}
            open.spawn(send(match turn {
                1 | 5 | 9 => self.request(Method::GET, "/api/v1/namespaces/default"),
                3 | 7 => self.request(Method::GET, "/api/v1/services"),
                _ => self.create(),
            }));
        }
    }

    /// Writes without a pause, so that a fault is likely to meet a write in flight.
    pub async fn write_burst(&self) {
        let end = Instant::now() + BURST;
        while Instant::now() < end {
            send(self.create()).await;
        }
    }

    pub async fn delete_mirror_pod(&self) {
        let path = "/api/v1/namespaces/kube-system/pods/etcd";
        send(self.request(Method::DELETE, path)).await;
    }

    /// How often the watch caches have listed their resources since the API server's start.
    pub async fn watch_cache_lists(&self) -> anyhow::Result<u64> {
        let response = self.request(Method::GET, "/metrics").send().await?;
        let page = response.text().await?;
        let is_count =
            |line: &&str| line.starts_with("apiserver_watch_cache_initializations_total");
        let count = |line: &str| line.rsplit(' ').next()?.parse::<u64>().ok();
        let total = page.lines().filter(is_count).filter_map(count).sum();
        ensure!(total > 0, "no watch cache has listed yet");
        Ok(total)
    }
}

/// Reads the body too, so that the connection can be used again.
async fn send(request: RequestBuilder) {
    if let Ok(response) = request.send().await {
        let _ = response.bytes().await;
    }
}
