//! The live view of the cluster: an HTML page and its JSON data. The data is what `journal status`
//! shows to the same caller, plus each node's latencies of the last minutes.

use std::sync::Arc;
use std::time::Duration;

use journal_client::{AdminClient, NodeStatus};
use serde::Serialize;
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::{ClusterView, NodeAnswers};

/// The HTML page. It loads only `status.json`, from the server that served the page.
const PAGE: &str = include_str!("page.html");

/// The folder or web address that holds `docs`. `make dist` sets the variable to the
/// base that it gives the alerts' runbooks.
const RUNBOOKS: &str = match option_env!("BUILD_RUNBOOKS") {
    Some(base) => base,
    None => "file:///usr/share/doc/kube-journal",
};

/// The page, with further sections for a server that shows more than the nodes. `extension` is
/// empty, or HTML with a script that defines `showExtension(view)`, which the page calls with each
/// new `status.json`.
pub fn page_with(extension: &str) -> String {
    PAGE.replace("\"BUILD_RUNBOOKS\"", &json!(RUNBOOKS).to_string())
        .replace("<!-- extension -->", extension)
}

/// The Content Security Policy of the page: it may run its inline script and fetch data from its
/// own server, but may load nothing else.
pub const PAGE_POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'";

/// How long the answers of the nodes are cached. Without the cache, every open page would cause its
/// own queries to all nodes.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The answers of the nodes, or why there are none.
pub type PollResult = Result<NodeAnswers, String>;

/// Asks the nodes of the cluster for their status. Clones share the answers.
#[derive(Clone)]
pub struct LiveView {
    admin: AdminClient,
    last: Arc<Mutex<Option<(Instant, PollResult)>>>,
}

impl LiveView {
    pub fn new(admin: AdminClient) -> LiveView {
        LiveView {
            admin,
            last: Arc::default(),
        }
    }

    /// The view as JSON, or why there is none. `limit` removes from each node's status what the
    /// caller may not see.
    pub async fn json(&self, limit: impl Fn(&mut NodeStatus)) -> Result<String, String> {
        let mut answers = self.answers().await?;
        answers.values_mut().flatten().for_each(limit);
        page_data(Ok(answers), |answers| {
            ClusterView::of(answers.unwrap_or_default())
        })
    }

    pub async fn answers(&self) -> PollResult {
        let mut last = self.last.clone().lock_owned().await;
        if let Some((at, answers)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return answers.clone();
        }
        // Ask in a task of its own, because callers that hang up before the end would otherwise
        // bypass the cache.
        let admin = self.admin.clone();
        let asking = tokio::spawn(async move {
            let answers = ClusterView::ask(&admin)
                .await
                .map_err(|error| format!("{error:#}"));
            *last = Some((Instant::now(), answers.clone()));
            answers
        });
        asking.await.map_err(|error| error.to_string())?
    }
}

/// The content of `status.json`: the view that `combine` makes of the answers, and each node's
/// latencies.
pub fn page_data<V: Serialize>(
    answers: PollResult,
    combine: impl FnOnce(PollResult) -> V,
) -> Result<String, String> {
    let mut histories = serde_json::Map::new();
    for (address, answer) in answers.iter().flatten() {
        if let Ok(NodeStatus {
            history: Some(history),
            ..
        }) = answer
        {
            let history = json!({ "sync_p99_us": history.sync_p99_us, "append_p99_us": history.append_p99_us });
            histories.insert(address.clone(), history);
        }
    }
    let mut view = serde_json::to_value(combine(answers)).map_err(|error| error.to_string())?;
    view["history"] = histories.into();
    Ok(view.to_string())
}
