//! The partition table and its text.
//!
//! ```text
//! tier    medium                              # optional: sets the quota that `default` means
//! leases  default  essential  /registry/masterleases/
//!                             /registry/peerserverleases/
//! events  512MiB              /registry/events/
//! custom  1GiB                /registry/*.*/      # the API groups of custom resources
//! other   4GiB                                # optional: all keys that match no prefix
//! ```
//!
//! A line that begins with `/` adds prefixes to the partition above it. A word that begins with `#`
//! starts a comment.

use std::collections::BTreeMap;
use std::fmt;

use journal_service::values;

use super::tier::{ClusterSizeTier, TIERS};

/// The key whose value is the table.
pub const TABLE_KEY: &str = "/etcd-adapter/partitions";
/// The key that kube-apiserver puts before each compaction. It does not get the `--etcd-prefix`, so
/// the API servers of all tenants share it.
pub const COMPACTOR_KEY: &str = "compact_rev_key";
/// A store that has this key holds a Kubernetes cluster.
pub const KUBERNETES_KEY: &str = "/registry/namespaces/kube-system";
/// The fixed partition of [`TABLE_KEY`], [`COMPACTOR_KEY`] and all commands without a key.
pub const SYSTEM: &str = "system";
/// The partition of the keys that match no prefix.
pub const OTHER: &str = "other";

/// After a `/` at the end of a prefix, this stands for the API groups of all custom resources.
pub(super) const GROUPS: &str = "*.*/";

/// Maximum number of partitions, beside [`SYSTEM`] and [`OTHER`]. It bounds the series of the
/// metrics.
pub const PARTITIONS_MAX: usize = 1000;
/// Maximum number of prefixes in a table: five for each tenant. It bounds the work of measuring all
/// sizes.
pub const PREFIXES_MAX: usize = 5 * PARTITIONS_MAX;
/// Maximum length of a table's text, in bytes. Well below the default limit for a request.
pub const TABLE_BYTES_MAX: usize = 512 << 10;
/// Maximum length of a prefix, in bytes. A Kubernetes group and a namespace both fit.
const PREFIX_BYTES_MAX: usize = 512;
/// Maximum length of a name, in bytes, as for a DNS label.
const NAME_BYTES_MAX: usize = 63;

/// The name of the built-in partition for Kubernetes' events.
pub const EVENTS: &str = "events";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionTable {
    pub tier: Option<&'static ClusterSizeTier>,
    /// In the order of their lines. If there are none, a table with a tier has the built-in
    /// partitions, and a table without one turns partitions off.
    pub partitions: Vec<PartitionDefinition>,
}

/// One partition, as the table defines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionDefinition {
    pub name: String,
    pub quota: PartitionQuota,
    /// Its writes pass the NOSPACE alarm, and may use half of the store's reserve of disk space.
    pub is_essential: bool,
    pub prefixes: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionQuota {
    /// The tier's bytes, or without a tier `--quota-backend-bytes`.
    Default,
    Bytes(u64),
}

/// Why a text is not a table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid partition table: line {line}: {reason}")]
pub struct InvalidPartitionTable {
    /// Counted from 1.
    pub line: usize,
    pub reason: String,
}

impl PartitionTable {
    /// The table of a Kubernetes cluster that has set none.
    pub fn built_in() -> PartitionTable {
        let partition = |name: &str, is_essential, kinds: &[&str]| PartitionDefinition {
            name: name.into(),
            quota: PartitionQuota::Default,
            is_essential,
            prefixes: kinds
                .iter()
                .map(|kind| format!("/registry/{kind}/"))
                .collect(),
        };
        let leases = [
            "leases/kube-node-lease",
            "leases/kube-system",
            "masterleases",
            "peerserverleases",
        ];
        let partitions = vec![
            partition("leases", true, &leases),
            partition("nodes", true, &["minions"]),
            partition("pods", false, &["pods"]),
            partition(EVENTS, false, &["events"]),
            partition("custom", false, &["*.*"]),
        ];
        PartitionTable {
            tier: None,
            partitions,
        }
    }

    pub fn parse(text: &[u8]) -> Result<PartitionTable, InvalidPartitionTable> {
        let mut parser = Parser::default();
        let mut bytes = 0;
        for (line, text) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
            bytes += text.len();
            let parsed = match std::str::from_utf8(text) {
                _ if bytes > TABLE_BYTES_MAX => {
                    Err(format!("the table is longer than {TABLE_BYTES_MAX} bytes"))
                }
                Ok(text) => parser.line(line, text),
                Err(_) => Err("the line is not UTF-8".into()),
            };
            parsed.map_err(|reason| InvalidPartitionTable { line, reason })?;
        }
        let Parser { table, names, .. } = parser;
        match table
            .partitions
            .iter()
            .find(|it| it.prefixes.is_empty() && it.name != OTHER)
        {
            Some(PartitionDefinition { name, .. }) => Err(InvalidPartitionTable {
                line: names[name.as_str()],
                reason: format!("`{name}` has no prefix"),
            }),
            None => Ok(table),
        }
    }
}

