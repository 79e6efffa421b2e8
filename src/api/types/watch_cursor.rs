//! The cursor of a watch as text. HTTP, Python and the command line share this form, so each can
//! resume a watch of the others.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;

use super::{Code, Failure};

/// The fixed end of a cursor's text, by which a truncated cursor is recognized.
const SUFFIX: &str = ".0";

pub fn watch_cursor_text(cursor: &[u8]) -> String {
    BASE64URL_NOPAD.encode(cursor) + SUFFIX
}

/// Parses the text of a cursor. Rejects an empty cursor, with which a watch would begin now and
/// skip the changes that it was meant to return.
pub fn parse_watch_cursor(text: &str) -> Result<Bytes, Failure> {
    let encoded = text.strip_suffix(SUFFIX).unwrap_or_default();
    match BASE64URL_NOPAD.decode(encoded.as_bytes()) {
        Ok(cursor) if !cursor.is_empty() => Ok(cursor.into()),
        _ => Err(Failure::new(Code::CursorInvalid, "this is not the cursor of a watch")
            .hint("pass the cursor of an event unchanged")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_cursor_is_accepted() {
        let text = watch_cursor_text(b"position");
        assert_eq!(parse_watch_cursor(&text), Ok("position".into()));
        for length in 0..text.len() {
            assert!(parse_watch_cursor(&text[..length]).is_err());
        }
        assert!(parse_watch_cursor(&watch_cursor_text(b"")).is_err());
    }
}
