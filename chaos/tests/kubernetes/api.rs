//! Clients for the tests with prebuilt programs, which come without the driver: one of an API
//! server, and one of its storage.

use std::time::Duration;

use etcd_replica::partitions::TABLE_KEY;
use local_cluster::kubernetes::{Component, ControlPlane, Intervals, Programs, Storage, TOKEN};
use local_cluster::{Adapter, Channel, eventually, repository};
use proto::etcd::kv_client::KvClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{AlarmRequest, PutRequest, RangeRequest};
use reqwest::{Certificate, Method, Response};
use serde_json::{Value, json};

use crate::support::Stack;

pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
pub const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// The status and the message of an API server's refusal. The status is 0 if there was no answer.
pub type Refusal = (u16, String);

/// A control plane of released programs.
pub fn prebuilt_plane() -> ControlPlane {
    ControlPlane::prepare(
        Programs::prebuilt(repository())
            .unwrap()
            .expect("there is no kube-apiserver"),
    )
    .unwrap()
}

/// Whether a write was refused for lack of space. Any other refusal fails the test.
pub fn is_full(outcome: Result<Value, Refusal>) -> bool {
    let Err((status, message)) = outcome else {
        return false;
    };
    assert!(
        status == 500 && message.contains("database space exceeded"),
        "{status}: {message}"
    );
    true
}

pub fn version_of(object: &Value) -> i64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

pub fn pod(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "spec": { "containers": [{ "name": "main", "image": "none" }] } })
}

/// The CRD of the custom resource `Widget` in this group.
pub fn widgets(group: &str) -> Value {
    let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    json!({
        "metadata": { "name": format!("widgets.{group}") },
        "spec": {
            "group": group, "scope": "Namespaced", "names": { "plural": "widgets", "kind": "Widget" },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
        },
    })
}

/// A client of one API server. It repeats no request.
#[derive(Clone)]
pub struct Api {
    client: reqwest::Client,
    url: String,
}

impl Api {
    /// Starts an API server on the adapter with the same number, and waits until it is ready. It
    /// compacts every ten seconds.
    pub async fn start(stack: &Stack, number: usize, flags: &[String]) -> (Component, Api) {
        Api::start_on(stack, number, &stack.storage(number), flags).await
    }

    /// Like `start`, on any storage.
    pub async fn start_on(
        stack: &Stack,
        number: usize,
        storage: &Storage,
        flags: &[String],
    ) -> (Component, Api) {
        let (server, api) = Api::spawn(stack, number, storage, flags);
        eventually("the API server is ready", async || {
            assert!(server.end().is_none(), "{}", server.log_end());
            api.get("/readyz").await.is_ok()
                && api.get("/api/v1/namespaces/kube-node-lease").await.is_ok()
        })
        .await
        .unwrap();
        (server, api)
    }

    /// Like `start_on`, but does not wait.
    pub fn spawn(
        stack: &Stack,
        number: usize,
        storage: &Storage,
        flags: &[String],
    ) -> (Component, Api) {
        let intervals = Intervals {
            compaction: Duration::from_secs(10),
            ..Intervals::default()
        };
        let server = stack
            .plane
            .api_server_with(number, storage, &intervals, flags)
            .unwrap();
        // The call fails harmlessly if the provider is installed already.
        let _ = journal_client::tls::provider().install_default();
        let authority =
            Certificate::from_pem(&std::fs::read(stack.plane.authority()).unwrap()).unwrap();
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([authority])
            .build()
            .unwrap();
        let api = Api {
            client,
            url: server.url().unwrap(),
        };
        (server, api)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response, Refusal> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let mut request = self
            .client
            .request(method, format!("{}{path}", self.url))
            .bearer_auth(TOKEN);
        if let Some(body) = body {
            request = request
                .header("content-type", content_type)
                .body(body.to_string());
        }
        let response = request
            .send()
            .await
            .map_err(|error| (0, format!("{error:?}")))?;
        if response.status().is_success() {
            return Ok(response);
        }
        Err((
            response.status().as_u16(),
            response.text().await.unwrap_or_default(),
        ))
    }

    /// An answer that is not JSON, such as a health page, becomes `null`.
    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, Refusal> {
        let body = self
            .send(method, path, body)
            .await?
            .bytes()
            .await
            .map_err(|error| (0, format!("{error:?}")))?;
        Ok(serde_json::from_slice(&body).unwrap_or_default())
    }

