//! The journey of the separate shape.

use local_cluster::installed::{DocPage, RELEASE, Site};

#[tokio::test]
async fn the_separate_shape_works_as_its_pages_say() {
    let Some(site) = Site::new() else { return };
    let install = DocPage::read("operations/install.md");
    let mut shells = Vec::new();
    for (number, node) in [(1, "a"), (2, "b"), (3, "c")] {
        let (name, address) = (format!("cp{number}"), format!("10.0.0.1{number}"));
        let machine = site.machine(&name, &[&address, &format!("10.0.0.{number}")]).await.unwrap();
        let shell = machine.shell().replacing("node-a", &format!("node-{node}"));
        let shell = shell.replacing("NAME=a", &format!("NAME={node}"));
        let shell = shell.replacing("adapter-cp1", &format!("adapter-{name}"));
        shells.push(shell.replacing("URLS=https://10.0.0.11", &format!("URLS=https://{address}")));
    }
    let unpacked = shells[0].after(&format!("PATH={RELEASE}/bin"));
    unpacked.run(&install.block("1. The machines", "journal certificates")).await.unwrap();
    for shell in &shells {
        shell.run(&install.block("1. The machines", "apt-get install")).await.unwrap();
    }
    let administrator = shells[0].after(&install.block("1. The machines", "export"));
    administrator.until(&install.block("2. A journal for Kubernetes", "journal create")).await.unwrap();
    for shell in &shells {
        shell.until("curl -fsS http://127.0.0.1:2381/readyz").await.unwrap();
    }
    shells[0].run("systemctl reload etcd-adapter; systemctl restart journal-server etcd-adapter").await.unwrap();
}
