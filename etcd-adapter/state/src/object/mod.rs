//! Reads a few fields of a value that Kubernetes has stored, in protobuf or JSON, without
//! Kubernetes' schemas.
//!
//! Only tools for operators and admission use this module. The effect of an entry never depends on
//! what a value holds. Any client can write any bytes, so a value that cannot be read is
//! [`ParsedKubernetesValue::Opaque`], and never an error. Time and memory are linear in the length
//! of the value after decompression, which is bounded. The texts come from the value, so escape
//! them before they reach a terminal.

pub mod compressed;
#[cfg(feature = "testing")]
pub mod fuzz;
mod json;
mod protobuf;

/// Maximum length of the name of an encryption key with its provider, in bytes. It keeps ciphertext
/// out of messages.
const KEY_NAME_BYTES_MAX: usize = 256;

const SERVICE: (&str, &str) = ("", "Service");
const CLAIM: (&str, &str) = ("", "PersistentVolumeClaim");
const JOB: (&str, &str) = ("batch", "Job");
const LEASE: (&str, &str) = ("coordination.k8s.io", "Lease");
const DEFINITION: (&str, &str) = ("apiextensions.k8s.io", "CustomResourceDefinition");

/// What a stored value holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedKubernetesValue {
    Object(Box<KubernetesObject>),
    /// The API server has encrypted the value with this provider and key, such as `aescbc:v1:key1`.
    Encrypted(String),
    Opaque,
}

/// An object of Kubernetes. A field that the value lacks is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KubernetesObject {
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Whether the object has a deletion time, which means that it only waits for its finalizers.
    pub is_deleting: bool,
    pub finalizers: Vec<String>,
    pub owners: Vec<OwnerReference>,
    /// The field managers, in the order of their last changes. Kubernetes records these times in
    /// whole seconds.
    pub managers: Vec<String>,
    /// The cluster addresses of a Service.
    pub addresses: Vec<String>,
    pub node_ports: Vec<u64>,
    /// The versions of a CustomResourceDefinition.
    pub versions: Vec<String>,
    /// The volume of a PersistentVolumeClaim.
    pub volume: String,
    /// Whether a Job has completed or failed, so that its controller starts no more Pods.
    pub is_finished: bool,
    /// The holder of a Lease that has an `acquireTime`.
    pub holder: Option<LeaseHolder>,
}

/// The process that has won a leader election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseHolder {
    pub identity: String,
    /// When it began to lead, by its own clock, in milliseconds since 1970.
    pub acquired_ms: u64,
}

impl LeaseHolder {
    /// Whether another process has won the Lease since `earlier`. An operator's patch changes only
    /// the identity, and a leader that gives the Lease up leaves it empty.
    pub fn has_replaced(&self, earlier: &LeaseHolder) -> bool {
        !self.identity.is_empty()
            && self.identity != earlier.identity
            && self.acquired_ms != earlier.acquired_ms
    }
}

/// An owner reference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerReference {
    pub kind: String,
    pub name: String,
    pub uid: String,
    pub is_controller: bool,
}

impl ParsedKubernetesValue {
    pub fn read(bytes: &[u8]) -> ParsedKubernetesValue {
        if let Some(rest) = bytes.strip_prefix(b"k8s:enc:") {
            return key_name(rest).map_or(
                ParsedKubernetesValue::Opaque,
                ParsedKubernetesValue::Encrypted,
            );
        }
        let decompressed = compressed::decompress(bytes, compressed::OBJECT_BYTES_MAX);
        let bytes = decompressed.as_deref().unwrap_or(bytes);
        let object = match bytes.strip_prefix(b"k8s\0") {
            Some(envelope) => protobuf::read(envelope),
            None => json::read(bytes),
        };
        let Some(mut object) =
            object.filter(|it| !it.api_version.is_empty() && !it.kind.is_empty())
        else {
            return ParsedKubernetesValue::Opaque;
        };
        // A headless Service has the address `None`.
        object
            .addresses
            .retain(|address| !address.is_empty() && address != "None");
        object.addresses.dedup();
        object.node_ports.retain(|port| *port != 0);
        ParsedKubernetesValue::Object(Box::new(object))
    }

    pub fn object(&self) -> Option<&KubernetesObject> {
        match self {
            ParsedKubernetesValue::Object(object) => Some(object),
            ParsedKubernetesValue::Encrypted(_) | ParsedKubernetesValue::Opaque => None,
        }
    }

    /// The field manager that changed the object last, where the value shows one.
    pub fn newest_manager(&self) -> Option<&str> {
        self.object()?.managers.last().map(String::as_str)
    }
}

impl KubernetesObject {
    /// The API group, which is empty for the core group, and the kind.
    fn group_and_kind(&self) -> (&str, &str) {
        (
            self.api_version
                .split_once('/')
                .map_or("", |(group, _)| group),
            &self.kind,
        )
    }
}

/// Reads `PROVIDER:VERSION:KEY` from the start of `PROVIDER:VERSION:KEY:CIPHERTEXT`.
fn key_name(bytes: &[u8]) -> Option<String> {
    let colons = bytes
        .iter()
        .take(KEY_NAME_BYTES_MAX)
        .enumerate()
        .filter(|(_, byte)| **byte == b':');
    let end = colons.map(|(at, _)| at).nth(2)?;
    String::from_utf8(bytes.get(..end)?.to_vec()).ok()
}

/// Whether a Job has finished if a condition of this type has this status.
fn finishes_job((condition, status): (String, String)) -> bool {
    matches!(&condition[..], "Complete" | "Failed") && status == "True"
}

