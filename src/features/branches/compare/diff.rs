//! Lists the records that differ between two *read views*, in key order. A read view is the content
//! of a collection at one revision.
//!
//! `diff_candidates.rs` finds the keys that may differ, and this file looks each of them up on both
//! sides. So the cost depends on how much was written, and not on the size of the collection.
//!
//! The two sides are called *ours* and *theirs*. For a merge, ours is the target. A merge has a third
//! side, the *base*: see `branch.rs`. As in git:
//!
//! | base | ours | theirs | result |
//! |---|---|---|---|
//! | A | any | A | no difference: only ours may have changed the key |
//! | A | B | B | no difference if both made the same change |
//! | A | A | B | a difference |
//! | A | B | C | a *conflict*, unless the rules of the merge resolve it |
//!
//! An increment is the same change only as itself. If each side takes 1 from 10, both have 9, but
//! the sum of their changes is 8. So equal values are a conflict if an increment has computed one
//! of them, and not the other.

use std::collections::BTreeMap;

use bytes::Bytes;
use ratoon_api::files::{FILE_TYPE, File};
use ratoon_model::kv::View;
use ratoon_model::types::{KeyBounds, MergeRules, OnConflict, Resolution};
use ratoon_store::error::StateError;
use ratoon_store::read::lookup::{Lookup, Value};
use ratoon_store::read::merge_iterator::ScanBudget;
use ratoon_store::read::read_view::ReadView;
use ratoon_store::transaction::work::WorkBytes;

use super::diff_candidates::Candidates;
use super::fields::{Conflict, choose, merge_fields};

pub struct Difference {
    pub key: Bytes,
    pub ours: Option<Value>,
    /// The value on their side, or the result of a merge by field.
    pub theirs: Option<Value>,
    pub is_conflict: bool,
}

/// The side that the rules of a merge take in a conflict.
#[derive(Clone, Copy, Default)]
pub struct Choice {
    pub side: OnConflict,
    /// The position of the resolution that says so, if there is one.
    pub resolution: Option<u32>,
}

/// The first differences that fit a budget.
pub struct Page {
    pub differences: Vec<Difference>,
    /// One for each conflict that the rules have resolved.
    pub choices: Vec<Choice>,
    /// The key at which to continue. None: this is the last page.
    pub next_key: Option<Bytes>,
    pub spent: ScanBudget,
    /// The cost of loading range deletions, which `spent` does not include.
    pub range_bytes: u64,
}

/// The rules of a merge for one collection.
#[derive(Default)]
pub struct Resolver {
    otherwise: Choice,
    by_key: BTreeMap<Bytes, Choice>,
    by_field: bool,
}

impl Choice {
    /// The choice for conflicts that no resolution names.
    pub fn default_of(rules: &MergeRules) -> Choice {
        Choice { side: rules.on_conflict(), resolution: None }
    }

    pub fn of_resolutions(rules: &MergeRules) -> impl Iterator<Item = (&Resolution, Choice)> {
        let choice = |rule: &Resolution, at| Choice { side: rule.take(), resolution: Some(at) };
        rules.resolutions.iter().zip(0..).map(move |(rule, at)| (rule, choice(rule, at)))
    }
}

impl Resolver {
    /// `target` is the name of the collection, without its namespace.
    pub fn new(rules: &MergeRules, target: &str) -> Resolver {
        // A resolution that names the collection comes last, and replaces a resolution that does
        // not.
        let of =
            |name| Choice::of_resolutions(rules).filter(move |(rule, _)| rule.collection == name);
        let by_key = of("").chain(of(target)).map(|(rule, choice)| (rule.key.clone(), choice));
        Resolver {
            otherwise: Choice::default_of(rules),
            by_key: by_key.collect(),
            by_field: rules.by_field,
        }
    }

    fn choice(&self, key: &Bytes) -> Choice {
        self.by_key.get(key).copied().unwrap_or(self.otherwise)
    }

    /// The value of a key that both sides have changed, and the choice if it has needed one.
    fn resolve(
        &self,
        key: &Bytes,
        sides: [&Option<Value>; 3],
        work_bytes: &WorkBytes,
    ) -> Result<(Option<Value>, Option<Choice>), Conflict> {
        let choice = self.choice(key);
        if self.by_field
            && let [Some(base), Some(ours), Some(theirs)] = sides
        {
            let merge = |side| merge_documents([base, ours, theirs], side, work_bytes);
            if let Ok(merged) = merge(OnConflict::Refuse) {
                return Ok((Some(merged), None));
            }
            if choice.side != OnConflict::Refuse
                && let Ok(merged) = merge(choice.side)
            {
                return Ok((Some(merged), Some(choice)));
            }
        }
        let chosen = choose(sides, choice.side, |one, other| is_same(one, other))?;
        Ok((chosen.clone(), Some(choice)))
    }
}

fn merge_documents(
    sides: [&Value; 3],
    side: OnConflict,
    work_bytes: &WorkBytes,
) -> Result<Value, Conflict> {
    if sides.iter().any(|value| value.content_type == FILE_TYPE) {
        return Err(Conflict);
    }
    Ok(Value {
        expires: choose(sides.map(|value| value.expires), side, Option::eq)?,
        content_type: choose(sides.map(|value| &value.content_type), side, |one, other| {
            one == other
        })?
        .clone(),
        bytes: merge_fields(sides.map(|value| &value.bytes[..]), side, work_bytes)?.into(),
        ..Value::default()
    })
}

