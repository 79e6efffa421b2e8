//! The secrets with which clients sign S3 requests.
//!
//! A signature is an HMAC, so every node needs the secret itself, and has it on its disk. That is why a
//! rotation of the certificate authority, the remedy for a stolen disk, revokes all S3 keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use ratoon_model::kv::View;
use ratoon_model::proto::internal::v1::S3Key;
use ratoon_model::types::{Name, Register, RegisteredClient, S3KeyHash};
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::transaction::Transaction;
use ratoon_store::transaction::permissions::client_not_found;

use crate::tables::S3_KEYS;

pub fn load(view: &dyn View) -> Result<BTreeMap<Name, S3KeyHash>, StateError> {
    let hashes = S3_KEYS.scan().rows(view).map(|row| {
        let (client, row) = row?;
        Ok((client, S3KeyHash::of(&row)))
    });
    hashes.collect()
}

/// An enabled client with the permissions of one S3 request, and the secret that must have signed it.
pub fn s3_client(
    view: &dyn View,
    register: &Register,
    name: &Name,
) -> Result<Option<(RegisteredClient, String)>, StateError> {
    let Some(key) = S3_KEYS.get(view, name)? else {
        return Ok(None);
    };
    let signer = register.signer(name, &S3KeyHash::of(&key));
    Ok(signer.map(|client| (client, key.secret)))
}

/// Sets the S3 secret of a client. The secret is stored with the client's current key, and is
/// valid only while the client has that key.
pub fn set_s3_key(tx: &mut Transaction<'_>, key: &S3Key) -> Result<(), RequestError> {
    let name = Name::parse("client", &key.client)?;
    let client = tx.state.register.clients.get(&name).ok_or_else(|| client_not_found(&name))?;
    let key = S3Key { client_key: client.key.to_vec().into(), ..key.clone() };
    S3_KEYS.put(tx, &name, &key);
    s3_keys_mut(tx).insert(name, S3KeyHash::of(&key));
    Ok(())
}

pub fn revoke_s3_key(tx: &mut Transaction<'_>, client: &Name) {
    S3_KEYS.delete(tx, client);
    s3_keys_mut(tx).remove(client);
}

pub fn revoke_all_s3_keys(tx: &mut Transaction<'_>) {
    let all = tx.state.register.s3_keys.clone();
    all.keys().for_each(|client| revoke_s3_key(tx, client));
}

fn s3_keys_mut<'a>(tx: &'a mut Transaction<'_>) -> &'a mut BTreeMap<Name, S3KeyHash> {
    Arc::make_mut(&mut Arc::make_mut(&mut tx.state.register).s3_keys)
}
