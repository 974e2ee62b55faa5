//! The member's peer URL, if `--initial-advertise-peer-urls` is not given. etcd ignores that flag
//! once it has data, so a unit may lack it. The URL then comes from the directory, and counts as if
//! the operator had given it.
//!
//! Nothing here reports an unreadable directory, because the engine that needs those files says
//! more about them.

use std::fs::File;

use etcd_file::{DatabaseReader, UnappliedWalTail};

use super::directory::{DirectoryState, MemberDirectory, MemberOrigin};
use super::peers::nodes_in;
use super::settings::{MemberSettings, address_of};

const FLAG: &str = "initial-advertise-peer-urls";

/// Adds the flag to settings that lack it. The directory must be locked.
pub fn complete(
    mut settings: MemberSettings,
    directory: &MemberDirectory,
) -> anyhow::Result<MemberSettings> {
    if settings.given.text(FLAG).is_some() {
        return Ok(settings);
    }
    let url = match directory.state() {
        Ok(DirectoryState::Etcd) => of_etcd(directory),
        Ok(DirectoryState::Guarded) => of_node(&settings, directory, None),
        Ok(DirectoryState::Journal(record)) => {
            // Until its node has a cluster, a forming member follows its flags.
            let plan = record
                .node
                .filter(|_| record.origin != MemberOrigin::Forming);
            of_node(&settings, directory, plan.map(|plan| plan.address))
        }
        Ok(DirectoryState::Empty) | Err(_) => None,
    };
    let Some(url) = url else { return Ok(settings) };
    settings.given.0.insert(FLAG.to_owned(), url);
    Ok(MemberSettings::of(settings.given)?)
}

/// etcd's database lists the members, and the head of its log says which of them this one is.
fn of_etcd(directory: &MemberDirectory) -> Option<String> {
    let mut database =
        DatabaseReader::new(File::open(directory.member.join("snap/db")).ok()?).ok()?;
    let mut log = UnappliedWalTail::open(&directory.wal, &database).ok()?;
    log.next();
    let own = database
        .members()
        .ok()?
        .into_iter()
        .find(|member| Some(member.id) == log.member)?;
    Some(own.peer_urls.join(","))
}

/// The node's address follows `etcdctl member update`. `first` is its address before a cluster
/// lists it. A node knows no scheme, so that comes from the peer listener with the same port, or
/// from the first one.
fn of_node(
    settings: &MemberSettings,
    directory: &MemberDirectory,
    first: Option<String>,
) -> Option<String> {
    let file = directory.node_file().ok()?;
    let listed = file.as_ref().and_then(|file| {
        nodes_in(file)
            .iter()
            .find(|node| node.node_id == file.node_id)
    });
    let address = listed.map(|node| node.address.clone()).or(first)?;
    let port = &address[address.rfind(':')?..];
    let urls = &settings.listen_peer;
    let listener = urls
        .iter()
        .find(|url| address_of(url).is_ok_and(|own| own.ends_with(port)))
        .or(urls.first())?;
    Some(format!(
        "{}://{address}",
        listener.text.split_once("://")?.0
    ))
}
