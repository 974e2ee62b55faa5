//! The first start on an empty directory: forms a cluster, joins one, or refuses. Only here do the
//! `--initial-cluster*` flags count, because kubeadm rewrites them at each upgrade, to name this
//! member alone.
//!
//! The record is written first, and the journal is created last. Until the node belongs to a
//! cluster, the directory holds nothing of value. So an interrupted first start can be repeated,
//! also with corrected flags.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use etcd_server::config::{self, Url};
use futures::future::join_all;
use http::StatusCode;
use journal_client::{Cluster, NodeStatus, TrimPolicy};
use journal_server::config::InitialCluster;
use journal_server::identity::forming::list_hash;
use tokio::time::{sleep, timeout};

use super::context::MemberContext;
use super::directory::{MemberOrigin, MemberOriginRecord, NodePlan};
use super::settings::{MemberSettings, ServingEngine, address_of};
use super::stock;

/// Pause between two rounds of questions to the other members.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// Time limit of such a question.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// Pause between two attempts to create the journal. The node is local, and a short pause makes the
/// first start fast.
const CREATE_AGAIN: Duration = Duration::from_millis(20);

/// The `--initial-cluster*` flags.
#[derive(Debug)]
struct Initial {
    /// This member's address in the list.
    address: String,
    /// The first peer URL of each other member.
    others: Vec<Url>,
    is_new: bool,
}

/// What the other members show.
enum Seen {
    Nothing,
    StockEtcd,
    /// An adapter serves.
    Journal,
    /// Their nodes belong to a cluster that, as far as they show, has another
    /// `--initial-cluster-token`.
    OtherToken,
}

/// Decides how an empty directory begins. For the journal, writes the record. For stock etcd,
/// changes nothing.
pub async fn decide(member: &MemberContext) -> anyhow::Result<ServingEngine> {
    let MemberContext {
        settings,
        directory,
        ..
    } = member;
    ensure!(
        directory
            .node_file()?
            .is_none_or(|file| file.cluster.is_none()),
        "{} holds the journal of a member, but {} is gone: bring that back, or move the journal away too",
        directory.node.display(),
        directory.member.join("member.json").display()
    );
    if settings.engine == Some(ServingEngine::Etcd) && !is_existing(settings)? {
        // The others may still run on the journal. Stock etcd decides about flags that only it
        // knows, as for discovery.
        if let Ok(initial) = Initial::of(settings) {
            look_past_other_token(member, &initial).await?;
        }
        return Ok(ServingEngine::Etcd);
    }
    let initial = Initial::of(settings)?;
    let has_node = settings.journal_endpoints.is_empty();
    let mut has_logged = false;
    while settings.journal_endpoints.is_empty() {
        match look_past_other_token(member, &initial).await? {
            Seen::StockEtcd => return Ok(ServingEngine::Etcd),
            Seen::Nothing if !initial.is_new => {}
            _ => break,
        }
        if !std::mem::replace(&mut has_logged, true) {
            tracing::info!(
                "waiting for a member of --initial-cluster to serve, in order to join its cluster"
            );
        }
        sleep(ASK_AGAIN).await;
    }
    let peers = initial.others.iter().map(|url| url.text.clone()).collect();
    let record = if has_node {
        initial.record(settings, peers)?
    } else {
        MemberOriginRecord::new(MemberOrigin::Joined, None, peers)
    };
    directory.keep_record(&MemberOriginRecord {
        was_forced: settings.force_new_cluster,
        ..record
    })?;
    Ok(ServingEngine::Journal)
}

