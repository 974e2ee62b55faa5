//! How commands find the nodes if the operator names none.

use local_cluster::{Deployment, eventually, run};

#[tokio::test]
async fn commands_find_the_nodes_of_the_local_adapter() {
    let deployment = Deployment::separate(1).start().await.unwrap();
    let adapter = &deployment[0];
    adapter.client().put("greeting", "hello").await.unwrap();
    let tool = |line: &str| {
        let mut command = deployment.tool("etcd-adapter", &line.split(' ').collect::<Vec<_>>());
        // The adapters of a test do not have the usual ports.
        let page = format!("http://{}", adapter.metrics_endpoint());
        command.env("ETCD_LISTEN_METRICS_URLS", page);
        command.env("ETCDCTL_ENDPOINTS", adapter.endpoint().to_string());
        run(command.env_remove("JOURNAL_ENDPOINTS")).unwrap_or_else(|printed| printed)
    };
    for (line, expected) in [
        ("history greeting", "created"),
        ("undelete greeting", "Reading the changes"),
        ("restore --from journal:kubernetes --replace", "--yes"),
        ("split events", "--yes"),
        ("recover", "nothing to recover"),
    ] {
        // On a busy machine, the adapter's page may come too late.
        let finds_nodes = async || Some(tool(line)).filter(|it| !it.contains(NO_NODES));
        let printed = eventually(line, finds_nodes).await.unwrap();
        assert!(printed.contains(expected), "{line}: {printed}");
    }

    let printed = tool("restore --from journal:kubernetes --replace --endpoint 192.0.2.1:2379");
    assert!(printed.contains(NO_NODES), "{printed}");
}

const NO_NODES: &str = "list the journal's nodes";
