//! Flags that select a range of keys.

use std::ffi::OsString;

use clap::{ArgAction, Args};

use super::failure::CliError;
use super::parse;
use ratoon_api::types::KeyBounds;

#[derive(Debug, Args)]
#[command(next_help_heading = "Range of keys")]
pub struct RangeFlags {
    /// Only keys with this prefix.
    #[arg(long, conflicts_with = "range")]
    prefix: Option<OsString>,
    /// Only keys from FROM up to TO, exclusive; either may be empty.
    #[arg(long, num_args = 2, value_names = ["FROM", "TO"], action = ArgAction::Set)]
    range: Vec<OsString>,
    /// Keys are given in hexadecimal.
    #[arg(long)]
    pub key_hex: bool,
}

impl RangeFlags {
    /// The selected range of keys; `None` if no flag names a range.
    pub fn bounds(&self) -> Result<Option<KeyBounds>, CliError> {
        let bound = |text| parse::key_bound(text, self.key_hex);
        let bounds = match (&self.prefix, &self.range[..]) {
            (Some(prefix), _) => KeyBounds::of_prefix(bound(prefix)?),
            (None, [from, to]) => KeyBounds { start: bound(from)?, end: bound(to)? },
            (None, _) => return Ok(None),
        };
        // An unset variable in a script must not widen the range to all keys.
        if bounds == KeyBounds::default() {
            return Err(CliError::usage(
                "this range selects every key of the collection",
                "name a range, or omit the flag if you mean all keys",
            ));
        }
        Ok(Some(bounds))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: RangeFlags,
    }

    fn bounds(flags: &[&str]) -> Result<Option<KeyBounds>, CliError> {
        Line::try_parse_from([&["x"], flags].concat()).unwrap().flags.bounds()
    }

    #[test]
    fn all_spellings_of_a_range_select_the_same_keys() {
        let expected = Ok(Some(KeyBounds { start: "a".into(), end: "b".into() }));
        assert_eq!(bounds(&["--prefix", "a"]), expected);
        assert_eq!(bounds(&["--prefix", "61", "--key-hex"]), expected);
        assert_eq!(bounds(&["--range", "a", "b"]), expected);
    }

    #[test]
    fn all_keys_are_selected_only_by_omitting_the_flags() {
        assert_eq!(bounds(&[]), Ok(None));
        for flags in [&["--prefix", ""][..], &["--range", "", ""]] {
            assert!(bounds(flags).is_err(), "{flags:?}");
        }
    }
}