/// The sides of a diff.
pub struct Comparison {
    pub ours: ReadView,
    pub theirs: ReadView,
    pub base: Option<ReadView>,
    pub resolver: Resolver,
    /// The base, ours and theirs without the records that reads hide, if the views above have them.
    pub shown: Option<[ReadView; 3]>,
}

impl Comparison {
    pub fn lookup<'a>(&self, view: &'a dyn View) -> Lookup<'a> {
        Lookup::across(view, [&self.ours, &self.theirs].into_iter().chain(&self.base))
    }

    /// Returns the first differences within `bounds` that fit the budget. The first key is always
    /// compared, so that every page makes progress.
    pub fn page(
        &self,
        view: &dyn View,
        bounds: &KeyBounds,
        budget: ScanBudget,
    ) -> Result<Page, StateError> {
        let earlier = self.base.as_ref().unwrap_or(&self.ours);
        let Candidates { keys, end, rows, range_bytes } =
            Candidates::find(view, [earlier, &self.theirs], &bounds.start, budget)?;
        let mut next_key = end.filter(|end| bounds.contains(end));
        let end = next_key.clone();
        let is_in_page =
            |key: &Bytes| bounds.contains(key) && end.as_ref().is_none_or(|end| key < end);

        let mut lookup = self.lookup(view);
        let work_bytes = WorkBytes::default();
        let mut differences = Vec::new();
        let mut choices = Vec::new();
        for (position, key) in keys.into_iter().take_while(is_in_page).enumerate() {
            let (difference, choice) = self.at(&mut lookup, &key, &work_bytes)?;
            let spent_bytes = work_bytes.get() as u64;
            let is_over_budget = position >= budget.rows || spent_bytes > budget.bytes;
            if position > 0 && is_over_budget {
                next_key = Some(key);
                break;
            }
            differences.extend(difference);
            choices.extend(choice);
        }

        Ok(Page {
            differences,
            choices,
            next_key,
            spent: ScanBudget { rows, bytes: work_bytes.get() as u64 },
            range_bytes: range_bytes + lookup.range_bytes,
        })
    }

    /// Compares one key. Adds to `work_bytes` what it reads and parses.
    pub fn at(
        &self,
        lookup: &mut Lookup<'_>,
        key: &Bytes,
        work_bytes: &WorkBytes,
    ) -> Result<(Option<Difference>, Option<Choice>), StateError> {
        let mut ours = lookup.value(&self.ours, key)?;
        let mut theirs = lookup.value(&self.theirs, key)?;
        let mut base = self.base.as_ref().map(|base| lookup.value(base, key)).transpose()?;
        let values = ours.iter().chain(&theirs).chain(base.iter().flatten());
        let read = 3 * key.len() + values.map(Value::size).sum::<usize>();
        work_bytes.add(read);

        // A hidden record is merged like any other, because it returns if the clock is corrected.
        // But if both sides have changed the key, it counts as absent.
        if let (Some(views), Some(base)) = (&self.shown, &mut base)
            && !is_same(base, &ours)
            && !is_same(base, &theirs)
        {
            for (view, side) in views.iter().zip([base, &mut ours, &mut theirs]) {
                side.take_if(|value| value.expires.is_some_and(|end| view.has_expired(end)));
            }
        }

        let (theirs, is_conflict, choice) = match &base {
            Some(base) if is_same(base, &theirs) => return Ok((None, None)),
            Some(_) if is_equal_by_chance(&ours, &theirs) => match self.resolver.choice(key) {
                Choice { side: OnConflict::Refuse, .. } => (theirs, true, None),
                choice => return Ok((None, Some(choice))),
            },
            _ if is_same(&ours, &theirs) => return Ok((None, None)),
            Some(base) if !is_same(base, &ours) => {
                match self.resolver.resolve(key, [base, &ours, &theirs], work_bytes) {
                    Ok((resolved, choice)) if is_same(&resolved, &ours) => {
                        return Ok((None, choice));
                    }
                    Ok((resolved, choice)) => (resolved, false, choice),
                    Err(Conflict) => (theirs, true, None),
                }
            }
            _ => (theirs, false, None),
        };
        Ok((Some(Difference { key: key.clone(), ours, theirs, is_conflict }), choice))
    }
}

/// Whether two values count as equal. A clone of an earlier revision postpones the expiry of the
/// records that it inherits. So two expiry times of the same version may differ without a change.
fn is_same(one: &Option<Value>, other: &Option<Value>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one == other };
    let is_shifted = one.version == other.version && one.expires.and(other.expires).is_some();
    (one.bytes == other.bytes || are_equal_files(one, other))
        && one.content_type == other.content_type
        && (one.expires == other.expires || is_shifted)
}

/// Whether two values are equal, although an increment has computed only one of them, or each was
/// computed by another one.
fn is_equal_by_chance(one: &Option<Value>, other: &Option<Value>) -> bool {
    let increment = |side: &Option<Value>| side.as_ref().and_then(|value| value.increment);
    increment(one) != increment(other) && is_same(one, other)
}

fn are_equal_files(one: &Value, other: &Value) -> bool {
    let file = |value: &Value| (value.content_type == FILE_TYPE).then(|| File::parse(&value.bytes));
    matches!((file(one), file(other)), (Some(Ok(one)), Some(Ok(other))) if one.is_equal_to(&other))
}
