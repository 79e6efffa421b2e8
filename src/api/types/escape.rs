//! Writes bytes as one line of text, and keys so that they can be typed again.
//!
//! Printable text stays as it is, including `\`. Every other byte becomes `\xNN`, and so does a `\`
//! that starts what looks like such an escape. In keys, so does what a shell or a command line would
//! take for something else: a leading `-`, and spaces at the ends.

use std::fmt::Write as _;

/// A key as one line of text that can be typed, and from which [`unescape`] restores the same bytes.
pub fn escape(key: &[u8]) -> String {
    let is_typed = |c, at| match c {
        '-' => at > 0 || key.len() == 1,
        ' ' => at > 0 && at + 1 < key.len(),
        _ => true,
    };
    escape_unless(key, is_typed)
}

/// A value as one line of text, from which [`unescape`] restores the same bytes.
pub fn printable(value: &[u8]) -> String {
    escape_unless(value, |_, _| true)
}

/// Escapes bytes, except for the printable characters that `is_allowed` accepts. It gets each
/// character with its position.
fn escape_unless(bytes: &[u8], is_allowed: impl Fn(char, usize) -> bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    let mut at = 0;
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            let end = at + c.len_utf8();
            if is_plain(c, &bytes[at..]) && is_allowed(c, at) {
                text.push(c);
            } else {
                push_hex(&mut text, &bytes[at..end]);
            }
            at = end;
        }
        push_hex(&mut text, chunk.invalid());
        at += chunk.invalid().len();
    }
    text
}

/// The bytes that a text stands for: each `\xNN` is a byte, everything else stays as it is.
pub fn unescape(text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, after)) = rest.split_first() {
        match escaped_byte(rest) {
            Some(byte) => {
                bytes.push(byte);
                rest = &rest[ESCAPE_BYTES..];
            }
            None => {
                bytes.push(first);
                rest = after;
            }
        }
    }
    bytes
}

/// Length of `\xNN`.
const ESCAPE_BYTES: usize = 4;

/// Whether a character, with which `rest` begins, is printed unchanged.
fn is_plain(c: char, rest: &[u8]) -> bool {
    match c {
        '\\' => escaped_byte(rest).is_none(),
        ' '..='~' => true,
        c => is_printable(c),
    }
}

/// Whether a character is printable: not a control character, an invisible one, or a space other
/// than ` `.
fn is_printable(c: char) -> bool {
    // `str::escape_debug` escapes these. It also escapes a combining character at the start, so
    // the character must follow another one.
    let mut after_letter = [b'a'; 5];
    let length = c.encode_utf8(&mut after_letter[1..]).len();
    str::from_utf8(&after_letter[..=length]).is_ok_and(|text| text.escape_debug().eq(text.chars()))
}

fn escaped_byte(text: &[u8]) -> Option<u8> {
    let [b'\\', b'x', high, low, ..] = text else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(*high)? << 4 | digit(*low)?).ok()
}

fn push_hex(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a String cannot fail.
        let _ = write!(text, "\\x{byte:02x}");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn printable_text_is_unchanged_and_other_bytes_are_escaped() {
        let unchanged = [
            "a b",
            "a\\b",
            "a\\\\b",
            "C:\\xyz",
            "-",
            "a-b",
            "grün/a b",
            "हिन्दी",
            "e\u{301}",
            "\"'$",
        ];
        for text in unchanged {
            assert_eq!(escape(text.as_bytes()), text);
        }
        let escaped: [(&[u8], &str); 9] = [
            (b"a\tb\n\xff\\", "a\\x09b\\x0a\\xff\\"),
            (b"a\0b", "a\\x00b"),
            (b"\\x41", "\\x5cx41"),
            (b"\\\\xFF", "\\\\x5cxFF"),
            (b"--json", "\\x2d-json"),
            (b" a ", "\\x20a\\x20"),
            (b" ", "\\x20"),
            ("a\u{200b}b\u{202e}".as_bytes(), "a\\xe2\\x80\\x8bb\\xe2\\x80\\xae"),
            (b"\xc3(", "\\xc3("),
        ];
        for (bytes, text) in escaped {
            assert_eq!(escape(bytes), text);
            assert_eq!(unescape(text.as_bytes()), bytes);
        }
    }

    #[test]
    fn a_printable_value_is_unchanged() {
        for text in ["-5", " a ", "--json", ""] {
            assert_eq!(printable(text.as_bytes()), text);
        }
        assert_eq!(printable(b"-\n\\x41"), "-\\x0a\\x5cx41");
    }

    #[test]
    fn text_that_is_no_escape_stands_for_itself() {
        for text in ["\\", "\\x", "\\x4", "\\xg1", "\\n", "\\\\", "\\x+1"] {
            assert_eq!(unescape(text.as_bytes()), text.as_bytes());
        }
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..12),
            "[\\\\x4a -]{0,10}".prop_map(String::into_bytes),
            any::<String>().prop_map(String::into_bytes),
        ]
    }

    proptest! {
        #[test]
        fn every_key_can_be_typed_as_it_is_printed(key in bytes()) {
            let text = escape(&key);
            prop_assert!(!text.chars().any(char::is_control), "{text:?}");
            prop_assert!(!text.starts_with([' ', '\u{a0}']) && !text.ends_with(' '), "{text:?}");
            prop_assert_eq!(unescape(text.as_bytes()), key);
        }
    }
}
