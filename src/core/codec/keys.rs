//! Encoding of the keyring, and of the register that a joining node receives.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::DecodeError;
use crate::limits::{CLIENTS_MAX, CROSS_CERTIFICATES_MAX, KEYRING_BYTES_MAX, NODES_MAX};
use crate::proto::client_from;
use crate::proto::fields::count_nested;
use crate::proto::internal::v1::{ClientKey, JoinRegister};
use crate::types::{Grants, Keyring, Register, RegisteredClient};

const CROSS_CERTIFICATES_FIELD: u32 = 4;
const NODES_FIELD: u32 = 7;
const OPERATORS_FIELD: u32 = 2;

pub fn encode_keyring(keyring: &Keyring) -> Vec<u8> {
    keyring.encode_to_vec()
}

pub fn decode_keyring(bytes: &[u8]) -> Result<Keyring, DecodeError> {
    if bytes.len() > KEYRING_BYTES_MAX {
        return Err(DecodeError::malformed("keyring", format!("it has {} bytes", bytes.len())));
    }
    let lists = [(CROSS_CERTIFICATES_FIELD, CROSS_CERTIFICATES_MAX), (NODES_FIELD, NODES_MAX)];
    decode("keyring", bytes, &lists)
}

/// Encodes the part of a register that a node without state needs. Such a node has no records, so it
/// serves only operators.
pub fn encode_join_register(register: &Register) -> Vec<u8> {
    let clients = register.clients.values();
    let operators = clients.filter(|client| !client.disabled && client.require_operate().is_ok());
    let operators = operators.map(|client| ClientKey {
        name: client.name.to_string(),
        key: Bytes::copy_from_slice(&client.key),
    });
    let keyring = encode_keyring(&register.keyring).into();
    JoinRegister { keyring, operators: operators.collect() }.encode_to_vec()
}

pub fn decode_join_register(bytes: &[u8]) -> Result<Register, DecodeError> {
    let message: JoinRegister = decode("register", bytes, &[(OPERATORS_FIELD, 2 * CLIENTS_MAX)])?;
    let keyring = Arc::new(decode_keyring(&message.keyring)?);
    let mut register = Register { keyring, ..Register::default() };
    for ClientKey { name, key } in message.operators {
        let name = client_from(&name)?;
        let key = <[u8; 32]>::try_from(&key[..])
            .map_err(|_| DecodeError::malformed("register", "a key does not have 32 bytes"))?;
        let grants = Grants { operate: true, ..Grants::default() };
        let client = RegisteredClient { name: name.clone(), key, grants, disabled: false };
        register.clients.insert(name, Arc::new(client));
    }
    Ok(register)
}

/// `lists`: the number of each repeated field, and its maximum length.
fn decode<M: Message + Default>(
    what: &'static str,
    bytes: &[u8],
    lists: &[(u32, usize)],
) -> Result<M, DecodeError> {
    let malformed = |problem: String| DecodeError::malformed(what, problem);
    for (field, items_max) in lists {
        if count_nested(bytes, &[], *field, *items_max).map_err(malformed)? > *items_max {
            return Err(malformed(format!("a list has more than {items_max} items")));
        }
    }
    M::decode(bytes).map_err(|error| malformed(error.to_string()))
}

#[cfg(test)]
mod fuzz {
    use ratoon_fuzz::{Target, Verdict, bounded};

    use super::*;
    use crate::types::NodeId;

    #[test]
    fn registers_of_joining_nodes() {
        let client = RegisteredClient::first([2; 32]);
        let register = Register {
            keyring: Arc::new(Keyring::of_node((NodeId(1), [1; 32]))),
            clients: [(client.name.clone(), Arc::new(client))].into(),
        };
        Target::new("register", vec![("one", encode_join_register(&register))]).run(|input| {
            let decoded = bounded(input, || decode_join_register(input));
            if let Ok(register) = &decoded {
                assert_eq!(decode_join_register(&encode_join_register(register)), decoded);
            }
            Verdict::of(&decoded)
        });
    }
}
