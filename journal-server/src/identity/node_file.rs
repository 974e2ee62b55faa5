//! The node file, which stores the identity of this data directory, and its binary format.
//!
//! The file holds two identical copies in separate blocks. The second begins in the middle of the
//! file. The layout of a copy:
//!
//! ```text
//! offset  size  field
//!      0     8  magic "JNLNODE\n"
//!      8     4  version, 1
//!     12     4  length of the body
//!     16     4  CRC-32 (IEEE) of bytes 0..16 and of the body
//!     20     …  body, and zeros up to a multiple of 4096
//!
//! body     node id u64
//!          origin u8: 0 no cluster; 1 forming, offers outstanding; 2 formed; 3 joined
//!          unless 0: cluster id u128, list hash u64, members
//!          number of groups u32; of each: journal id u64, members
//! members  number u32; of each: node id u64, flags u8 (1 voter, 2 managed), name text, address text
//! text     length u16, UTF-8
//! ```
//!
//! All numbers are little-endian. The file is small and is always replaced atomically: it is
//! written under another name, synced, and renamed over the old file, and then the directory is
//! synced. A crash leaves either the old or the new file.
//!
//! Both copies are always written together, so that neither is ever outdated. The node uses the
//! file's list of groups to detect a lost group directory, and would miss such a loss if it fell
//! back on an older list. Since the copies are identical, one intact copy is enough, and the node
//! restores the other at startup.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use proto::{JournalId, NodeId, NodeKind};

use super::ClusterId;
use journal_log::disk::Fs;

/// Everything that a node stores about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFile {
    pub node_id: NodeId,
    pub cluster: Option<JoinedCluster>,
    /// The Raft groups whose directories must exist, each with its last known committed members.
    /// The members are stored here because the repair of a damaged log must find peers before the
    /// group can start.
    pub groups: BTreeMap<JournalId, Vec<NodeFileMember>>,
}

/// The cluster that the node belongs to. It never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedCluster {
    pub id: ClusterId,
    pub origin: NodeOrigin,
    /// Hash of the `--initial-cluster` and `--cluster-token` values with which the cluster was
    /// formed; 0 for a node that joined.
    pub list_hash: u64,
    /// The members that formed the cluster. Only these nodes initialise `system` (the catalogue's
    /// Raft group), and each of them uses exactly this set as the voters. On a node that joined
    /// later, this field holds the nodes to contact instead.
    pub members: Vec<NodeFileMember>,
}

/// How the node became a member of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeOrigin {
    /// This node is the first in `--initial-cluster`, so it offers the new cluster to the other
    /// initial members. Some of them have yet to confirm that they accepted the offer.
    Forming,
    Formed,
    Joined,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFileMember {
    pub node_id: NodeId,
    pub name: String,
    pub address: String,
    pub voter: bool,
    pub kind: NodeKind,
}

/// Why bytes are not a node file.
#[derive(Debug, thiserror::Error)]
pub enum NodeFileError {
    #[error("it is not a node file")]
    NotOurs,
    #[error(
        "it has version {0}, which a newer journal-server wrote; this one knows version {VERSION}"
    )]
    Newer(u32),
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    #[error(transparent)]
    Io(#[from] io::Error),
}

const MAGIC: [u8; 8] = *b"JNLNODE\n";
/// A newer version may be written only from the feature level that brings it, so that a node can go
/// back until then.
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 20;
/// The bits in the flags of a member.
const VOTER: u8 = 1;
const MANAGED: u8 = 2;
/// The unit in which a disk loses data, in bytes. The two copies have no block in common.
const BLOCK: usize = 4096;

/// A node file above this length, in bytes, counts as damaged. Real files are far smaller, because
/// a member takes under 400 bytes.
const FILE_BYTES_MAX: u32 = 64 << 20;

impl NodeFile {
    pub fn new(node_id: NodeId) -> NodeFile {
        NodeFile {
            node_id,
            cluster: None,
            groups: BTreeMap::new(),
        }
    }