    pub async fn get(&self, path: &str) -> Result<Value, Refusal> {
        self.call(Method::GET, path, None).await
    }

    /// Makes a call, and returns the id under which the API server audits it.
    pub async fn audited(&self, path: &str) -> String {
        self.send(Method::GET, path, None).await.unwrap().headers()["audit-id"]
            .to_str()
            .unwrap()
            .to_owned()
    }

    pub async fn create(&self, path: &str, object: Value) -> Result<Value, Refusal> {
        self.call(Method::POST, path, Some(object)).await
    }

    pub async fn patch(&self, path: &str, patch: Value) -> Result<Value, Refusal> {
        self.call(Method::PATCH, path, Some(patch)).await
    }

    pub async fn delete(&self, path: &str) -> Result<Value, Refusal> {
        self.call(Method::DELETE, path, None).await
    }

    pub async fn is_gone(&self, path: &str) -> bool {
        self.get(path).await.is_err_and(|(status, _)| status == 404)
    }

    /// Creates an event whose message has this many bytes.
    pub async fn event(&self, namespace: &str, bytes: usize) -> Result<Value, Refusal> {
        let event = json!({
            "metadata": { "generateName": "event-" },
            "involvedObject": { "kind": "Pod", "namespace": namespace, "name": "noisy" },
            "message": "x".repeat(bytes),
        });
        self.create(&format!("/api/v1/namespaces/{namespace}/events"), event)
            .await
    }

    /// Watches a collection from this version on, and passes each event to `on_event`. Returns when
    /// the watch ends.
    pub async fn watch(&self, path: &str, version: i64, mut on_event: impl FnMut(Value)) {
        let path = format!("{path}?watch&resourceVersion={version}");
        let mut response = self.send(Method::GET, &path, None).await.unwrap();
        let mut text = Vec::new();
        while let Ok(Some(chunk)) = response.chunk().await {
            text.extend_from_slice(&chunk);
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                on_event(serde_json::from_slice(&text[..end]).unwrap());
                text.drain(..=end);
            }
        }
    }
}

/// A client of one adapter.
pub struct Store(Channel);

impl Store {
    pub fn of(adapter: &Adapter) -> Store {
        Store(adapter.channel())
    }

    pub async fn put(&self, key: &str, value: Vec<u8>) -> Result<i64, tonic::Status> {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: value.into(),
            ..Default::default()
        };
        Ok(KvClient::new(self.0.clone())
            .put(put)
            .await?
            .into_inner()
            .header
            .unwrap()
            .revision)
    }

    /// Returns the revision of the new table. Adapters read it within a tenth of a second.
    pub async fn set_table(&self, table: &str) -> i64 {
        self.put(TABLE_KEY, table.into()).await.unwrap()
    }

    /// The last part of each key under a prefix that ends with a slash, and the revision of its
    /// last change.
    pub async fn versions(&self, prefix: &str) -> Vec<(String, i64)> {
        let range_end = format!("{}0", prefix.strip_suffix('/').unwrap()).into();
        let range = RangeRequest {
            key: prefix.to_owned().into(),
            range_end,
            keys_only: true,
            ..Default::default()
        };
        let kvs = KvClient::new(self.0.clone())
            .range(range)
            .await
            .unwrap()
            .into_inner()
            .kvs;
        let name = |key: &[u8]| {
            String::from_utf8_lossy(key)
                .rsplit('/')
                .next()
                .unwrap()
                .to_owned()
        };
        kvs.iter()
            .map(|kv| (name(&kv.key), kv.mod_revision))
            .collect()
    }

    pub async fn is_compacted(&self, revision: i64) -> bool {
        let range = RangeRequest {
            key: "any".into(),
            revision,
            ..Default::default()
        };
        KvClient::new(self.0.clone())
            .range(range)
            .await
            .is_err_and(|status| status.message().contains("compacted"))
    }

    pub async fn has_alarm(&self) -> bool {
        let alarms = MaintenanceClient::new(self.0.clone())
            .alarm(AlarmRequest::default())
            .await;
        !alarms.unwrap().into_inner().alarms.is_empty()
    }
}
