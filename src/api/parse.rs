//! Parsers for what people type, in arguments, URLs, S3 keys and settings: sizes, durations and points in
//! time. An error is a sentence that describes the expected syntax.
//!
//! The syntax alone determines the kind of a revision: digits are a log index, a leading `-` is a
//! duration before now, text with a `T` or a `:` is a time, and everything else is a tag.

use std::path::Path;
use std::time::Duration;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::types::{Failure, Name, Revision};
use crate::v1::replacement::RemovedMax;

/// Whether a path begins like a URL, with any scheme. One slash suffices, because libraries for paths turn
/// `s3://bucket` into `s3:/bucket`.
pub fn is_url(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let Some((scheme, _)) = text.split_once(":/") else { return false };
    scheme.starts_with(|first: char| first.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

/// Refuses a URL where only a local path works. The file system would mistake `s3://bucket` for a
/// directory `s3:`.
pub fn require_local(path: &Path) -> Result<(), String> {
    if is_url(path) {
        return Err(
            "expected a local path, not a URL; if this is a path, begin it with ./".to_owned()
        );
    }
    Ok(())
}

/// A size with a unit: `500000`, `64KiB`, `20MiB`, `1GiB`, `10MB`; a trailing `/s` is allowed.
pub fn byte_count(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a size; write for example 20MiB, 500KB or 1000000");
    let plain = text.trim().strip_suffix("/s").unwrap_or(text.trim());
    let digits = plain.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = plain.split_at(digits);
    let number: u64 = number.parse().map_err(|_| wrong())?;
    let factor: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" => 1_000,
        "m" | "mb" => 1_000_000,
        "g" | "gb" => 1_000_000_000,
        "t" | "tb" => 1_000_000_000_000,
        "kib" => 1 << 10,
        "mib" => 1 << 20,
        "gib" => 1 << 30,
        "tib" => 1 << 40,
        _ => return Err(wrong()),
    };
    number.checked_mul(factor).ok_or_else(wrong)
}

/// A duration of at least one millisecond: `30s`, `1h`, `2m 30s`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration =
        sum_of_terms(text).map_err(|error| format!("{error}; write for example 30s, 10m or 1h"))?;
    match duration.as_millis() {
        0 => Err("the duration is zero; write for example 30s".to_owned()),
        _ => Ok(duration),
    }
}

/// A duration that may be zero: `0s`.
pub fn duration_or_none(text: &str) -> Result<Duration, String> {
    sum_of_terms(text).map_err(|error| format!("{error}; write for example 30s, 10m, 1h or 0s"))
}

fn sum_of_terms(text: &str) -> Result<Duration, humantime::DurationError> {
    let sum = terms(text)?.into_iter().try_fold(Duration::ZERO, Duration::checked_add);
    sum.ok_or(humantime::DurationError::NumberOverflow)
}

/// Parses each term of `2m 30s` separately. humantime 2.4 panics if fractions of a second carry into a
/// sum that overflows, which cannot happen within one term.
fn terms(text: &str) -> Result<Vec<Duration>, humantime::DurationError> {
    let mut terms = Vec::new();
    let mut rest = text;
    loop {
        let from_unit = rest.trim_start_matches(|c: char| !c.is_alphabetic());
        if from_unit.is_empty() && rest != text {
            // humantime accepts a lone `0`, but after another term it needs a unit, too.
            return Err(humantime::DurationError::InvalidCharacter(text.len() - rest.len()));
        }
        let following = from_unit.trim_start_matches(|c: char| !c.is_ascii_digit());
        terms.push(humantime::parse_duration(&rest[..rest.len() - following.len()])?);
        if following.is_empty() {
            return Ok(terms);
        }
        rest = following;
    }
}

/// An age of at least one millisecond. All ages that are too large to count mean the same: before any history.
fn age_ms(text: &str) -> Option<u64> {
    let age = terms(text).ok()?.into_iter().fold(Duration::ZERO, Duration::saturating_add);
    Some(milliseconds(age)).filter(|age_ms| *age_ms > 0)
}

/// Converts a duration for a format. Drops a fraction of a millisecond, and saturates.
pub const fn milliseconds(duration: Duration) -> u64 {
    duration.as_secs().saturating_mul(1_000).saturating_add(duration.subsec_millis() as u64)
}

/// Parses `[@]REVISION`.
pub fn bare_revision(text: &str) -> Result<Revision, String> {
    revision(text.strip_prefix('@').unwrap_or(text))
}

