//! Counters: values that are decimal integers, and so also JSON documents.

/// The sum of a value and `by`. An absent value counts as 0. Whitespace around the digits is
/// ignored, because shells and editors add a newline.
pub fn add_to(value: Option<&[u8]>, by: i64) -> Result<i64, String> {
    let number = value.map_or(Some(0), parse).ok_or("the value is not an integer of 64 bits")?;
    number.checked_add(by).ok_or_else(|| format!("the sum of {number} and {by} exceeds 64 bits"))
}

fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_integers_are_incremented_and_a_sum_never_wraps() {
        assert_eq!(add_to(None, -3), Ok(-3));
        assert_eq!(add_to(Some(b" 41\n"), 1), Ok(42));
        for value in ["", "1.0", "1e3", "\"1\"", "0x1", "9223372036854775808"] {
            assert!(add_to(Some(value.as_bytes()), 0).is_err(), "{value:?}");
        }
        assert!(add_to(Some(b"1"), i64::MAX).is_err() && add_to(Some(b"-1"), i64::MIN).is_err());
    }
}
