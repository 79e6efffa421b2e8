//! Chooses the file of an earlier snapshot that is the basis of a part.

use std::collections::BTreeMap;

use crate::manifest::Manifest;

/// For each part of `new`, the position of the most similar part of `old`. That is one with the same
/// content, or else the same name, or else the only one whose name differs just in its numbers, as
/// `state-7.json` does from `state-12.json`.
pub fn similar_parts(new: &Manifest, old: &Manifest) -> Vec<Option<u32>> {
    let without_numbers = |name: &str| name.replace(|letter: char| letter.is_ascii_digit(), "");
    let mut by_digest = BTreeMap::new();
    let mut by_name = BTreeMap::new();
    let mut by_pattern = BTreeMap::new();
    for (position, part) in (0..).zip(&old.parts) {
        by_digest.insert(part.digest, position);
        by_name.insert(&part.name, position);
        let only = by_pattern.entry(without_numbers(&part.name));
        only.and_modify(|only| *only = None).or_insert(Some(position));
    }

    let parts = new.parts.iter().map(|part| {
        let same = by_digest.get(&part.digest).or_else(|| by_name.get(&part.name));
        same.copied().or_else(|| *by_pattern.get(&without_numbers(&part.name))?)
    });
    parts.collect()
}
