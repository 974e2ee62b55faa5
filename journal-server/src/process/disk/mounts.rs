//! Warns about file systems that do not suit a data directory.
//!
//! Segments are preallocated, so that a sync changes no metadata. A copy-on-write file system
//! allocates new blocks at every write, which defeats the preallocation. Other file systems, such
//! as tmpfs, lose everything at a power cut. The node runs on either kind of file system, but warns
//! the operator.

use std::path::Path;

use journal_service::mounts::file_system_of;

/// The warning about the file system of this directory, if there is a reason for one.
pub fn warning(dir: &Path) -> Option<String> {
    let kind = file_system_of(dir)?;
    Some(format!(
        "{} is on {kind}: {}",
        dir.display(),
        trouble(&kind)?
    ))
}

fn trouble(kind: &str) -> Option<&'static str> {
    match kind {
        "btrfs" | "zfs" | "bcachefs" | "nilfs2" => Some(
            "a copy-on-write file system allocates at every write, so that a sync costs several times more than on \
             ext4 or xfs; use one of those",
        ),
        "overlay" | "aufs" => {
            Some("a container's own layer is lost with the container; mount a volume of the host")
        }
        "tmpfs" | "ramfs" => Some("it is memory: everything is lost at a power cut"),
        "nfs" | "nfs4" | "cifs" | "smb3" | "9p" | "virtiofs" | "ceph" | "glusterfs" => {
            Some("whether a sync is durable depends on the file server; use a local disk")
        }
        _ if kind.starts_with("fuse") => {
            Some("whether a sync is durable depends on the FUSE driver; use ext4 or xfs")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_file_systems_raise_no_warning() {
        for good in ["ext4", "xfs", "f2fs"] {
            assert_eq!(trouble(good), None);
        }
        for bad in ["btrfs", "zfs", "overlay", "tmpfs", "nfs4", "fuse.sshfs"] {
            assert!(trouble(bad).is_some(), "{bad}");
        }
    }
}
