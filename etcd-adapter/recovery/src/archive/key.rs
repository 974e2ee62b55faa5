//! Encryption of an archive's objects, with AES-256-GCM as aws-lc-rs implements it.
//!
//! ```text
//! MARK (8 bytes) | the key's id (8) | a random nonce (12) | the ciphertext | its tag (16)
//! ```
//!
//! Each object is one message, so the tag shows any change or cut. The object's name within the
//! archive is the associated data, so an object cannot stand in for another. A reader with a key
//! accepts no object without encryption, because the owner of the storage could have written that.
//!
//! Random nonces are safe for 2^32 messages under one key (NIST SP 800-38D, 8.3). An archiver that
//! writes ten objects a second needs 13 years for that; by default it writes one in 30 seconds.

use std::fmt;
use std::fs::File;
use std::io::Read;

use anyhow::{Context, anyhow, ensure};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SystemRandom, generate};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;

/// Names the key file. It is a variable like the storage's credentials, so that every command takes
/// it in the same way.
pub const VARIABLE: &str = "ETCD_ARCHIVE_KEY_FILE";
/// No object without encryption begins like this: those are JSON or zstd.
const MARK: &[u8; 8] = b"\0aesgcm1";
/// At most this many bytes of a key file are read. A key has 44.
const FILE_BYTES_MAX: u64 = 1024;

pub struct EncryptionKey {
    cipher: LessSafeKey,
    /// The beginning of the key's SHA-256. It only tells a wrong key from a changed object.
    id: [u8; 8],
}

/// The reader's key, or its lack of one, does not suit an object. No retry helps.
#[derive(Debug, PartialEq)]
pub enum WrongKey {
    Missing,
    Other,
    /// The object is not encrypted.
    Unused,
}

impl fmt::Display for WrongKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WrongKey::Missing => write!(
                f,
                "it is encrypted: set {VARIABLE} to the archive's key file"
            ),
            WrongKey::Other => write!(
                f,
                "it is encrypted with another key than the one that {VARIABLE} names"
            ),
            WrongKey::Unused => write!(
                f,
                "it is not encrypted, although {VARIABLE} is set. Unset that only if this archive never had a key; to \
                 begin encrypting, choose a new archive"
            ),
        }
    }
}

/// Why an object cannot be decrypted.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    #[error("{0}")]
    WrongKey(WrongKey),
    #[error("it was changed, cut, or exchanged for another object")]
    Changed,
}

impl EncryptionKey {
    pub fn read(path: &str) -> anyhow::Result<EncryptionKey> {
        // A template with a missing value must not turn the encryption off.
        ensure!(
            !path.is_empty(),
            "{VARIABLE} is set, but empty: name the key file, or unset it for an archive without encryption"
        );
        let mut text = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut text));
        read.with_context(|| format!("{VARIABLE}: cannot read {path}"))?;
        let key = BASE64_STANDARD
            .decode(text.trim_ascii())
            .ok()
            .and_then(|secret| EncryptionKey::new(&secret));
        key.with_context(|| {
            format!("{VARIABLE}: {path} holds no key, which is the output of `head -c 32 /dev/urandom | base64`")
        })
    }

    fn new(secret: &[u8]) -> Option<EncryptionKey> {
        let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, secret).ok()?);
        Some(EncryptionKey {
            cipher,
            id: *digest(&SHA256, secret).as_ref().first_chunk()?,
        })
    }
}

/// The bytes to store for the object `name`.
pub fn encrypt(
    key: Option<&EncryptionKey>,
    name: &str,
    mut content: Vec<u8>,
) -> anyhow::Result<Vec<u8>> {
    let Some(key) = key else { return Ok(content) };
    let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new())
        .map_err(|_| anyhow!("no random numbers"))?
        .expose();
    let tag = key.cipher.seal_in_place_separate_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::from(name),
        &mut content,
    );
    let tag = tag.map_err(|_| anyhow!("it is too large to encrypt"))?;
    Ok([MARK, &key.id[..], &nonce, &content, tag.as_ref()].concat())
}

/// The content of the object `name`. Returns no byte of an encrypted object unless all of it is
/// authentic.
pub fn decrypt(
    key: Option<&EncryptionKey>,
    name: &str,
    stored: Bytes,
) -> Result<Bytes, DecryptError> {
    let (key, rest) = match (key, stored.strip_prefix(MARK)) {
        (None, None) => return Ok(stored),
        (None, Some(_)) => return Err(DecryptError::WrongKey(WrongKey::Missing)),
        (Some(_), None) if MARK.starts_with(&stored) => return Err(DecryptError::Changed),
        (Some(_), None) => return Err(DecryptError::WrongKey(WrongKey::Unused)),
        (Some(key), Some(rest)) => (key, rest),
    };
    let (id, rest) = rest.split_first_chunk().ok_or(DecryptError::Changed)?;
    if *id != key.id {
        return Err(DecryptError::WrongKey(WrongKey::Other));
    }
    let (nonce, rest) = rest.split_first_chunk().ok_or(DecryptError::Changed)?;
    let mut content = rest.to_vec();
    let opened = key.cipher.open_in_place(
        Nonce::assume_unique_for_key(*nonce),
        Aad::from(name),
        &mut content,
    );
    let length = opened.ok().ok_or(DecryptError::Changed)?.len();
    content.truncate(length);
    Ok(content.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"the password of the payroll";

    fn stored(key: &EncryptionKey) -> Vec<u8> {
        encrypt(Some(key), "entries/1", SECRET.to_vec()).unwrap()
    }

    #[test]
    fn only_the_whole_object_under_its_name_is_decrypted() {
        let key = EncryptionKey::new(&[1; 32]).unwrap();
        let whole = stored(&key);
        let read = |name, bytes: &[u8]| decrypt(Some(&key), name, bytes.to_vec().into());
        assert_eq!(read("entries/1", &whole).unwrap(), SECRET);
        assert!(
            read("entries/2", &whole)
                .unwrap_err()
                .to_string()
                .contains("exchanged")
        );
        for at in 0..whole.len() {
            assert!(
                read("entries/1", &whole[..at])
                    .unwrap_err()
                    .to_string()
                    .contains("cut"),
                "cut at {at}"
            );
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(read("entries/1", &changed).is_err(), "byte {at}");
        }
        assert!(read("entries/1", &[&whole[..], b"x"].concat()).is_err());
    }

    #[test]
    fn equal_objects_are_stored_differently_and_hide_their_content() {
        let key = EncryptionKey::new(&[1; 32]).unwrap();
        assert_ne!(stored(&key), stored(&key));
        assert!(!stored(&key).windows(8).any(|bytes| bytes == b"password"));
    }

    #[test]
    fn a_key_file_holds_32_bytes_in_base64() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str| {
            std::fs::write(&file, text).unwrap();
            EncryptionKey::read(file.path().to_str().unwrap()).map(|key| key.id)
        };
        assert_eq!(
            read(&(BASE64_STANDARD.encode([1; 32]) + "\n")).unwrap(),
            EncryptionKey::new(&[1; 32]).unwrap().id
        );
        for text in ["", "a passphrase", &BASE64_STANDARD.encode([1; 16])] {
            assert!(
                read(text).unwrap_err().to_string().contains("holds no key"),
                "{text}"
            );
        }
        assert!(EncryptionKey::read("/dev/zero").is_err());
    }
}