/// Continues a directory whose record says `Forming`, until the journal exists. If the other
/// members turn out to run stock etcd, or to have a cluster without this member, leaves the
/// directory empty.
pub async fn form(member: &MemberContext, mut record: MemberOriginRecord) -> anyhow::Result<()> {
    let MemberContext {
        settings,
        directory,
        node,
        ..
    } = member;
    if directory
        .node_file()?
        .is_none_or(|file| file.cluster.is_none())
    {
        // The node keeps its id, because another node may have recorded it already.
        match Initial::of(settings) {
            Ok(initial) if initial.is_new && settings.engine != Some(ServingEngine::Etcd) => {
                let peers = initial.others.iter().map(|url| url.text.clone()).collect();
                record = MemberOriginRecord {
                    was_forced: settings.force_new_cluster,
                    ..initial.record(settings, peers)?
                };
                directory.keep_record(&record)?;
            }
            other => return other.and_then(|_| undo(member)),
        }
    }
    let plan = record
        .node
        .clone()
        .context("the record of a forming member names no node")?;
    directory.set_guard_file("")?;
    node.start(&plan)?;
    let others = record
        .peers
        .iter()
        .filter_map(|url| config::url(url).ok())
        .collect();
    let initial = Initial {
        address: plan.address,
        others,
        is_new: true,
    };
    let is_in_vain = async {
        while !matches!(
            look(member, &initial).await,
            Ok(Seen::StockEtcd | Seen::OtherToken) | Err(_)
        ) {
            sleep(4 * ASK_AGAIN).await;
        }
    };
    tokio::select! {
        biased;
        error = node.failed() => Err(error),
        created = create_journal(member) => {
            record.origin = MemberOrigin::Formed;
            created.and_then(|()| directory.keep_record(&record))
        }
        () = is_in_vain => {
            node.stop().await;
            undo(member)
        }
    }
}

/// Every forming member creates the journal, because any other may die first. A journal that exists
/// stays as it is.
async fn create_journal(member: &MemberContext) -> anyhow::Result<()> {
    let cluster = wait_for_cluster(member).await?;
    let name = member.journal_name()?;
    let mut logged = String::new();
    while let Err(error) = cluster
        .admin()
        .create(&name, TrimPolicy::Checkpointed, 0)
        .await
    {
        if std::mem::replace(&mut logged, error.to_string()) != logged {
            tracing::info!("forming the cluster: the journal cannot be created yet: {error}");
        }
        sleep(CREATE_AGAIN).await;
    }
    Ok(())
}

/// Waits until the member's node belongs to a cluster that has a leader. The client knows no other
/// node at first, so it cannot reach another cluster.
pub async fn wait_for_cluster(member: &MemberContext) -> anyhow::Result<Cluster> {
    while member
        .directory
        .node_file()?
        .is_none_or(|file| file.cluster.is_none())
    {
        sleep(CREATE_AGAIN).await;
    }
    let cluster = member.cluster(vec![member.settings.address.clone()])?;
    while cluster.admin().list().await.is_err() {
        sleep(CREATE_AGAIN).await;
    }
    Ok(cluster)
}

/// Empties the directory of a member that has formed nothing. The node must not run.
fn undo(member: &MemberContext) -> anyhow::Result<()> {
    let directory = &member.directory;
    if let Some(file) = directory.node_file()? {
        // A node without a cluster has neither votes nor entries.
        ensure!(
            file.cluster.is_none(),
            "this member has formed a cluster, but another member runs a different one"
        );
        let deleted = std::fs::remove_dir_all(&directory.node);
        deleted.with_context(|| format!("cannot delete {}", directory.node.display()))?;
    }
    directory.remove_guard_file()?;
    directory.remove_record()
}

/// Like [`look`], but waits while the others run a cluster with another token. So a cluster can be
/// built anew one member after the other, as with etcd.
async fn look_past_other_token(member: &MemberContext, initial: &Initial) -> anyhow::Result<Seen> {
    let mut has_logged = false;
    loop {
        match look(member, initial).await? {
            Seen::OtherToken if std::mem::replace(&mut has_logged, true) => sleep(ASK_AGAIN).await,
            Seen::OtherToken => tracing::warn!(
                "waiting for the other members to leave their cluster, and to begin an empty one with this \
                 --initial-cluster-token. If only this member has lost its data: remove it and add it again"
            ),
            seen => return Ok(seen),
        }
    }
}

