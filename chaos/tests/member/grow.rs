//! Runs the commands of `standalone/grow.md`, in the page's order and in the wrong ones.
//! Only addresses and paths are replaced.

use std::process::Command;

use local_cluster::members::{Member, Program};
use local_cluster::{
    CertificateFiles, Deployment, Recorder, Running, certificate_files, run, sibling_program,
};

use crate::operator::{add, list, listed_id, promote, remove};

const PAGE: &str = include_str!("../../../docs/standalone/grow.md");

/// Three members under writes, and three nodes that wait to be added.
struct Growth {
    members: Deployment,
    writer: Recorder,
    substitutions: Vec<(String, String)>,
    _nodes: Vec<Running>,
}

impl Growth {
    async fn begin() -> Growth {
        let members = Deployment::drop_in(3).tls().start().await.unwrap();
        let tls = members.dir().join("tls");
        let CertificateFiles { ca, cert, key } = certificate_files(&tls, "m0");
        let files = [("ca.crt", ca), ("peer.crt", cert), ("peer.key", key)];
        let mut substitutions: Vec<_> = files
            .map(|(name, file)| {
                (
                    format!("/etc/kubernetes/pki/etcd/{name}"),
                    file.display().to_string(),
                )
            })
            .into();
        let mut nodes = Vec::new();
        for (number, member) in members.iter().enumerate() {
            let name = format!("m{}", number + 7);
            let address = members.free_address().to_string();
            let CertificateFiles { ca, cert, key } = certificate_files(&tls, &name);
            let mut node = Command::new(sibling_program("journal-server").unwrap());
            node.args([
                "--join",
                "--name",
                &name,
                "--listen",
                &address,
                "--advertise",
                &address,
            ]);
            node.arg("--tls-peer-names=m*")
                .arg("--data-dir")
                .arg(members.dir().join(&name));
            node.arg("--ca-file")
                .arg(ca)
                .arg("--cert-file")
                .arg(cert)
                .arg("--key-file")
                .arg(key);
            nodes.push(members.spawn(node).unwrap());
            substitutions.push((format!("10.0.0.{}:7400", number + 1), address));
            substitutions.push((
                format!("10.0.0.1{}:2380", number + 1),
                member.peer_endpoint().to_string(),
            ));
        }
        Growth {
            writer: members.record(),
            members,
            substitutions,
            _nodes: nodes,
        }
    }

    /// The part of the page's section that follows `after`, up to `until`.
    fn text(&self, section: &str, after: &str, until: &str) -> String {
        let section = PAGE
            .split("\n## ")
            .find(|it| it.starts_with(section))
            .unwrap();
        let text = section
            .split(after)
            .nth(1)
            .unwrap()
            .split(until)
            .next()
            .unwrap()
            .to_owned();
        self.substitutions
            .iter()
            .fold(text, |text, (from, to)| text.replace(from, to))
    }

