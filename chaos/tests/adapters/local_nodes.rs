//! How commands find the nodes if the operator names none.

use std::cell::Cell;

use local_cluster::{Deployment, eventually, run};

#[tokio::test]
async fn commands_find_the_nodes_of_the_local_adapter() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let adapter = &deployment[0];
    adapter.client().put("greeting", "hello").await.unwrap();
    let shell_endpoint = Cell::new(adapter.endpoint());
    let tool = |line: &str| {
        let mut command = deployment.tool("etcd-adapter", &line.split(' ').collect::<Vec<_>>());
        // The adapters of a test do not have the usual ports.
        let page = format!("http://{}", adapter.metrics_endpoint());
        command.env("ETCD_LISTEN_METRICS_URLS", page);
        command.env("ETCDCTL_ENDPOINTS", shell_endpoint.get().to_string());
        run(command.env_remove("JOURNAL_ENDPOINTS")).unwrap_or_else(|printed| printed)
    };
    // On a busy machine, the adapter's page may come too late.
    let prints = async |line: &str, expected: &str| {
        let attempt = async || {
            let printed = tool(line);
            printed.contains(expected).then_some(()).ok_or(printed)
        };
        eventually(line, attempt).await.unwrap();
    };
    let restore = "restore --from journal:kubernetes --replace";
    prints("history greeting", "created").await;
    prints("undelete greeting", "Reading the changes").await;
    prints(restore, "nothing was changed").await;
    prints("split events", "--yes").await;
    prints("recover", "nothing to recover").await;

    let elsewhere = format!("{restore} --yes --endpoint 192.0.2.1:2379");
    prints(&elsewhere, "may belong to another cluster").await;
    // This adapter does not listen at the usual address.
    let unconfirmed = format!("{restore} --yes --endpoint 127.0.0.1:2379");
    prints(&unconfirmed, "does not confirm").await;

    deployment.cluster().node(0).kill9();
    prints("status", "2 of 3 voters").await;

    // As through a forwarded port, another cluster answers at this adapter's address. Its settings
    // name a node address that this cluster has, too.
    let other = Deployment::standalone(1).prepare().await.unwrap();
    let mut nodes = other.cluster().endpoints();
    nodes.push(deployment.cluster().node(0).endpoint().to_string());
    other[0].set_flag("journal-endpoints", &nodes.join(","));
    other.start().await.unwrap();
    adapter.set_flag("advertise-client-urls", &other[0].client_url());
    adapter.restart().await.unwrap();
    shell_endpoint.set(other[0].endpoint());
    prints(restore, "does not confirm").await;
}
