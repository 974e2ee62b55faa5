//! What a tier needs of a machine, and sizes as people read them.

use super::{ClusterSizeTier, TIERS};

/// Parses the name of a tier on the command line.
pub fn tier_named(name: &str) -> Result<&'static ClusterSizeTier, String> {
    let names = || {
        TIERS
            .iter()
            .map(|tier| tier.name)
            .collect::<Vec<_>>()
            .join(", ")
    };
    ClusterSizeTier::named(name).ok_or_else(|| format!("write one of: {}", names()))
}

/// What an adapter's machine lacks for a tier. `store_bytes` is `None` for a store without a
/// directory.
pub fn of_adapter(
    tier: &ClusterSizeTier,
    memory_bytes: Option<u64>,
    store_bytes: Option<u64>,
) -> Vec<String> {
    let memory = match memory_bytes {
        Some(bytes) => lack("memory", bytes, tier.memory_bytes),
        None => Some("the size of the memory cannot be read".into()),
    };
    let store = store_bytes
        .and_then(|bytes| lack("the file system of --data-dir", bytes, tier.store_bytes));
    memory.into_iter().chain(store).collect()
}

pub fn lack(what: &str, has: u64, needs: u64) -> Option<String> {
    (has < needs).then(|| format!("{what} has {}, and needs {}", size(has), size(needs)))
}

/// Formats as `1.4 GiB`. It rounds down, so that a size just below a need does not look like
/// enough.
pub fn size(bytes: u64) -> String {
    match [("GiB", 30u32), ("MiB", 20), ("KiB", 10)]
        .into_iter()
        .find(|(_, bits)| bytes >= 1u64 << *bits)
    {
        Some((unit, bits)) => format!(
            "{}.{} {unit}",
            bytes >> bits,
            ((bytes % (1u64 << bits)) * 10) >> bits
        ),
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lack_of_a_machine_is_named() {
        let tier = ClusterSizeTier {
            memory_bytes: 3 << 30,
            store_bytes: 2 << 30,
            ..TIERS[0]
        };
        assert_eq!(of_adapter(&tier, Some(3 << 30), Some(2 << 30)), [""; 0]);
        assert_eq!(
            of_adapter(&tier, None, None),
            ["the size of the memory cannot be read"]
        );
        let lacks = [
            "memory has 2.9 GiB, and needs 3.0 GiB",
            "the file system of --data-dir has 64.0 MiB, and needs 2.0 GiB",
        ];
        assert_eq!(
            of_adapter(&tier, Some((3 << 30) - 1), Some(64 << 20)),
            lacks
        );
    }
}