/// The names of field managers, oldest first.
fn by_time<Time: Ord>(mut managers: Vec<(Time, String)>) -> Vec<String> {
    managers.sort_by(|a, b| a.0.cmp(&b.0));
    managers
        .into_iter()
        .map(|(_, name)| name)
        .filter(|name| !name.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects() -> Vec<KubernetesObject> {
        fuzz::corpus()
            .iter()
            .filter_map(|bytes| ParsedKubernetesValue::read(bytes).object().cloned())
            .collect()
    }

    #[test]
    fn protobuf_and_json_give_the_same_fields() {
        let service = KubernetesObject {
            api_version: "v1".into(),
            kind: "Service".into(),
            namespace: "shop".into(),
            name: "web".into(),
            uid: "u1".into(),
            is_deleting: true,
            finalizers: vec!["example.com/cleanup".into()],
            owners: vec![OwnerReference {
                kind: "Shop".into(),
                name: "s".into(),
                uid: "u2".into(),
                is_controller: true,
            }],
            managers: vec!["helm".into(), "kubectl".into()],
            addresses: vec!["10.0.0.7".into(), "fd00::7".into()],
            node_ports: vec![80, 81],
            ..KubernetesObject::default()
        };
        let objects = objects();
        assert_eq!(objects[..2], [service.clone(), service]);
        assert_eq!(
            ParsedKubernetesValue::read(&fuzz::corpus()[0]).newest_manager(),
            Some("kubectl")
        );
        assert!(
            objects[2..4]
                .iter()
                .all(|claim| claim.volume == "disk" && claim.addresses.is_empty())
        );
        assert!(
            objects[4..6]
                .iter()
                .all(|definition| definition.versions == ["v1", "v2"])
        );
        let finished: Vec<_> = objects[6..10].iter().map(|job| job.is_finished).collect();
        assert_eq!(finished, [true, true, false, false]);
        let holder = LeaseHolder {
            identity: "cp1".into(),
            acquired_ms: 7_005,
        };
        assert_eq!(objects[10].holder, Some(holder));
        assert_eq!(objects[10], objects[11]);
    }

    #[test]
    fn only_a_new_process_replaces_the_holder_of_a_lease() {
        let holder = |identity: &str, acquired_ms| LeaseHolder {
            identity: identity.into(),
            acquired_ms,
        };
        let first = holder("first", 1);
        assert!(holder("second", 2).has_replaced(&first));
        // The operator's patch, a Lease that was given up, and a deleted one that was taken again.
        for other in [holder("undelete", 1), holder("", 2), holder("first", 2)] {
            assert!(!other.has_replaced(&first), "{other:?}");
        }
    }

    #[test]
    fn a_compressed_object_shows_the_same_fields() {
        for plain in &fuzz::corpus()[..2] {
            let deflated = fuzz::compress(plain);
            assert_eq!(
                ParsedKubernetesValue::read(&deflated),
                ParsedKubernetesValue::read(plain)
            );
            assert_eq!(
                ParsedKubernetesValue::read(&deflated[..deflated.len() / 2]),
                ParsedKubernetesValue::Opaque
            );
            let with_header =
                |header: &[u8]| ParsedKubernetesValue::read(&[header, plain].concat());
            assert_eq!(
                with_header(b"\0k8s\0CRC."),
                ParsedKubernetesValue::read(plain)
            );
            assert_eq!(with_header(b"\0k8s\x02CRC."), ParsedKubernetesValue::Opaque);
        }
    }

    /// A kube-apiserver with `--storage-compression-config` has stored this value.
    #[test]
    fn a_value_that_kubernetes_compressed_shows_its_owner() {
        let value = ParsedKubernetesValue::read(include_bytes!("compressed-by-1.38.bin"));
        let object = value.object().unwrap();
        assert_eq!(object.kind, "ConfigMap");
        assert_eq!(object.owners[0].name, "shop");
    }

    #[test]
    fn a_value_that_inflates_beyond_the_limit_is_opaque() {
        let mut json = br#"{"apiVersion":"v1","kind":"Pod"}"#.to_vec();
        json.resize(compressed::OBJECT_BYTES_MAX, b' ');
        assert_ne!(
            ParsedKubernetesValue::read(&fuzz::compress(&json)),
            ParsedKubernetesValue::Opaque
        );
        json.push(b' ');
        assert_eq!(
            ParsedKubernetesValue::read(&fuzz::compress(&json)),
            ParsedKubernetesValue::Opaque
        );
    }

    #[test]
    fn an_encrypted_value_shows_only_the_name_of_its_key() {
        assert_eq!(
            ParsedKubernetesValue::read(b"k8s:enc:aescbc:v1:key1:\xff:\0"),
            ParsedKubernetesValue::Encrypted("aescbc:v1:key1".into())
        );
        assert_eq!(
            ParsedKubernetesValue::read(b"k8s:enc:aescbc:v1"),
            ParsedKubernetesValue::Opaque
        );
    }

    #[test]
    fn malformed_values_are_opaque() {
        let deep = format!("{{\"a\":{}", "[".repeat(100_000));
        let huge_length = b"k8s\0\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
        for bytes in [
            &b""[..],
            b"text",
            b"{}",
            b"k8s\0",
            huge_length,
            deep.as_bytes(),
        ] {
            assert_eq!(
                ParsedKubernetesValue::read(bytes),
                ParsedKubernetesValue::Opaque
            );
        }
        for whole in &fuzz::corpus()[..2] {
            assert!(
                (0..whole.len()).all(|end| ParsedKubernetesValue::read(&whole[..end])
                    == ParsedKubernetesValue::Opaque)
            );
        }
    }
}