/// Asks the other members. Fails if their cluster has no place for this directory.
async fn look(member: &MemberContext, initial: &Initial) -> anyhow::Result<Seen> {
    let pages = join_all(initial.others.iter().map(|url| members_page(member, url)));
    let (pages, nodes) = tokio::join!(
        pages,
        join_all(initial.others.iter().map(|url| node_at(member, url)))
    );
    let answered = |status| pages.contains(&Some(status));
    // Ask for stock etcd first, because its members have nodes too while they prepare a switch.
    if answered(StatusCode::OK) {
        return Ok(Seen::StockEtcd);
    }
    let own = member.directory.node_file()?.map(|file| file.node_id.0);
    let in_cluster = || {
        nodes
            .iter()
            .flatten()
            .filter(|node| !node.members.is_empty() && !node.removed)
    };
    let token = member
        .settings
        .given
        .text("initial-cluster-token")
        .filter(|_| initial.is_new);
    let has_other_token =
        token.is_some_and(|token| !in_cluster().any(|node| was_formed_with(node, token)));
    for node in in_cluster() {
        match node
            .staying_members()
            .find(|listed| listed.address == initial.address)
        {
            Some(listed) if Some(listed.node_id) == own => {}
            _ if has_other_token => return Ok(Seen::OtherToken),
            Some(_) => return Err(lost_data(&member.settings)),
            None if initial.is_new => bail!(
                "the cluster exists already, without this member: run `etcdctl member add`, and start with \
                 --initial-cluster-state=existing. Nothing was changed"
            ),
            None => {}
        }
    }
    Ok(if answered(StatusCode::NOT_FOUND) {
        Seen::Journal
    } else {
        Seen::Nothing
    })
}

/// A node that has joined later, or that a switch has formed, does not know the operator's token.
/// Its cluster then counts as another one. That is safe, because the member only waits where it
/// would have exited.
fn was_formed_with(node: &NodeStatus, token: &str) -> bool {
    let members = node
        .initial_cluster
        .iter()
        .map(|listed| (listed.name.clone(), listed.address.clone()))
        .collect();
    node.list_hash
        == list_hash(&InitialCluster {
            members,
            token: token.to_owned(),
        })
}

/// How a peer port answers the question that stock etcd asks first. A member whose adapter serves
/// answers with 404.
pub async fn members_page(member: &MemberContext, url: &Url) -> Option<StatusCode> {
    let asked = async { stock::get(member.peers.open(url, None).await?, "/members").await };
    Some(timeout(ANSWER_MAX, asked).await.ok()?.ok()?.status())
}

async fn node_at(member: &MemberContext, url: &Url) -> Option<NodeStatus> {
    let address = address_of(url).ok()?;
    member
        .cluster(vec![address.clone()])
        .ok()?
        .admin()
        .status(&address)
        .await
        .ok()
}

/// The refusal of a member whose node has forgotten its votes and entries.
pub fn lost_data(settings: &MemberSettings) -> anyhow::Error {
    let name = &settings.config.name;
    let url = &settings.peer_url.text;
    anyhow!(
        "member {name} ({url}) has lost its data: remove it and add it again. Nothing was changed"
    )
}

fn is_existing(settings: &MemberSettings) -> anyhow::Result<bool> {
    match settings.given.text("initial-cluster-state") {
        None | Some("new") => Ok(false),
        Some("existing") => Ok(true),
        Some(other) => bail!("initial-cluster-state: `{other}`: write new or existing"),
    }
}

impl Initial {
    fn of(settings: &MemberSettings) -> anyhow::Result<Initial> {
        let given = &settings.given;
        let name = settings.config.name.as_str();
        if let Some(flag) = ["discovery", "discovery-srv", "discovery-endpoints"]
            .iter()
            .find(|it| given.text(it).is_some())
        {
            bail!("{flag}: discovery is not supported: use --initial-cluster");
        }
        let mut members: BTreeMap<&str, Vec<Url>> = BTreeMap::new();
        // As in etcd, the default list stands for this member alone, whatever its name.
        let is_default = given
            .text("initial-cluster")
            .is_none_or(|list| list == "default=http://localhost:2380");
        for item in given.list("initial-cluster", "").filter(|_| !is_default) {
            let parsed = item
                .split_once('=')
                .and_then(|(name, url)| Some((name, config::url(url).ok()?)));
            let (name, url) =
                parsed.with_context(|| format!("initial-cluster: `{item}`: write NAME=URL"))?;
            members.entry(name).or_default().push(url);
        }
        if is_default {
            members.insert(name, vec![settings.peer_url.clone()]);
        }
        // All members must choose the same URL of each, whatever the order of their lists.
        members
            .values_mut()
            .for_each(|urls| urls.sort_by(|a, b| a.text.cmp(&b.text)));
        let own = members
            .remove(name)
            .with_context(|| format!("initial-cluster: it has no member named `{name}`"))?;
        ensure!(
            own.iter().any(|url| is_same(url, &settings.peer_url)),
            "initial-cluster: it lacks {name}={}, which --initial-advertise-peer-urls has",
            settings.peer_url.text
        );
        let others: Vec<Url> = members
            .into_values()
            .filter_map(|urls| urls.into_iter().next())
            .collect();
        ensure!(
            own.iter()
                .take(1)
                .chain(&others)
                .all(|url| url.tls == settings.peer_url.tls),
            "initial-cluster: the members must use TLS between them either all or not at all"
        );
        let address = own
            .first()
            .context("initial-cluster: this member has no URL")?;
        Ok(Initial {
            address: address_of(address).map_err(|why| anyhow!(why))?,
            others,
            is_new: !is_existing(settings)?,
        })
    }