/// Parses the text after the `@`.
pub fn revision(text: &str) -> Result<Revision, String> {
    let wrong = |problem: &str| {
        Err(format!(
            "@{text} {problem}; write @INDEX, a time like @2026-01-31T12:00:00Z, @-10m, or @TAG"
        ))
    };
    if text.is_empty() {
        return wrong("is empty");
    }

    if let Some(ago) = text.strip_prefix('-') {
        return match age_ms(ago) {
            Some(age_ms) => Ok(Revision::Ago(age_ms)),
            None => wrong("is not a duration"),
        };
    }
    if let Some(age) = text.strip_prefix("within=") {
        return duration(age).map(|age| Revision::Within(milliseconds(age)));
    }
    if let Some(index) = text.strip_prefix("source=") {
        return index.parse().map(Revision::SourceIndex).or_else(|_| wrong("has no log index"));
    }

    if is_index(text) {
        return match text.parse() {
            Ok(0) | Err(_) => wrong("is not a log index"),
            Ok(index) => Ok(Revision::Index(index)),
        };
    }
    if text.contains(['T', ':']) {
        return match time(text) {
            Ok(time) => Ok(Revision::Time(time)),
            Err(_) => wrong("is not a time"),
        };
    }

    match Name::parse("tag", text) {
        Ok(tag) => Ok(Revision::Tag(tag)),
        Err(_) => wrong("is neither a revision nor the name of a tag"),
    }
}

fn is_index(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses the name of a tag. Rejects names that an address would read as a log index.
pub fn tag(text: &str) -> Result<Name, String> {
    if !text.is_empty() && is_index(text) {
        return Err(format!("@{text} would mean a log index; use a tag name with a letter in it"));
    }
    Name::parse("tag", text).map_err(explain)
}

/// Parses an RFC 3339 time with `Z` or an offset to ms since 1970.
pub fn time(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a time; write for example 2026-01-31T12:00:00Z");
    let time = OffsetDateTime::parse(text, &Rfc3339).map_err(|_| wrong())?;
    u64::try_from(time.unix_timestamp_nanos() / 1_000_000).map_err(|_| wrong())
}

/// The message and the hint of a failure, as the error of a parser.
pub fn explain(failure: Failure) -> String {
    if failure.hint.is_empty() {
        failure.message
    } else {
        format!("{}; {}", failure.message, failure.hint)
    }
}

/// Rejects TOML with too many opening brackets. Call it before parsing: while the crate `toml`
/// recovers from errors, it ignores its limit on nesting, and can overflow the stack.
pub fn require_shallow_toml(text: &str) -> Result<(), String> {
    const BRACKETS_MAX: usize = 128;
    match text.matches(['{', '[']).count() {
        ..=BRACKETS_MAX => Ok(()),
        count => Err(format!("it has {count} opening brackets, the limit is {BRACKETS_MAX}")),
    }
}

/// A number of records, absolute or in percent.
pub fn removed_max(text: &str) -> Result<RemovedMax, String> {
    let wrong = || format!("{text:?} is neither a number nor a percentage; write for example 5%");
    match text.strip_suffix('%') {
        None => text.parse().map(RemovedMax::Records).map_err(|_| wrong()),
        Some(percent) => match percent.trim().parse::<f64>() {
            Ok(percent @ 0.0..=100.0) => {
                Ok(RemovedMax::PartsPerMillion((percent * 10_000.0).round() as u32))
            }
            _ => Err(wrong()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_the_sum_of_its_terms_unless_that_overflows() {
        for text in ["150s", "2m30s", " 2 min 30 s ", "2.5m", "149s 999ms 1000µs"] {
            assert_eq!(duration(text), Ok(Duration::from_secs(150)), "{text}");
        }
        for carry in ["1s", "1000ms", "0.5s 0.5s", "1000000000ns"] {
            let text = format!("{}s{carry}", u64::MAX);
            assert!(duration(&text).is_err() && duration_or_none(&text).is_err(), "{text}");
        }
        for text in ["", "s", "5", "2m 30", "2m0", "2m-30s", "2m.5s"] {
            assert!(duration_or_none(text).is_err(), "{text:?} was accepted");
        }
    }

    fn at(text: &str) -> Revision {
        revision(text).unwrap()
    }

    #[test]
    fn the_syntax_of_a_revision_determines_its_kind() {
        let tag = |text: &str| Revision::Tag(Name::parse("tag", text).unwrap());
        assert_eq!(at("7"), Revision::Index(7));
        assert_eq!(at("007"), Revision::Index(7));
        assert_eq!(at("-10m"), Revision::Ago(600_000));
        assert_eq!(at("-1h 30m"), Revision::Ago(5_400_000));
        assert_eq!(at("1970-01-01T00:00:01Z"), Revision::Time(1_000));
        assert_eq!(at("1970-01-01T00:00:01.5Z"), Revision::Time(1_500));
        assert_eq!(at("1970-01-01T01:00:01+01:00"), Revision::Time(1_000));
        assert_eq!(at("1970-01-01T00:00:01-00:30"), Revision::Time(1_801_000));
        // Everything else is a tag.
        for text in ["v1", "10m", "2026-01-31", "7a", "1e9", "before-import", "2026.1"] {
            assert_eq!(at(text), tag(text));
        }
    }

    #[test]
    fn a_tag_that_an_address_could_not_name_is_refused() {
        assert!(tag("123").unwrap_err().contains("index"));
        assert!(tag("").is_err() && tag("A").is_err());
        assert_eq!(tag("v1").unwrap().as_str(), "v1");
    }
}
