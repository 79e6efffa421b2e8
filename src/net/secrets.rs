//! Encrypts secrets, so that they can be replicated but only enrolled nodes can read them.
//!
//! The *cluster secret* is encrypted for each node with HPKE (RFC 9180): the encapsulated key, followed
//! by the ciphertext. The CA key is encrypted with the cluster secret and AES-256-GCM: a version byte, a
//! random nonce of 12 bytes, and the ciphertext. Both are bound to the cluster id.

use aws_lc_rs::aead::{AES_256_GCM, Aad, Nonce, RandomizedNonceKey};
use aws_lc_rs::agreement;
use ratoon_model::limits::IDENTITY_FILE_BYTES_MAX;
use ratoon_model::types::ClusterId;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as HPKE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePublicKey};

use super::NetError;
use super::certificate::{PrivateKey, key_material};

const VERSION: u8 = 1;
const NONCE_BYTES: usize = 12;
/// Input of the key derivation; must never change, or existing keys cannot be decrypted.
const CONTEXT: &str = "ratoon 2026-01 CA key encryption";
const NODE_CONTEXT: &str = "ratoon 2026-12 X25519 key of a node";
const X25519_BYTES: usize = 32;

/// The public key with which the cluster secret is encrypted for the node that has `key`.
pub fn encryption_key(key: &PrivateKey) -> Result<Vec<u8>, NetError> {
    let private = agreement::PrivateKey::from_private_key(&agreement::X25519, &decryption_key(key));
    let public = private.map_err(key_material)?.compute_public_key().map_err(key_material)?;
    Ok(public.as_ref().to_vec())
}

fn decryption_key(key: &PrivateKey) -> Vec<u8> {
    blake3::derive_key(NODE_CONTEXT, key.der()).to_vec()
}

pub fn encrypt_secret(
    cluster: ClusterId,
    encryption_key: &[u8],
    secret: &[u8; 32],
) -> Result<Vec<u8>, NetError> {
    let key = HpkePublicKey(encryption_key.to_vec());
    match HPKE.seal(&associated_data(cluster), &[], secret, &key) {
        Ok((encapsulated, text)) if key.0.len() == X25519_BYTES => {
            Ok([encapsulated.0, text].concat())
        }
        _ => Err(key_material("the encryption key is not an X25519 key")),
    }
}

pub fn decrypt_secret(
    cluster: ClusterId,
    key: &PrivateKey,
    encrypted: &[u8],
) -> Result<[u8; 32], NetError> {
    let decrypt = || {
        let (encapsulated, text) = encrypted.split_at_checked(X25519_BYTES)?;
        let encapsulated = EncapsulatedSecret(encapsulated.to_vec());
        let key = decryption_key(key).into();
        HPKE.open(&encapsulated, &associated_data(cluster), &[], text, &key).ok()?.try_into().ok()
    };
    decrypt().ok_or(NetError::CaKeyUndecryptable)
}

pub fn encrypt_ca_key(
    cluster: ClusterId,
    cluster_secret: &[u8; 32],
    ca_key_der: &[u8],
) -> Result<Vec<u8>, NetError> {
    let mut text = ca_key_der.to_vec();
    let nonce = derive_key(cluster_secret)?
        .seal_in_place_append_tag(Aad::from(associated_data(cluster)), &mut text)
        .map_err(|_| NetError::KeyMaterial("the CA key cannot be encrypted".to_owned()))?;
    Ok([&[VERSION], &nonce.as_ref()[..], &text].concat())
}

/// The inverse of `encrypt_ca_key`, with the same cluster id and secret.
pub fn decrypt_ca_key(
    cluster: ClusterId,
    cluster_secret: &[u8; 32],
    encrypted: &[u8],
) -> Result<Vec<u8>, NetError> {
    let key = derive_key(cluster_secret)?;
    let decrypt = || {
        let (version, rest) = encrypted.split_first()?;
        let (nonce, text) = rest.split_at_checked(NONCE_BYTES)?;
        if *version != VERSION || encrypted.len() > IDENTITY_FILE_BYTES_MAX {
            return None;
        }
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut text = text.to_vec();
        let key = key.open_in_place(nonce, Aad::from(associated_data(cluster)), &mut text).ok()?;
        Some(key.to_vec())
    };
    decrypt().ok_or(NetError::CaKeyUndecryptable)
}

fn derive_key(cluster_secret: &[u8; 32]) -> Result<RandomizedNonceKey, NetError> {
    let derived = blake3::derive_key(CONTEXT, cluster_secret);
    RandomizedNonceKey::new(&AES_256_GCM, &derived)
        .map_err(|_| NetError::KeyMaterial("the derived key is refused".to_owned()))
}

fn associated_data(cluster: ClusterId) -> [u8; 17] {
    let mut data = [VERSION; 17];
    data[1..].copy_from_slice(&cluster.0);
    data
}