    fn record(
        &self,
        settings: &MemberSettings,
        peers: Vec<String>,
    ) -> anyhow::Result<MemberOriginRecord> {
        let mut forms_with = BTreeSet::from([self.address.clone()]);
        for url in &self.others {
            let address =
                address_of(url).map_err(|why| anyhow!("initial-cluster: {}: {why}", url.text))?;
            ensure!(
                forms_with.insert(address),
                "initial-cluster: two members have the address of {}",
                url.text
            );
        }
        let token = settings
            .given
            .text("initial-cluster-token")
            .unwrap_or("etcd-cluster")
            .to_owned();
        let (origin, forms_with) = if self.is_new {
            (MemberOrigin::Forming, forms_with.into_iter().collect())
        } else {
            (MemberOrigin::Joined, Vec::new())
        };
        Ok(MemberOriginRecord::new(
            origin,
            Some(NodePlan {
                address: self.address.clone(),
                forms_with,
                token,
            }),
            peers,
        ))
    }
}

/// Whether two URLs are equal, or resolve to a common address. Blocks for DNS lookups.
fn is_same(one: &Url, other: &Url) -> bool {
    let sockets = |url: &Url| url.sockets().unwrap_or_default();
    one.tls == other.tls
        && (one.place == other.place || sockets(one).iter().any(|it| sockets(other).contains(it)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::load;

    fn plan(flags: &str) -> anyhow::Result<Vec<String>> {
        let settings = load(flags, &[])?;
        Ok(Initial::of(&settings)?
            .record(&settings, Vec::new())?
            .node
            .unwrap()
            .forms_with)
    }

    #[test]
    fn the_list_is_read_and_checked_as_etcd_does() {
        let a = "--name=a --initial-advertise-peer-urls=http://10.0.0.1:1";
        assert_eq!(plan(a).unwrap(), ["10.0.0.1:1"]);
        let list = "--initial-cluster=b=http://10.0.0.3:1,a=http://10.0.0.1:1,b=http://10.0.0.2:1";
        assert_eq!(
            plan(&format!("{a} {list}")).unwrap(),
            ["10.0.0.1:1", "10.0.0.2:1"]
        );
        assert_eq!(
            plan(&format!("{a} {list} --initial-cluster-state=existing")).unwrap(),
            [""; 0]
        );
        for (flag, why) in [
            (
                "--initial-cluster=b=http://10.0.0.1:1",
                "no member named `a`",
            ),
            (
                "--initial-cluster=a=http://10.0.0.2:1",
                "it lacks a=http://10.0.0.1:1",
            ),
            (
                "--initial-cluster=a=http://10.0.0.1:1,b=http://10.0.0.1:1",
                "two members",
            ),
            (
                "--initial-cluster=a=http://10.0.0.1:1,b=https://10.0.0.2:1",
                "all or not at all",
            ),
            ("--discovery-srv=example.org", "use --initial-cluster"),
        ] {
            let error = plan(&format!("{a} {flag}")).unwrap_err().to_string();
            assert!(error.contains(why), "{flag}: {error}");
        }
    }
}
