//! Kubernetes' protobuf encoding. The field numbers are those of its `generated.proto` files, and
//! never change.

use super::{
    CLAIM, DEFINITION, JOB, KubernetesObject, LEASE, LeaseHolder, OwnerReference, SERVICE, by_time,
    finishes_job,
};

#[derive(Clone, Copy)]
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The bytes of a message whose fields are all complete.
#[derive(Clone, Copy)]
struct Message<'a>(&'a [u8]);

/// Reads a `runtime.Unknown`, the envelope that holds an object and its type.
pub(super) fn read(envelope: &[u8]) -> Option<KubernetesObject> {
    let envelope = Message::new(envelope)?;
    let type_meta = envelope.message(1)?;
    let body = Message::new(envelope.bytes(2).last()?)?;
    let meta = body.message(1)?;
    let owner = |it: Message<'_>| {
        Some(OwnerReference {
            kind: it.text(1)?,
            name: it.text(3)?,
            uid: it.text(4)?,
            is_controller: it.number(6) != 0,
        })
    };
    let manager = |it: Message<'_>| Some((it.message(4)?.number(1), it.text(1)?));
    let mut object = KubernetesObject {
        api_version: type_meta.text(1)?,
        kind: type_meta.text(2)?,
        name: meta.text(1)?,
        namespace: meta.text(3)?,
        uid: meta.text(5)?,
        is_deleting: meta.bytes(9).next().is_some(),
        finalizers: meta.bytes(14).map(text).collect::<Option<_>>()?,
        owners: meta.each(13, owner)?,
        managers: by_time(meta.each(17, manager)?),
        ..KubernetesObject::default()
    };
    match object.group_and_kind() {
        SERVICE => {
            let spec = body.message(2)?;
            object.addresses = spec
                .bytes(3)
                .chain(spec.bytes(18))
                .map(text)
                .collect::<Option<_>>()?;
            object.node_ports = spec.each(1, |port| Some(port.number(5)))?;
            object.node_ports.push(spec.number(12));
        }
        CLAIM => object.volume = body.message(2)?.text(3)?,
        JOB => {
            let status = body.message(3)?;
            let conditions = status.each(1, |it| Some((it.text(1)?, it.text(2)?)))?;
            object.is_finished = conditions.into_iter().any(finishes_job);
        }
        LEASE => {
            let spec = body.message(2)?;
            let time = spec.message(3)?;
            let (seconds, nanoseconds) = (time.number(1), time.number(2));
            let acquired_ms = seconds
                .checked_mul(1_000)?
                .checked_add(nanoseconds / 1_000_000)?;
            object.holder = (seconds > 0).then_some(LeaseHolder {
                identity: spec.text(1)?,
                acquired_ms,
            });
        }
        DEFINITION => object.versions = body.message(2)?.each(7, |version| version.text(1))?,
        _ => {}
    }
    Some(object)
}

impl<'a> Message<'a> {
    fn new(bytes: &'a [u8]) -> Option<Message<'a>> {
        let mut rest = bytes;
        while !rest.is_empty() {
            field(&mut rest)?;
        }
        Some(Message(bytes))
    }

    fn fields(self, number: u64) -> impl Iterator<Item = Field<'a>> {
        let mut rest = self.0;
        std::iter::from_fn(move || field(&mut rest))
            .filter(move |it| it.0 == number)
            .map(|it| it.1)
    }

    fn bytes(self, number: u64) -> impl Iterator<Item = &'a [u8]> {
        self.fields(number).filter_map(|field| {
            if let Field::Bytes(bytes) = field {
                Some(bytes)
            } else {
                None
            }
        })
    }

    fn number(self, number: u64) -> u64 {
        if let Some(Field::Number(value)) = self.fields(number).last() {
            value
        } else {
            0
        }
    }

    fn text(self, number: u64) -> Option<String> {
        text(self.bytes(number).last().unwrap_or_default())
    }

    fn message(self, number: u64) -> Option<Message<'a>> {
        Message::new(self.bytes(number).last().unwrap_or_default())
    }

    fn each<T>(self, number: u64, read: impl Fn(Message<'a>) -> Option<T>) -> Option<Vec<T>> {
        self.bytes(number)
            .map(|bytes| read(Message::new(bytes)?))
            .collect()
    }
}

fn text(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
}

/// Takes the next field with its number.
fn field<'a>(rest: &mut &'a [u8]) -> Option<(u64, Field<'a>)> {
    let tag = varint(rest)?;
    let length = match tag & 7 {
        0 => return Some((tag >> 3, Field::Number(varint(rest)?))),
        1 => 8,
        2 => usize::try_from(varint(rest)?).ok()?,
        5 => 4,
        _ => return None,
    };
    Some((tag >> 3, Field::Bytes(rest.split_off(..length)?)))
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = *rest.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
