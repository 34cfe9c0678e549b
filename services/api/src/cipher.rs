//! Encrypts what services share through the metadata, with a token that only the caller can supply.

use crate::sessions::Digest;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Each token encrypts only one value.
const NONCE: [u8; NONCE_LEN] = [0; NONCE_LEN];

fn cipher(token: &str) -> Option<LessSafeKey> {
    let secret = Digest::of(&format!("encrypt {token}"));
    UnboundKey::new(&CHACHA20_POLY1305, &secret.0).ok().map(LessSafeKey::new)
}

pub(crate) fn encrypt(token: &str, contents: &impl Serialize) -> Option<String> {
    let mut bytes = serde_json::to_vec(contents).ok()?;
    cipher(token)?
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(NONCE), Aad::empty(), &mut bytes)
        .ok()?;
    Some(BASE64_URL_SAFE_NO_PAD.encode(bytes))
}

pub(crate) fn decrypt<T: DeserializeOwned>(token: &str, text: &str) -> Option<T> {
    let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    let plain =
        cipher(token)?.open_in_place(Nonce::assume_unique_for_key(NONCE), Aad::empty(), &mut bytes).ok()?;
    serde_json::from_slice(plain).ok()
}
