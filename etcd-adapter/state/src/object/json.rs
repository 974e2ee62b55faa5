//! Kubernetes' JSON encoding, in which it stores custom resources and their definitions.

use serde_json::Value as Json;

use super::{
    CLAIM, DEFINITION, JOB, KubernetesObject, LEASE, LeaseHolder, OwnerReference, SERVICE, by_time,
    finishes_job,
};

pub(super) fn read(bytes: &[u8]) -> Option<KubernetesObject> {
    if !bytes.starts_with(b"{") {
        return None;
    }
    // The parser limits the depth of nesting. Indexing gives `null` for anything that is missing.
    let json: Json = serde_json::from_slice(bytes).ok()?;
    let meta = &json["metadata"];
    let spec = &json["spec"];
    let owner = |it: &Json| OwnerReference {
        kind: text(&it["kind"]),
        name: text(&it["name"]),
        uid: text(&it["uid"]),
        is_controller: it["controller"] == true,
    };
    // These times are all in UTC and of one length, so their texts sort as the times do.
    let managers = list(&meta["managedFields"]).map(|it| (text(&it["time"]), text(&it["manager"])));
    let mut object = KubernetesObject {
        api_version: text(&json["apiVersion"]),
        kind: text(&json["kind"]),
        name: text(&meta["name"]),
        namespace: text(&meta["namespace"]),
        uid: text(&meta["uid"]),
        is_deleting: meta["deletionTimestamp"].is_string(),
        finalizers: list(&meta["finalizers"]).map(text).collect(),
        owners: list(&meta["ownerReferences"]).map(owner).collect(),
        managers: by_time(managers.collect()),
        ..KubernetesObject::default()
    };
    match object.group_and_kind() {
        SERVICE => {
            object.addresses = [&spec["clusterIP"]]
                .into_iter()
                .chain(list(&spec["clusterIPs"]))
                .map(text)
                .collect();
            let ports = list(&spec["ports"])
                .map(|port| &port["nodePort"])
                .chain([&spec["healthCheckNodePort"]]);
            object.node_ports = ports.filter_map(Json::as_u64).collect();
        }
        CLAIM => object.volume = text(&spec["volumeName"]),
        JOB => {
            object.is_finished = list(&json["status"]["conditions"])
                .map(|it| (text(&it["type"]), text(&it["status"])))
                .any(finishes_job)
        }
        LEASE => {
            object.holder = time_ms(&spec["acquireTime"]).map(|acquired_ms| LeaseHolder {
                identity: text(&spec["holderIdentity"]),
                acquired_ms,
            })
        }
        DEFINITION => {
            object.versions = list(&spec["versions"])
                .map(|version| text(&version["name"]))
                .collect()
        }
        _ => {}
    }
    Some(object)
}

fn text(json: &Json) -> String {
    json.as_str().unwrap_or_default().to_owned()
}

fn time_ms(json: &Json) -> Option<u64> {
    let time = humantime::parse_rfc3339(json.as_str()?).ok()?;
    let since_1970 = time.duration_since(std::time::UNIX_EPOCH).ok()?;
    since_1970.as_millis().try_into().ok()
}

fn list(json: &Json) -> impl Iterator<Item = &Json> {
    json.as_array().into_iter().flatten()
}
