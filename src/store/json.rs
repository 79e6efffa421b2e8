//! Splits JSON objects into their members, whose values keep their bytes. Numbers are never parsed and
//! formatted again, because releases of a library may format them differently.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

/// The work charged for merging one member, which takes about as long as parsing this many bytes.
pub const MEMBER_WORK_BYTES: usize = 512;

pub fn parse(bytes: &[u8]) -> Result<&RawValue, String> {
    serde_json::from_slice(bytes).map_err(|error| error.to_string())
}

/// The unescaped name of a member, and its value.
pub type Member<'a> = (String, &'a RawValue);

/// The members of an object, in order; None if the value is not an object. If a name occurs twice,
/// the last value replaces the first.
pub fn members(value: &RawValue) -> Result<Option<Vec<Member<'_>>>, String> {
    if !value.get().starts_with('{') {
        return Ok(None);
    }
    let object: Object<'_> =
        serde_json::from_str(value.get()).map_err(|error| error.to_string())?;
    Ok(Some(object.0))
}

struct Object<'a>(Vec<Member<'a>>);

impl<'de: 'a, 'a> serde::Deserialize<'de> for Object<'a> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl<'de> serde::de::Visitor<'de> for Visitor {
            type Value = Vec<Member<'de>>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: serde::de::MapAccess<'de>>(
                self,
                mut map: A,
            ) -> Result<Self::Value, A::Error> {
                let mut members: Vec<Member<'de>> = Vec::new();
                let mut positions = BTreeMap::new();
                while let Some((name, value)) = map.next_entry::<String, &'de RawValue>()? {
                    match positions.get(&name) {
                        Some(position) => {
                            let (_, known): &mut Member<'de> = &mut members[*position];
                            *known = value;
                        }
                        None => {
                            positions.insert(name.clone(), members.len());
                            members.push((name, value));
                        }
                    }
                }
                Ok(members)
            }
        }
        deserializer.deserialize_map(Visitor).map(Object)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn members_keep_their_order_and_their_bytes_and_a_repeated_name_its_last_value() {
        let object = parse(br#"{"b": 1.10, "\u0061": 2, "a": [ 3 ]}"#).unwrap();
        let found = members(object).unwrap().unwrap();
        let found: Vec<_> = found.iter().map(|(name, value)| (&**name, value.get())).collect();
        assert_eq!(found, [("b", "1.10"), ("a", "[ 3 ]")]);
        assert!(members(parse(b"[]").unwrap()).unwrap().is_none());
    }
}
