//! Encoding of the keyring, and of the register that a joining node receives.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::DecodeError;
use crate::limits::CLIENTS_MAX;
use crate::proto::client_from;
use crate::proto::internal::v1::{ClientKey, JoinRegister};
use crate::proto::keyring::decode_with_lists;
use crate::types::{Grants, Register, RegisteredClient};

pub use crate::proto::keyring::{decode_keyring, encode_keyring};

const OPERATORS_FIELD: u32 = 2;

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
    let message: JoinRegister =
        decode_with_lists("register", bytes, &[(OPERATORS_FIELD, 2 * CLIENTS_MAX)])?;
    let keyring = Arc::new(decode_keyring(&message.keyring)?);
    let mut register = Register { keyring, ..Register::default() };
    for ClientKey { name, key } in message.operators {
        let name = client_from(&name)?;
        let key = <[u8; 32]>::try_from(&key[..])
            .map_err(|_| DecodeError::malformed("register", "a key does not have 32 bytes"))?;
        let grants = Grants { operate: true, ..Grants::default() };
        let client = RegisteredClient::new(name.clone(), key, grants);
        register.clients.insert(name, Arc::new(client));
    }
    Ok(register)
}

#[cfg(test)]
mod fuzz {
    use ratoon_fuzz::{Target, Verdict, bounded};

    use super::*;
    use crate::types::Keyring;
    use crate::types::NodeId;

    #[test]
    fn registers_of_joining_nodes() {
        let client = RegisteredClient::first([2; 32]);
        let register = Register {
            keyring: Arc::new(Keyring::of_node((NodeId(1), [1; 32]))),
            clients: [(client.name.clone(), Arc::new(client))].into(),
            ..Register::default()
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