    /// This node as the cluster knows it. `None` until the node has stored a membership that lists
    /// it.
    pub fn own(&self) -> Option<&NodeFileMember> {
        let founders = self.cluster.iter().flat_map(|cluster| &cluster.members);
        let mut members = self.groups.values().flatten().chain(founders);
        members.find(|member| member.node_id == self.node_id)
    }

    /// Reads the file; blocks.
    pub fn load(fs: &dyn Fs, path: &Path) -> Result<NodeFile, NodeFileError> {
        NodeFile::decode(&read(fs, path)?)
    }

    /// Reads the file, and writes it anew if one of its copies is damaged; blocks.
    pub fn load_and_repair(fs: &dyn Fs, path: &Path) -> Result<NodeFile, NodeFileError> {
        let bytes = read(fs, path)?;
        let file = NodeFile::decode(&bytes)?;
        if file.encode() != bytes {
            tracing::warn!(path = %path.display(), "node file damaged, restoring it from its intact copy");
            file.store(fs, path)?;
        }
        Ok(file)
    }

    /// Writes the file durably; blocks. After an error, the old file or the new one is in place.
    pub fn store(&self, fs: &dyn Fs, path: &Path) -> io::Result<()> {
        let dir = path.parent().expect("the node file lies in a directory");
        let fresh = path.with_extension("new");
        match fs.unlink(&fresh) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let file = fs.create(&fresh)?;
        file.write_all_at(&[io::IoSlice::new(&self.encode())], 0)?;
        file.sync()?;
        fs.rename(&fresh, path)?;
        fs.sync_dir(dir)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(256);
        self.encode_body(&mut body);
        NodeFile::seal(&body)
    }

    /// Decodes the first intact copy.
    pub fn decode(bytes: &[u8]) -> Result<NodeFile, NodeFileError> {
        let (first, second) = bytes.split_at(bytes.len() / 2);
        NodeFile::decode_copy(first).or_else(|error| match NodeFile::decode_copy(second) {
            Err(newer @ NodeFileError::Newer(_)) => Err(newer),
            Err(_) => Err(error),
            whole => whole,
        })
    }

    fn decode_copy(bytes: &[u8]) -> Result<NodeFile, NodeFileError> {
        if bytes.len() < HEADER_BYTES {
            return Err(NodeFileError::Damaged("it is too short"));
        }
        let mut header = Reader(bytes);
        if header.array::<8>()? != MAGIC {
            return Err(NodeFileError::NotOurs);
        }
        let version = header.u32()?;
        let length = header.u32()?;
        let crc = header.u32()?;
        // Verify the checksum before the version, so that a damaged version field is not mistaken
        // for a newer format. This works for newer formats too, because they may change the body,
        // but keep this header and checksum.
        let Some(body) = header.0.get(..length as usize) else {
            return Err(NodeFileError::Damaged("its length is wrong"));
        };
        if crc != checksum(&bytes[..16], body) {
            return Err(NodeFileError::Damaged("its checksum is wrong"));
        }
        if version != VERSION {
            return Err(NodeFileError::Newer(version));
        }
        NodeFile::decode_body(Reader(body))
    }

