//! Finds the file system of a directory, so that a server can warn if it does not suit its data.

use std::path::{Path, PathBuf};

/// The type of the file system that holds `dir`, or will hold it once it is created: `ext4`,
/// `tmpfs`.
pub fn file_system_of(dir: &Path) -> Option<String> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    kind_of(
        &table,
        &dir.ancestors().find_map(|dir| dir.canonicalize().ok())?,
    )
}

/// The type of the file system that holds `dir`. The longest mount point that is a prefix of `dir`
/// decides.
///
/// `table` is the content of `/proc/self/mountinfo`. A line of it looks like this:
/// `36 35 98:0 /root /mount/point rw,noatime shared:1 - ext4 /dev/root rw`, with any number of
/// fields before the dash.
fn kind_of(table: &str, dir: &Path) -> Option<String> {
    let mounts = table.lines().filter_map(|line| {
        let (before, after) = line.split_once(" - ")?;
        let point = PathBuf::from(unescape(before.split(' ').nth(4)?));
        Some((point, after.split(' ').next()?))
    });
    // A later mount on the same point hides the earlier one. `max_by_key` agrees, because in a tie
    // it returns the last item.
    let (_, kind) = mounts
        .filter(|(point, _)| dir.starts_with(point))
        .max_by_key(|(point, _)| point.components().count())?;
    Some(kind.to_owned())
}

/// Decodes the octal escapes in a mount point, such as `\040` for a space.
fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        let code = rest
            .get(at + 1..at + 4)
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match code {
            Some(code) => {
                out.push(char::from(code));
                rest = &rest[at + 4..];
            }
            None => {
                out.push('\\');
                rest = &rest[at + 1..];
            }
        }
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
22 1 252:0 / / rw,relatime shared:1 - ext4 /dev/vda1 rw
30 22 0:25 / /tmp rw - tmpfs tmpfs rw
31 22 0:26 / /var/lib rw,relatime shared:2 master:3 - btrfs /dev/vdb rw
32 31 252:16 / /var/lib/my\\040data rw - xfs /dev/vdc rw
33 22 0:30 / /tmp rw - ramfs none rw
";

    #[test]
    fn the_longest_and_latest_mount_point_counts() {
        let table = [
            ("/", "ext4"),
            ("/var/library", "ext4"),
            ("/var/lib/journal", "btrfs"),
            ("/var/lib/my data/a", "xfs"),
            ("/tmp/x", "ramfs"),
        ];
        for (dir, kind) in table {
            assert_eq!(
                kind_of(TABLE, Path::new(dir)).as_deref(),
                Some(kind),
                "{dir}"
            );
        }
        assert_eq!(kind_of("nonsense\n- -\n", Path::new("/")), None);
    }
}
