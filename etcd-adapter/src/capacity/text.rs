//! Edits of a partition table's text. Each changes only its own lines, so that the operator's
//! comments stay.

use etcd_replica::partitions::ClusterSizeTier;

/// The start of the comment that says which revision of the table a text was made from.
const REVISION: &str = "# Made from revision ";

pub fn with_revision(text: &str, revision: i64) -> String {
    format!("{REVISION}{revision}\n{}", whole_lines(text.lines()))
}

/// The revision that [`with_revision`] wrote, and the text without it.
pub fn split_revision(text: &str) -> (Option<i64>, String) {
    let revision = |line: &str| line.strip_prefix(REVISION)?.trim().parse::<i64>().ok();
    (
        text.lines().find_map(revision),
        whole_lines(text.lines().filter(|line| revision(line).is_none())),
    )
}

pub fn with_tier(text: &str, tier: Option<&ClusterSizeTier>) -> String {
    let line = tier.map(|tier| format!("tier {}", tier.name));
    let others = text
        .lines()
        .filter(|line| line.split_whitespace().next() != Some("tier"));
    whole_lines(line.as_deref().into_iter().chain(others))
}

/// Replaces the lines of a partition with `new`, or removes them. A new partition goes to the end.
pub fn with_partition(text: &str, name: &str, mut new: Option<&str>) -> String {
    let mut lines = Vec::new();
    let mut is_inside = false;
    for line in text.lines() {
        let first = line
            .split_whitespace()
            .next()
            .filter(|word| !word.starts_with('#') && *word != "tier");
        if let Some(other) = first.filter(|word| !word.starts_with('/')) {
            is_inside = other == name;
        }
        lines.extend(if is_inside && first.is_some() {
            new.take()
        } else {
            Some(line)
        });
    }
    whole_lines(lines.into_iter().chain(new))
}

fn whole_lines<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# ours\na 1MiB /a/\n# old\ntier small\n  /b/\nc default /c/ # theirs";

    #[test]
    fn a_partition_is_replaced_with_all_its_lines() {
        let replaced = with_partition(TEXT, "a", Some("a 2MiB /d/"));
        assert_eq!(
            replaced,
            "# ours\na 2MiB /d/\n# old\ntier small\nc default /c/ # theirs\n"
        );
        assert_eq!(
            with_partition(TEXT, "c", None),
            "# ours\na 1MiB /a/\n# old\ntier small\n  /b/\n"
        );
        assert_eq!(
            with_partition(TEXT, "d", Some("d 1 /d/")),
            format!("{TEXT}\nd 1 /d/\n")
        );
    }

    #[test]
    fn a_change_of_the_tier_keeps_the_other_lines() {
        let others = "# ours\na 1MiB /a/\n# old\n  /b/\nc default /c/ # theirs\n";
        assert_eq!(with_tier(TEXT, None), others);
        assert_eq!(
            with_tier(TEXT, ClusterSizeTier::named("small")),
            format!("tier small\n{others}")
        );
    }

    #[test]
    fn the_revision_is_not_part_of_the_table() {
        assert_eq!(
            split_revision(&with_revision(TEXT, 7)),
            (Some(7), format!("{TEXT}\n"))
        );
        assert_eq!(split_revision(TEXT).0, None);
    }
}