#[derive(Default)]
struct Parser<'a> {
    table: PartitionTable,
    /// The line of each name.
    names: BTreeMap<&'a str, usize>,
    /// The line of each prefix.
    prefixes: BTreeMap<&'a str, usize>,
}

impl<'a> Parser<'a> {
    fn line(&mut self, line: usize, text: &'a str) -> Result<(), String> {
        let mut words = text
            .split_whitespace()
            .take_while(|word| !word.starts_with('#'))
            .peekable();
        if let Some(name) = words.next_if(|word| !word.starts_with('/')) {
            if name == "tier" {
                return self.tier(words.next().filter(|_| words.peek().is_none()));
            }
            self.name(line, name)?;
            let quota: PartitionQuota = words
                .next()
                .ok_or("write NAME QUOTA [essential] PREFIX...")?
                .parse()?;
            let is_essential = words.next_if_eq(&"essential").is_some();
            self.table.partitions.push(PartitionDefinition {
                name: name.into(),
                quota,
                is_essential,
                prefixes: Vec::new(),
            });
        }
        words.try_for_each(|prefix| self.prefix(line, prefix))
    }

    fn tier(&mut self, name: Option<&str>) -> Result<(), String> {
        let names = || {
            TIERS
                .iter()
                .map(|tier| tier.name)
                .collect::<Vec<_>>()
                .join(", ")
        };
        let tier = name
            .and_then(ClusterSizeTier::named)
            .ok_or_else(|| format!("write `tier` and one of: {}", names()))?;
        if self.table.tier.replace(tier).is_some() {
            Err("the table has a tier already".into())
        } else {
            Ok(())
        }
    }

    fn name(&mut self, line: usize, name: &'a str) -> Result<(), String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
            return Err(format!(
                "a name has at most {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`"
            ));
        }
        if name == SYSTEM {
            return Err(format!("the partition `{SYSTEM}` is fixed"));
        }
        if let Some(earlier) = self.names.insert(name, line) {
            return Err(format!("`{name}` is defined in line {earlier} already"));
        }
        if self.names.len() - usize::from(self.names.contains_key(OTHER)) > PARTITIONS_MAX {
            return Err(format!("a table has at most {PARTITIONS_MAX} partitions"));
        }
        Ok(())
    }

    fn prefix(&mut self, line: usize, prefix: &'a str) -> Result<(), String> {
        let partition = self
            .table
            .partitions
            .last_mut()
            .ok_or("write NAME QUOTA before the first prefix")?;
        if partition.name == OTHER {
            return Err(format!(
                "`{OTHER}` takes no prefix, because it has the keys that match none"
            ));
        }
        if prefix.len() > PREFIX_BYTES_MAX || prefix.contains(char::is_control) {
            return Err(format!(
                "a prefix has at most {PREFIX_BYTES_MAX} bytes, and no control character"
            ));
        }
        if prefix == "essential" {
            return Err("write `essential` directly after the quota".into());
        }
        if prefix.ends_with(['*', ',']) {
            return Err(format!(
                "`{prefix}` ends with `*` or `,`: write plain prefixes, with spaces between them"
            ));
        }
        if let Some(earlier) = self.prefixes.insert(prefix, line) {
            return Err(format!(
                "the prefix `{prefix}` is used in line {earlier} already"
            ));
        }
        if self.prefixes.len() > PREFIXES_MAX {
            return Err(format!("a table has at most {PREFIXES_MAX} prefixes"));
        }
        partition.prefixes.push(prefix.into());
        Ok(())
    }
}

/// The text, without comments, that [`PartitionTable::parse`] reads as this table.
impl fmt::Display for PartitionTable {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(tier) = self.tier {
            writeln!(out, "tier {}", tier.name)?;
        }
        let width = self
            .partitions
            .iter()
            .map(|partition| partition.name.len())
            .max()
            .unwrap_or(0);
        for PartitionDefinition {
            name,
            quota,
            is_essential,
            prefixes,
        } in &self.partitions
        {
            let quota = quota.to_string();
            let essential = if *is_essential { "essential" } else { "" };
            let line = format!(
                "{name:width$}  {quota:7}  {essential:9}  {}",
                prefixes.join(" ")
            );
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

impl std::str::FromStr for PartitionQuota {
    type Err = String;

    fn from_str(text: &str) -> Result<PartitionQuota, String> {
        match values::size::<u64>(text) {
            _ if text == "default" => Ok(PartitionQuota::Default),
            // In `--quota-backend-bytes`, 0 means the default. Here it would refuse every put.
            Ok(0) | Err(_) => {
                Err("write the quota as `default`, or as a size above 0 such as 512MiB".into())
            }
            Ok(bytes) => Ok(PartitionQuota::Bytes(bytes)),
        }
    }
}

impl fmt::Display for PartitionQuota {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartitionQuota::Default => out.write_str("default"),
            PartitionQuota::Bytes(bytes) => out.write_str(&values::size_text(*bytes)),
        }
    }
}
