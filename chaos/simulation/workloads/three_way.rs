//! The three-way merge rule for one key, written independently of the code that it checks.

use ratoon_model::types::OnConflict;

/// Merges the values of one key; `None` if they conflict.
pub fn three_way<V: PartialEq>([base, ours, theirs]: [V; 3], side: OnConflict) -> Option<V> {
    match side {
        _ if theirs == base || theirs == ours => Some(ours),
        _ if ours == base => Some(theirs),
        OnConflict::Ours => Some(ours),
        OnConflict::Theirs => Some(theirs),
        OnConflict::Refuse => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_different_changes_of_both_sides_need_a_choice() {
        for (sides, expected) in [([1, 2, 1], 2), ([1, 1, 2], 2), ([1, 2, 2], 2)] {
            assert_eq!(three_way(sides, OnConflict::Refuse), Some(expected));
        }
        let sides = [OnConflict::Refuse, OnConflict::Ours, OnConflict::Theirs];
        assert_eq!(sides.map(|side| three_way([1, 2, 3], side)), [None, Some(2), Some(3)]);
    }
}
