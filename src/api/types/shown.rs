//! Times, durations, sizes and URLs as people read them. Commands accept the times and durations that
//! are shown. No value panics, because another cluster may have chosen it.

use std::fmt;
use std::time::Duration;

use time::OffsetDateTime;

use crate::parse::milliseconds;

/// The last instant with a four-digit year, ms since 1970.
const LATEST_UNIX_MS: u64 = 253_402_300_799_999;

/// A time in ms since 1970, shown as `2026-01-31T12:00:00.250Z`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShownTime(pub u64);

impl fmt::Display for ShownTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unix_ms = self.0.min(LATEST_UNIX_MS);
        let time = OffsetDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed())
            .expect("times up to the year 9999 are valid");
        let (year, month, day) = time.to_calendar_date();
        let (hour, minute, second) = time.to_hms();
        let month = u8::from(month);
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")?;
        // Without its fraction, the time would be before the instant that it names.
        match unix_ms % 1000 {
            0 => f.write_str("Z"),
            ms => write!(f, ".{ms:03}Z"),
        }
    }
}

/// A number of bytes, shown as `512 B` or `12.30 MiB`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShownSize(pub u64);

impl fmt::Display for ShownSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
        match self.0.checked_ilog(1024).unwrap_or(0) {
            0 => write!(f, "{} B", self.0),
            power => write!(
                f,
                "{:.2} {}",
                self.0 as f64 / 1024_u64.pow(power) as f64,
                UNITS[power as usize]
            ),
        }
    }
}

/// A duration in ms, shown as `7d` or `1h30m`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShownDuration(pub Duration);

impl fmt::Display for ShownDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = milliseconds(self.0);
        if rest == 0 {
            return f.write_str("0s");
        }
        for (unit, unit_ms) in
            [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)]
        {
            if rest >= unit_ms {
                write!(f, "{}{unit}", rest / unit_ms)?;
                rest %= unit_ms;
            }
        }
        Ok(())
    }
}

/// A text, such as an error, in which no URL has credentials or a query. A query may hold a signature.
pub fn without_url_secrets(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        let end = after.find(|c: char| c.is_whitespace() || "'\"`".contains(c));
        let (url, later) = after.split_at(end.unwrap_or(after.len()));
        let url = without_credentials(url);
        let address = url.split_once('?').map_or(url, |(address, _query)| address);
        shown.extend([before, "://", address]);
        rest = later;
    }
    shown + rest
}

/// Takes a URL without its scheme. A URL parser would not do, because people paste secret keys
/// without encoding their slashes.
fn without_credentials(url: &str) -> &str {
    let Some((before, after)) = url.rsplit_once('@') else { return url };
    let Some((authority, _)) = before.split_once(['/', '?']) else { return after };
    match authority.rsplit_once(':') {
        Some((_, port)) if port.parse::<u16>().is_err() && !authority.ends_with(']') => after,
        // The `@` is in the path or the query.
        _ => authority.rfind('@').map_or(url, |at| &url[at + 1..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_lose_their_credentials_and_their_queries_and_nothing_else() {
        for (text, shown) in [
            ("GET http://me:SECRET@host:9000/a failed", "GET http://host:9000/a failed"),
            ("http://me:SECRET@host:9000/a@b", "http://host:9000/a@b"),
            ("'s3://KEY:SEC/RET@bucket/a' is wrong?", "'s3://bucket/a' is wrong?"),
            ("https://SECRET@a and https://b/c?sig=SECRET@x", "https://a and https://b/c"),
            ("s3://media/photos@v1/a", "s3://media/photos@v1/a"),
            ("http://[::1]/a@b, or a@b?", "http://[::1]/a@b, or a@b?"),
        ] {
            assert_eq!(without_url_secrets(text), shown);
        }
    }

    #[test]
    fn times_are_shown_in_utc_with_a_fraction_only_if_they_have_one() {
        assert_eq!(ShownTime(0).to_string(), "1970-01-01T00:00:00Z");
        assert_eq!(ShownTime(951_782_400_007).to_string(), "2000-02-29T00:00:00.007Z");
        assert_eq!(ShownTime(u64::MAX).to_string(), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn durations_are_shown_in_the_largest_units() {
        for (ms, shown) in [
            (0, "0s"),
            (7, "7ms"),
            (90_000, "1m30s"),
            (3_600_000, "1h"),
            (604_800_000, "7d"),
            (93_784_005, "1d2h3m4s5ms"),
        ] {
            assert_eq!(ShownDuration(Duration::from_millis(ms)).to_string(), shown);
        }
    }
}
