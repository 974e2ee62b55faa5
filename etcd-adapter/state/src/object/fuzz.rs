//! The entry point for fuzzing the reader of values, and its sample inputs. Only tests and the fuzz
//! target use this module.

use std::io::Read;

use flate2::Compression;
use flate2::bufread::DeflateEncoder;

use super::ParsedKubernetesValue;

/// Reads arbitrary bytes as a value, and returns the outcome.
pub fn read(bytes: &[u8]) -> &'static str {
    match ParsedKubernetesValue::read(bytes) {
        ParsedKubernetesValue::Object(_) => "an object",
        ParsedKubernetesValue::Encrypted(_) => "encrypted",
        ParsedKubernetesValue::Opaque => "opaque",
    }
}

/// A Service, a claim, a definition, a finished Job, a suspended one and a Lease, each in protobuf
/// and in JSON, an encrypted value, and a compressed one.
pub fn corpus() -> Vec<Vec<u8>> {
    let text = |number, text: &str| field(number, &[text.into()]);
    let object = |api_version, kind, meta: &[Vec<u8>], spec: &[Vec<u8>]| {
        let type_meta = field(1, &[text(1, api_version), text(2, kind)]);
        [
            b"k8s\0".to_vec(),
            type_meta,
            field(2, &[field(1, meta), field(2, spec)]),
        ]
        .concat()
    };
    let manager = |name, seconds| field(17, &[text(1, name), field(4, &[vec![1 << 3, seconds]])]);
    let owner = field(
        13,
        &[
            text(1, "Shop"),
            text(3, "s"),
            text(4, "u2"),
            vec![6 << 3, 1],
        ],
    );
    let names = [text(1, "web"), text(3, "shop"), text(5, "u1")].concat();
    let meta = [
        names,
        field(9, &[vec![1 << 3, 9]]),
        owner,
        text(14, "example.com/cleanup"),
        manager("kubectl", 2),
        manager("helm", 1),
    ];
    let addresses = [
        text(3, "10.0.0.7"),
        text(18, "10.0.0.7"),
        text(18, "fd00::7"),
    ]
    .concat();
    let versions = [field(7, &[text(1, "v1")]), field(7, &[text(1, "v2")])];
    let job = |condition: &str| {
        let type_meta = field(1, &[text(1, "batch/v1"), text(2, "Job")]);
        let condition = field(1, &[text(1, condition), text(2, "True")]);
        let status = field(3, &[condition]);
        [b"k8s\0".to_vec(), type_meta, field(2, &[status])].concat()
    };
    let acquired = field(3, &[vec![1 << 3, 7, 2 << 3], varint(5_000_000)]);
    vec![
        object("v1", "Service", &meta, &[field(1, &[vec![5 << 3, 80]]), addresses, vec![12 << 3, 81]]),
        br#"{"apiVersion":"v1","kind":"Service","metadata":{"name":"web","namespace":"shop","uid":"u1",
            "deletionTimestamp":"2026-12-24T14:03:09Z","finalizers":["example.com/cleanup"],
            "ownerReferences":[{"kind":"Shop","name":"s","uid":"u2","controller":true}],
            "managedFields":[{"manager":"kubectl","time":"2026-12-24T14:03:02Z"},
                {"manager":"helm","time":"2026-12-24T14:03:01Z"}]},
            "spec":{"clusterIP":"10.0.0.7","clusterIPs":["10.0.0.7","fd00::7"],"ports":[{"nodePort":80}],
                "healthCheckNodePort":81}}"#
            .to_vec(),
        object("v1", "PersistentVolumeClaim", &[], &[text(3, "disk")]),
        br#"{"apiVersion":"v1","kind":"PersistentVolumeClaim","spec":{"volumeName":"disk"}}"#.to_vec(),
        object("apiextensions.k8s.io/v1", "CustomResourceDefinition", &[], &versions),
        br#"{"apiVersion":"apiextensions.k8s.io/v1","kind":"CustomResourceDefinition",
            "spec":{"versions":[{"name":"v1"},{"name":"v2"}]}}"#
            .to_vec(),
        job("Complete"),
        br#"{"apiVersion":"batch/v1","kind":"Job","status":{"conditions":[{"type":"Failed","status":"True"}]}}"#.to_vec(),
        job("Suspended"),
        br#"{"apiVersion":"batch/v1","kind":"Job","status":{"conditions":[{"type":"Suspended","status":"True"},
            {"type":"Failed","status":"False"}]}}"#
            .to_vec(),
        object("coordination.k8s.io/v1", "Lease", &[], &[text(1, "cp1"), acquired]),
        br#"{"apiVersion":"coordination.k8s.io/v1","kind":"Lease",
            "spec":{"holderIdentity":"cp1","acquireTime":"1970-01-01T00:00:07.005000Z"}}"#
            .to_vec(),
        b"k8s:enc:aescbc:v1:key1:\x93\x07".to_vec(),
        compress(&job("Complete")),
    ]
}

/// Compresses an object as an API server does, but without a valid checksum.
pub fn compress(object: &[u8]) -> Vec<u8> {
    let mut value = [b"\0k8s\x01CRC.".to_vec(), varint(object.len())].concat();
    DeflateEncoder::new(object, Compression::fast())
        .read_to_end(&mut value)
        .expect("reading from memory cannot fail");
    value
}

/// A protobuf field that holds these parts.
fn field(number: usize, parts: &[Vec<u8>]) -> Vec<u8> {
    let body = parts.concat();
    [varint(number << 3 | 2), varint(body.len()), body].concat()
}

fn varint(mut value: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}