    /// Builds a whole file from an encoded body: adds the header with its checksum, pads the copy,
    /// and doubles it. Fuzzers call this too, because a mutated body would otherwise fail the
    /// checksum and never reach `decode_body`.
    pub(crate) fn seal(body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len()).expect("a node file stays far below 4 GiB");
        let head = [&MAGIC[..], &VERSION.to_le_bytes(), &length.to_le_bytes()].concat();
        let mut copy = [&head[..], &checksum(&head, body).to_le_bytes(), body].concat();
        copy.resize(copy.len().next_multiple_of(BLOCK), 0);
        copy.repeat(2)
    }

    fn encode_body(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.node_id.0.to_le_bytes());
        match &self.cluster {
            None => out.push(0),
            Some(cluster) => {
                out.push(match cluster.origin {
                    NodeOrigin::Forming => 1,
                    NodeOrigin::Formed => 2,
                    NodeOrigin::Joined => 3,
                });
                out.extend_from_slice(&cluster.id.0.to_le_bytes());
                out.extend_from_slice(&cluster.list_hash.to_le_bytes());
                encode_members(&cluster.members, out);
            }
        }
        encode_count(self.groups.len(), out);
        for (id, members) in &self.groups {
            out.extend_from_slice(&id.0.to_le_bytes());
            encode_members(members, out);
        }
    }

    fn decode_body(mut body: Reader<'_>) -> Result<NodeFile, NodeFileError> {
        let node_id = NodeId(body.u64()?);
        let origin = match body.u8()? {
            0 => None,
            1 => Some(NodeOrigin::Forming),
            2 => Some(NodeOrigin::Formed),
            3 => Some(NodeOrigin::Joined),
            _ => return Err(NodeFileError::Damaged("its origin is unknown")),
        };
        let cluster = match origin {
            None => None,
            Some(origin) => Some(JoinedCluster {
                id: ClusterId(u128::from_le_bytes(body.array()?)),
                origin,
                list_hash: body.u64()?,
                members: body.members()?,
            }),
        };
        let mut groups = BTreeMap::new();
        for _ in 0..body.u32()? {
            groups.insert(JournalId(body.u64()?), body.members()?);
        }
        if body.0.is_empty() {
            Ok(NodeFile {
                node_id,
                cluster,
                groups,
            })
        } else {
            Err(NodeFileError::Damaged("it has extra bytes at its end"))
        }
    }
}

/// Reads the bytes of the file. If the disk cannot read one half, that half is returned as zeros,
/// so that it counts as a damaged copy.
fn read(fs: &dyn Fs, path: &Path) -> Result<Vec<u8>, NodeFileError> {
    let file = fs.open(path)?;
    let length = file.len()?;
    if length > u64::from(FILE_BYTES_MAX) {
        return Err(NodeFileError::Damaged("it is far too long"));
    }
    let mut bytes = vec![0; length as usize];
    let (first, second) = bytes.split_at_mut(length as usize / 2);
    let second_at = first.len() as u64;
    match (
        file.read_exact_at(first, 0),
        file.read_exact_at(second, second_at),
    ) {
        (Err(error), Err(_)) => return Err(error.into()),
        (Err(_), Ok(())) => first.fill(0),
        (Ok(()), Err(_)) => second.fill(0),
        (Ok(()), Ok(())) => {}
    }
    Ok(bytes)
}

/// The checksum of a copy. It covers `head` (the header up to the checksum field) and the body.
fn checksum(head: &[u8], body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(head);
    crc.update(body);
    crc.finalize()
}

fn encode_count(count: usize, out: &mut Vec<u8>) {
    let count = u32::try_from(count).expect("groups and members are far fewer than 2^32");
    out.extend_from_slice(&count.to_le_bytes());
}

fn encode_members(members: &[NodeFileMember], out: &mut Vec<u8>) {
    encode_count(members.len(), out);
    for member in members {
        out.extend_from_slice(&member.node_id.0.to_le_bytes());
        let voter = if member.voter { VOTER } else { 0 };
        let kind = match member.kind {
            NodeKind::Standalone => 0,
            NodeKind::Managed => MANAGED,
        };
        out.push(voter | kind);
        encode_text(&member.name, out);
        encode_text(&member.address, out);
    }
}

/// Encodes a text, cut to 1024 bytes. Names and addresses are never cut, because the flags that set
/// them have much lower limits.
fn encode_text(text: &str, out: &mut Vec<u8>) {
    let mut end = text.len().min(1024);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    out.extend_from_slice(&(end as u16).to_le_bytes());
    out.extend_from_slice(&text.as_bytes()[..end]);
}