    /// Runs the commands of a step, and returns their output.
    async fn run(&self, step: &str) -> Result<String, String> {
        let script = ["Set up", step]
            .map(|section| self.text(section, "```sh", "```"))
            .concat();
        let tool = sibling_program("journal").unwrap();
        let path = format!(
            "{}:{}",
            tool.parent().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &script])
            .env("PATH", path)
            .env("JOURNAL_TIMEOUT", "60s");
        tokio::task::spawn_blocking(move || run(&mut shell))
            .await
            .unwrap()
    }

    fn set_endpoints(&self, member: &Member) {
        member.set_variable(
            "ETCD_JOURNAL_ENDPOINTS",
            &self.text("2.", "ETCD_JOURNAL_ENDPOINTS=", "\n"),
        );
    }

    async fn tell_members(&self) {
        self.members
            .iter()
            .for_each(|member| self.set_endpoints(member));
        self.members.replace_all(Program::Ours).await.unwrap();
    }

    async fn all_serve(&self) {
        for member in self.members.iter() {
            self.writer.wait_for_write(member).await.unwrap();
        }
    }

    /// Step 4: a standalone adapter takes the place of the members, and the pods are split off.
    async fn end_with_a_split(self) {
        const POD: &str = "/registry/pods/default/a";
        let nodes = self.text("2.", "ETCD_JOURNAL_ENDPOINTS=", "\n");
        let files = certificate_files(&self.members.dir().join("tls"), "m0");
        let setup = Deployment::standalone(1).kinds(&["pods"]);
        let standalone = setup.prepare().await.unwrap();
        let main = &standalone[0];
        let pods = &standalone.kind("pods")[0];
        for adapter in [main, pods] {
            adapter.set_flag("journal-endpoints", &nodes);
            adapter.set_flags(files.journal_flags());
            adapter.start().unwrap();
        }
        let written = self.writer.check(&self.members).await.unwrap();
        let takes_pod = async || main.client().put(POD, "x").await;
        main.wait_until("taking a pod", takes_pod).await.unwrap();
        let mut split = standalone.split("pods", &["--yes", "--journal-endpoints", &nodes]);
        split.args(files.journal_flags());
        let refused = run(&mut split).unwrap_err();
        assert!(refused.contains("standalone/grow.md"), "{refused}");

        for member in self.members.iter() {
            remove(main, listed_id(member).await).await;
        }
        run(&mut split).unwrap();
        for (adapter, key) in [(pods, POD), (main, "/etcd-adapter/moved/pods")] {
            let serves = async || adapter.client().get(key).await.is_ok_and(|it| it.is_some());
            adapter.wait_until(key, serves).await.unwrap();
        }
        written.check(main).await.unwrap();
    }

    /// Checks that the members have no vote any more: one serves alone, also after a restart.
    async fn end(self) {
        self.all_serve().await;
        assert_eq!(list(&self.members[0]).await.unwrap().len(), 3);
        self.members.iter().for_each(Member::kill9);
        self.members[0].start_as(Program::Ours).unwrap();
        self.writer.check(&self.members[..1]).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn the_page_on_growing_works_as_written() {
    let mut growth = Growth::begin().await;
    growth.run("1.").await.unwrap();
    growth.tell_members().await;
    growth.run("3.").await.unwrap();
    growth.all_serve().await;

    // kubeadm still replaces machines, and the new member gets no node.
    let first = growth.members[0].clone();
    let new = growth.members.add().unwrap();
    growth.set_endpoints(&new);
    let id = add(&first, &new, true).await;
    new.start_as(Program::Ours).unwrap();
    promote(&first, id).await;
    remove(&first, listed_id(&growth.members[1]).await).await;
    growth.members[1].wait_end().await.unwrap();
    assert!(
        first.data_dir().join("member/journal").exists()
            && !new.data_dir().join("member/journal").exists()
    );
    growth.members.iter().for_each(Member::kill9);
    new.start_as(Program::Ours).unwrap();
    growth.writer.add(&new);
    growth.writer.check(&[new]).await.unwrap();
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn members_that_are_told_too_early_keep_their_nodes() {
    let growth = Growth::begin().await;
    growth.tell_members().await;
    growth.all_serve().await;
    growth.run("1.").await.unwrap();
    growth.run("3.").await.unwrap();
    growth.end().await;
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn members_that_are_told_too_late_use_the_nodes_that_they_know() {
    let growth = Growth::begin().await;
    growth.run("1.").await.unwrap();
    growth.run("3.").await.unwrap();
    growth.members[0].replace(Program::Ours).await.unwrap();
    growth.members[0]
        .wait_log("this member's node has left the journal")
        .await
        .unwrap();
    growth.all_serve().await;
    growth.tell_members().await;
    growth.end().await;
}

/// Step 3 comes first, and then step 2.
#[tokio::test]
async fn no_node_of_a_member_is_removed_before_standalone_nodes_vote() {
    let growth = Growth::begin().await;
    let refused = growth.run("3.").await.unwrap_err();
    assert!(
        refused.contains("first add and promote standalone nodes"),
        "{refused}"
    );
    growth.all_serve().await;
    growth.tell_members().await;
    growth.run("1.").await.unwrap();
    growth.run("3.").await.unwrap();
    // Members that need no vote are ready without one.
    growth.members.replace_all(Program::Ours).await.unwrap();
    growth.end_with_a_split().await;
}
