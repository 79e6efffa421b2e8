//! Merges two versions of a JSON object field by field, by the rules that `diff.rs` has for records.
//!
//! Objects are merged at every depth. An array is one value, because positions do not identify its
//! elements. Fields keep the order of ours and their bytes, but the merged objects lose their
//! whitespace.

use std::collections::BTreeMap;

use ratoon_model::limits::JSON_DEPTH_MAX;
use ratoon_model::types::OnConflict;
use ratoon_store::json::{self, MEMBER_WORK_BYTES, Member};
use ratoon_store::transaction::work::WorkBytes;
use serde_json::value::RawValue;

/// Both sides have changed a field in different ways, or one of the values is no JSON object.
#[derive(PartialEq, Eq, Debug)]
pub struct Conflict;

/// Base, ours and theirs.
pub type Sides<T> = [T; 3];

/// The side whose value the merge takes.
pub fn choose<T>(
    [base, ours, theirs]: Sides<T>,
    on_conflict: OnConflict,
    is_equal: impl Fn(&T, &T) -> bool,
) -> Result<T, Conflict> {
    match on_conflict {
        _ if is_equal(&base, &theirs) || is_equal(&ours, &theirs) => Ok(ours),
        _ if is_equal(&base, &ours) => Ok(theirs),
        OnConflict::Ours => Ok(ours),
        OnConflict::Theirs => Ok(theirs),
        OnConflict::Refuse => Err(Conflict),
    }
}

/// Merges three versions of a JSON object. `on_conflict` decides conflicts in single fields. Adds
/// the bytes that it parses to `work_bytes`.
pub fn merge_fields(
    sides: Sides<&[u8]>,
    on_conflict: OnConflict,
    work_bytes: &WorkBytes,
) -> Result<String, Conflict> {
    let merger = Merger { on_conflict, work_bytes };
    let objects = sides.map(|bytes| match json::parse(bytes) {
        Ok(value) => merger.members(value, 0),
        Err(_not_json) => None,
    });
    let [Some(base), Some(ours), Some(theirs)] = objects else { return Err(Conflict) };
    merger.merge_objects([base, ours, theirs], 0)
}

struct Merger<'a> {
    on_conflict: OnConflict,
    work_bytes: &'a WorkBytes,
}

fn by_name<'a, 'v>(members: &'a [Member<'v>]) -> BTreeMap<&'a str, &'v RawValue> {
    members.iter().map(|(name, value)| (name.as_str(), *value)).collect()
}

impl Merger<'_> {
    /// The members of an object. None if the value is merged as a whole, because it is not an
    /// object or is nested too deeply.
    fn members<'v>(&self, value: &'v RawValue, depth: usize) -> Option<Vec<Member<'v>>> {
        if depth > JSON_DEPTH_MAX {
            return None;
        }
        // A name with half of a surrogate pair is valid JSON, but no string.
        let members = json::members(value).unwrap_or(None)?;
        self.work_bytes.add(value.get().len() + members.len() * MEMBER_WORK_BYTES);
        Some(members)
    }

    fn merge_objects(
        &self,
        sides: Sides<Vec<Member<'_>>>,
        depth: usize,
    ) -> Result<String, Conflict> {
        let fields = sides.each_ref().map(|members| by_name(members));
        let [_, ours, theirs] = &sides;
        let added = theirs.iter().filter(|(name, _)| !fields[1].contains_key(name.as_str()));
        let mut merged = Vec::new();
        for (name, _) in ours.iter().chain(added) {
            let values = fields.each_ref().map(|side| side.get(name.as_str()).copied());
            if let Some(value) = self.merge_values(values, depth + 1)? {
                merged.push(format!("{}:{value}", serde_json::Value::from(name.as_str())));
            }
        }
        Ok(format!("{{{}}}", merged.join(",")))
    }

    /// Merges the values of one field. Returns None if the field is absent from the result.
    fn merge_values(
        &self,
        sides: Sides<Option<&RawValue>>,
        depth: usize,
    ) -> Result<Option<String>, Conflict> {
        let texts = sides.map(|value| value.map(RawValue::get));
        if let Ok(text) = choose(texts, OnConflict::Refuse, Option::eq) {
            return Ok(text.map(str::to_owned));
        }
        if let [Some(base), Some(ours), Some(theirs)] =
            sides.map(|value| self.members(value?, depth))
        {
            return self.merge_objects([base, ours, theirs], depth).map(Some);
        }
        let is_equal = |one: &Option<&str>, other: &Option<&str>| match one.zip(*other) {
            Some((one, other)) => tokens(one).eq(tokens(other)),
            None => one == other,
        };
        Ok(choose(texts, self.on_conflict, is_equal)?.map(str::to_owned))
    }
}

/// The bytes of valid JSON without the whitespace between its tokens.
fn tokens(text: &str) -> impl Iterator<Item = u8> {
    let mut is_in_string = false;
    let mut is_escaped = false;
    text.bytes().filter(move |byte| {
        if *byte == b'"' && !is_escaped {
            is_in_string = !is_in_string;
        }
        is_escaped = *byte == b'\\' && !is_escaped;
        is_in_string || !byte.is_ascii_whitespace()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sides are separated by `|`, and have `'` for `"`.
    fn merged(sides: &str, on_conflict: OnConflict) -> Result<String, Conflict> {
        let sides = sides.replace('\'', "\"");
        let sides: Vec<_> = sides.split('|').map(str::as_bytes).collect();
        let merged =
            merge_fields([sides[0], sides[1], sides[2]], on_conflict, &WorkBytes::default())?;
        Ok(merged.replace('"', "'"))
    }

    #[test]
    fn changes_to_different_fields_are_merged_at_every_depth() {
        for (sides, expected) in [
            ("{'a':1,'b':1}|{'a':2,'b':1}|{'a':1,'b':2}", "{'a':2,'b':2}"),
            ("{'a':1,'b':1}|{'b':1,'c':null}|{'a':1,'d':1.10}", "{'c':null,'d':1.10}"),
            ("{'o':{'x':1,'y':1}}|{'o':{'x':2,'y':1}}|{'o':{'y':2,'x':1}}", "{'o':{'x':2,'y':2}}"),
            ("{'l':[1,2]}|{'l':[ 1, 2 ]}|{'l':[3]}", "{'l':[3]}"),
        ] {
            assert_eq!(merged(sides, OnConflict::Refuse).as_deref(), Ok(expected), "{sides}");
        }
    }

    #[test]
    fn different_changes_to_one_field_conflict_and_so_does_what_is_no_object() {
        for sides in [
            "{'a':1}|{'a':2}|{'a':3}",
            "{'a':1}|{}|{'a':3}",
            "{'a':{'x':1}}|{'a':{'x':2}}|{}",
            "{'l':[1,2]}|{'l':[0,2]}|{'l':[1,0]}",
            "{'s':'a b'}|{'s':'ab'}|{'s':'c'}",
            "null|{'a':1}|{'b':1}",
            "{}|{'a':1}|no json",
        ] {
            assert_eq!(merged(sides, OnConflict::Refuse), Err(Conflict), "{sides}");
        }
    }

    #[test]
    fn a_chosen_side_decides_only_the_fields_in_conflict() {
        let sides =
            "{'name':1,'price':1,'x':1}|{'name':1,'price':2,'x':2}|{'name':3,'price':1,'x':3}";
        assert_eq!(merged(sides, OnConflict::Theirs).as_deref(), Ok("{'name':3,'price':2,'x':3}"));
        assert_eq!(merged(sides, OnConflict::Ours).as_deref(), Ok("{'name':3,'price':2,'x':2}"));
    }
}