/// The bytes that are left to read.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], NodeFileError> {
        let (head, rest) = self
            .0
            .split_at_checked(count)
            .ok_or(NodeFileError::Damaged("it ends too early"))?;
        self.0 = rest;
        Ok(head)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], NodeFileError> {
        Ok(self
            .take(N)?
            .try_into()
            .expect("take gives as many as asked for"))
    }

    fn u8(&mut self) -> Result<u8, NodeFileError> {
        Ok(self.array::<1>()?[0])
    }

    fn u32(&mut self) -> Result<u32, NodeFileError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, NodeFileError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn text(&mut self) -> Result<String, NodeFileError> {
        let length = u16::from_le_bytes(self.array()?);
        let bytes = self.take(length.into())?;
        String::from_utf8(bytes.to_vec()).map_err(|_| NodeFileError::Damaged("a text is not UTF-8"))
    }

    fn members(&mut self) -> Result<Vec<NodeFileMember>, NodeFileError> {
        let mut members = Vec::new();
        for _ in 0..self.u32()? {
            let node_id = NodeId(self.u64()?);
            let flags = self.u8()?;
            if flags & !(VOTER | MANAGED) != 0 {
                return Err(NodeFileError::Damaged("a member has an unknown flag"));
            }
            members.push(NodeFileMember {
                node_id,
                voter: flags & VOTER != 0,
                kind: if flags & MANAGED == 0 {
                    NodeKind::Standalone
                } else {
                    NodeKind::Managed
                },
                name: self.text()?,
                address: self.text()?,
            });
        }
        Ok(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use journal_log::disk::fault::FaultDisk;
    use proptest::prelude::*;

    fn any_member() -> impl Strategy<Value = NodeFileMember> {
        let kind = prop_oneof![Just(NodeKind::Standalone), Just(NodeKind::Managed)];
        (
            any::<u64>(),
            "\\PC{0,20}",
            "[a-z.:0-9]{0,30}",
            any::<bool>(),
            kind,
        )
            .prop_map(|(id, name, address, voter, kind)| NodeFileMember {
                node_id: NodeId(id),
                name,
                address,
                voter,
                kind,
            })
    }

    fn any_members() -> impl Strategy<Value = Vec<NodeFileMember>> {
        proptest::collection::vec(any_member(), 0..5)
    }

    fn any_file() -> impl Strategy<Value = NodeFile> {
        let origin = prop_oneof![
            Just(NodeOrigin::Forming),
            Just(NodeOrigin::Formed),
            Just(NodeOrigin::Joined)
        ];
        let cluster = (any::<u128>(), origin, any::<u64>(), any_members()).prop_map(
            |(id, origin, list_hash, members)| JoinedCluster {
                id: ClusterId(id),
                origin,
                list_hash,
                members,
            },
        );
        let groups =
            proptest::collection::btree_map(any::<u64>().prop_map(JournalId), any_members(), 0..5);
        (any::<u64>(), proptest::option::of(cluster), groups).prop_map(
            |(node_id, cluster, groups)| NodeFile {
                node_id: NodeId(node_id),
                cluster,
                groups,
            },
        )
    }

    proptest! {
        #[test]
        fn a_node_file_reads_back_as_it_was_written(file in any_file()) {
            prop_assert_eq!(NodeFile::decode(&file.encode()).unwrap(), file);
        }

        #[test]
        fn one_damaged_copy_is_tolerated_and_two_are_an_error(
            file in any_file(), at in any::<prop::sample::Index>(), bit in 0u8..8,
        ) {
            let mut bytes = file.encode();
            let mut body = Vec::new();
            file.encode_body(&mut body);
            let at = at.index(HEADER_BYTES + body.len());
            bytes[at] ^= 1 << bit;
            prop_assert_eq!(NodeFile::decode(&bytes).unwrap(), file);
            let second = bytes.len() / 2 + at;
            bytes[second] ^= 1 << bit;
            prop_assert!(NodeFile::decode(&bytes).is_err());
        }

        #[test]
        fn a_file_cut_short_is_never_read_as_another(file in any_file(), at in any::<prop::sample::Index>()) {
            let bytes = file.encode();
            let cut = NodeFile::decode(&bytes[..at.index(bytes.len())]);
            prop_assert!(cut.is_err() || cut.unwrap() == file);
        }

        /// Decodes the random bytes both as a whole file and as the body of a file with a valid
        /// checksum, because a faulty program could write such a file.
        #[test]
        fn the_decoder_never_panics(body in any::<Vec<u8>>()) {
            let _ = NodeFile::decode(&NodeFile::seal(&body));
            let _ = NodeFile::decode(&body);
        }
    }

    /// Files of the first version must be readable for ever.
    #[test]
    fn the_format_is_the_documented_one() {
        let member = |id, voter, kind| NodeFileMember {
            node_id: NodeId(id),
            name: "a".into(),
            address: "h:1".into(),
            voter,
            kind,
        };
        let file = NodeFile {
            node_id: NodeId(0x0102_0304_0506_0708),
            cluster: Some(JoinedCluster {
                id: ClusterId(9),
                origin: NodeOrigin::Formed,
                list_hash: 10,
                members: vec![
                    member(11, true, NodeKind::Standalone),
                    member(12, false, NodeKind::Managed),
                ],
            }),
            groups: BTreeMap::from([(JournalId::SYSTEM, vec![])]),
        };
        let body: Vec<u8> = [
            &[8, 7, 6, 5, 4, 3, 2, 1, 2][..],
            &[9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[10, 0, 0, 0, 0, 0, 0, 0],
            &[
                2, 0, 0, 0, 11, 0, 0, 0, 0, 0, 0, 0, 1, 1, 0, b'a', 3, 0, b'h', b':', b'1',
            ],
            &[
                12, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, b'a', 3, 0, b'h', b':', b'1',
            ],
            &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
        ]
        .concat();
        let bytes = file.encode();
        assert_eq!(
            bytes[..16],
            [
                &b"JNLNODE\n"[..],
                &[1, 0, 0, 0],
                &[body.len() as u8, 0, 0, 0]
            ]
            .concat()
        );
        assert_eq!(bytes[20..20 + body.len()], body);
        assert!(bytes[20 + body.len()..4096].iter().all(|byte| *byte == 0));
        assert_eq!((bytes.len(), &bytes[..4096]), (8192, &bytes[4096..]));
    }

    #[test]
    fn a_damaged_copy_is_restored_at_the_next_start() {
        let file = NodeFile::new(NodeId(1));
        let path = Path::new("/node");
        for damaged in [0, 4096 + 9] {
            let fs = FaultDisk::new(7).mount();
            let mut bytes = file.encode();
            bytes[damaged] ^= 4;
            let written = fs.create(path).unwrap();
            written
                .write_all_at(&[io::IoSlice::new(&bytes)], 0)
                .unwrap();
            assert_eq!(NodeFile::load_and_repair(&*fs, path).unwrap(), file);
            assert_eq!(read(&*fs, path).unwrap(), file.encode());
        }
    }

    #[test]
    fn a_newer_version_differs_from_damage() {
        let mut bytes = NodeFile::new(NodeId(1)).encode();
        for copy in bytes.chunks_mut(BLOCK) {
            copy[8] = 2;
            let body = u32::from_le_bytes(copy[12..16].try_into().unwrap()) as usize;
            let crc = checksum(&copy[..16], &copy[HEADER_BYTES..HEADER_BYTES + body]);
            copy[16..20].copy_from_slice(&crc.to_le_bytes());
        }
        assert!(matches!(
            NodeFile::decode(&bytes),
            Err(NodeFileError::Newer(2))
        ));
        assert!(matches!(
            NodeFile::decode(&[b'x'; 40]),
            Err(NodeFileError::NotOurs)
        ));
    }
}
