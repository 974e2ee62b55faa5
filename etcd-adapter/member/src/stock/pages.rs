//! The pages of `--listen-metrics-urls` while no adapter runs. They are stock etcd's own pages if
//! it serves, and `/readyz?verbose` also says which engine runs, and what a switch waits for.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use etcd_server::front::connection::{ReloadingServerTls, admitted, certificates};
use etcd_server::front::listen::ClientListener;
use http::{Response, StatusCode, Uri, header};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use journal_client::tls::PendingHandshakes;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::handle::StockHandle;
use crate::context::MemberContext;

/// Limit on the connections of one listener. The oldest of the address that has most is evicted, so
/// that idle sockets keep no health check out.
const CONNECTIONS_MAX: usize = 64;
/// Limit on the requests under way on one HTTP/2 connection. Each uses a file descriptor, for its
/// call to stock etcd.
const STREAMS_MAX: u32 = 2;

/// Serves the pages until it is dropped. Drop it before an adapter starts, which accepts on the
/// same listeners.
pub struct StockMetricsPageServer {
    _listeners: JoinSet<()>,
}

#[derive(Clone)]
struct Shown {
    stock: Option<StockHandle>,
    notes: watch::Receiver<String>,
}

impl StockMetricsPageServer {
    /// The pages of a member that is alive, but not ready, because no engine serves.
    pub fn open(member: &MemberContext) -> anyhow::Result<StockMetricsPageServer> {
        StockMetricsPageServer::of(member, None)
    }

    pub(super) fn of(
        member: &MemberContext,
        stock: Option<StockHandle>,
    ) -> anyhow::Result<StockMetricsPageServer> {
        let tls = certificates(member.settings.config.tls.as_ref())?;
        let shown = Shown {
            stock,
            notes: member.notes.subscribe(),
        };
        let mut listeners = JoinSet::new();
        for listener in &member.ports.metrics {
            listeners.spawn(listen(
                listener.clone(),
                tls.clone().filter(|_| listener.url.tls),
                shown.clone(),
            ));
        }
        Ok(StockMetricsPageServer {
            _listeners: listeners,
        })
    }
}

async fn listen(listener: Arc<ClientListener>, tls: Option<Arc<ReloadingServerTls>>, shown: Shown) {
    let mut connections = JoinSet::new();
    let limit = Arc::new(PendingHandshakes::new(CONNECTIONS_MAX));
    loop {
        let stream = listener.next().await;
        while connections.try_join_next().is_some() {}
        let tls = tls.clone();
        let shown = shown.clone();
        let limit = limit.clone();
        let address = stream.address();
        let serve = async move {
            let Ok((io, _)) = admitted(stream, tls, false).await else {
                return;
            };
            let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
                let shown = shown.clone();
                let uri = request.uri().clone();
                async move { Ok::<_, Infallible>(shown.page(&uri).await.map(Full::new)) }
            });
            let mut builder = auto::Builder::new(TokioExecutor::new());
            builder.http2().max_concurrent_streams(STREAMS_MAX);
            // An error means that the client has left.
            let _ = builder.serve_connection(TokioIo::new(io), service).await;
        };
        connections.spawn(async move { limit.run(address, serve).await });
    }
}

impl Shown {
    async fn page(&self, uri: &Uri) -> Response<Bytes> {
        // No startup probe covers etcd's start after a pause, which takes minutes with a large file.
        let serves = |stock: &&StockHandle| !stock.is_closed() && !stock.is_ending_pause();
        let mut page = match self.stock.as_ref().filter(serves) {
            Some(stock) => {
                let page = stock
                    .page(uri.path_and_query().map_or("/", |path| path.as_str()))
                    .await;
                page.unwrap_or_else(|error| {
                    text(
                        StatusCode::SERVICE_UNAVAILABLE,
                        format!("[-]etcd failed: {error}\n"),
                    )
                })
            }
            // A restart would not help a member that waits, and would abort a switch. Older
            // manifests of kubeadm probe liveness with `/health?serializable=true`.
            None if uri.path() == "/livez" || has(uri, "serializable=true") => {
                text(StatusCode::OK, "ok\n".into())
            }
            None => text(
                StatusCode::SERVICE_UNAVAILABLE,
                "[-]serving failed: no engine serves now\n".into(),
            ),
        };
        if uri.path() == "/readyz" && (has(uri, "verbose") || !page.status().is_success()) {
            *page.body_mut() = [self.notes.borrow().as_bytes(), &page.body()[..]]
                .concat()
                .into();
        }
        // These headers describe the body as etcd has sent it.
        page.headers_mut().remove(header::CONTENT_LENGTH);
        page.headers_mut().remove(header::TRANSFER_ENCODING);
        page
    }
}

fn has(uri: &Uri, parameter: &str) -> bool {
    uri.query()
        .unwrap_or_default()
        .split('&')
        .any(|given| given.starts_with(parameter))
}

fn text(status: StatusCode, body: String) -> Response<Bytes> {
    let mut page = Response::new(body.into());
    *page.status_mut() = status;
    page
}
