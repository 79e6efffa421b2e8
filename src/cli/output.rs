//! Output of commands: data to stdout, everything else to stderr. If stdout is closed, a command
//! dies by SIGPIPE, unless it only confirms a change.
//!
//! Much of the output was written by other clients or clusters. So all text is escaped here, and cannot
//! control the terminal. The content of records goes through `ContentWriter`.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use prost::Name;
use ratoon_api::rpc::Json;
use ratoon_api::types::without_url_secrets;
use serde_json::{Value, json};

use super::failure::CliError;
use super::progress;
use super::text::printable;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Output {
    /// Whether to print JSON documents instead of text.
    pub json: bool,
    /// The result only confirms a change, so the command succeeds even if it cannot be printed.
    pub is_confirmation: bool,
}

impl Output {
    pub fn new(json: bool) -> Self {
        Output { json, is_confirmation: false }
    }

    /// Prints the result of a command that is one call: its response with --json, otherwise `text`.
    pub fn response(&self, response: &impl Name, text: &str) -> Result<(), CliError> {
        self.result(document(response), text)
    }

    /// Prints the result of a command: `document` with --json, otherwise `text`.
    pub fn result(&self, document: Value, text: &str) -> Result<(), CliError> {
        let printed = if self.json { self.line(&document.to_string()) } else { self.line(text) };
        match printed {
            Err(error) if self.is_confirmation => {
                // A reader that has closed the pipe does not want the result.
                if error != CliError::output_closed() {
                    let warning = format!("the command was executed, but {error}");
                    self.stderr(&if self.json {
                        json!({"warning": warning, "result": document}).to_string()
                    } else {
                        format!("warning: {warning}\n{text}")
                    });
                }
                Ok(())
            }
            printed => printed,
        }
    }

    /// Prints one line of data, or nothing if `text` is empty.
    pub fn line(&self, text: &str) -> Result<(), CliError> {
        if text.is_empty() {
            return Ok(());
        }
        self.lines(&format!("{text}\n"))
    }

    /// Prints lines of data, each with its line break.
    pub fn lines(&self, text: &str) -> Result<(), CliError> {
        self.bytes(self.escape(text).as_bytes())
    }

    /// Escapes the characters that a terminal would interpret. JSON keeps its meaning.
    pub fn escape<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if !text.contains(controls_terminal) {
            return Cow::Borrowed(text);
        }
        let mut escaped = String::with_capacity(text.len());
        for character in text.chars() {
            if !controls_terminal(character) {
                escaped.push(character);
            } else if self.json {
                escaped += &format!("\\u{:04x}", u32::from(character));
            } else {
                escaped += &printable(character.to_string().as_bytes());
            }
        }
        Cow::Owned(escaped)
    }

    /// Prints what the CLI itself has made, such as escape codes, byte by byte.
    pub fn bytes(&self, bytes: &[u8]) -> Result<(), CliError> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(output_error)
    }

    /// Prints a note to stderr, except with --json, where the document contains the information.
    pub fn note(&self, text: &str) {
        if !self.json {
            self.stderr(&without_url_secrets(text));
        }
    }

    pub fn error(&self, error: &CliError) {
        let message = without_url_secrets(&error.message);
        let error = CliError { message, ..error.clone() };
        if self.json {
            return self.stderr(&json!(error).to_string());
        }
        self.stderr(&format!("error: {error}"));
        if !error.hint.is_empty() {
            self.stderr(&format!("hint: {}", error.hint));
        }
    }

    /// Whether a person is watching the output.
    pub fn is_watched(&self) -> bool {
        !self.json && io::stderr().is_terminal()
    }

    /// Whether the screen may be redrawn.
    pub fn is_terminal(&self) -> bool {
        !self.json && io::stdout().is_terminal()
    }

    fn stderr(&self, text: &str) {
        let text = self.escape(text);
        progress::suspended(|| {
            // If stderr is closed, only the exit code reports the error.
            let _ = writeln!(io::stderr().lock(), "{text}");
        });
    }
}

/// Writes the content of records and files: unchanged to a pipe or a file, and escaped to a terminal.
pub struct ContentWriter<W: Write> {
    inner: W,
    is_terminal: bool,
    /// The first bytes of a character, which the next write may complete.
    unfinished: Vec<u8>,
}

impl ContentWriter<io::Stdout> {
    pub fn stdout() -> Self {
        let inner = io::stdout();
        ContentWriter { is_terminal: inner.is_terminal(), inner, unfinished: Vec::new() }
    }
}

impl<W: Write> Write for ContentWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.inner.write(bytes);
        }
        let mut content = std::mem::take(&mut self.unfinished);
        content.extend_from_slice(bytes);
        let mut chunks = content.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            self.inner.write_all(Output::new(false).escape(chunk.valid()).as_bytes())?;
            if chunks.peek().is_some() {
                self.inner.write_all(printable(chunk.invalid()).as_bytes())?;
            } else {
                self.unfinished = chunk.invalid().to_vec();
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<W: Write> Drop for ContentWriter<W> {
    fn drop(&mut self) {
        // Only a terminal has a rest, and if that is gone, nobody misses it.
        let _ignored = self.inner.write_all(printable(&self.unfinished).as_bytes());
    }
}

/// A message of the API in the JSON mapping of protobuf.
pub fn document(message: &impl Name) -> Value {
    json!(Json::of(message))
}

pub fn documents(messages: &[impl Name]) -> Value {
    messages.iter().map(document).collect()
}

/// A message, and beside its fields those of the object `extra`: what scripts need and only the
/// command knows.
pub fn extended(message: &impl Name, extra: Value) -> Value {
    let mut document = document(message);
    if let (Value::Object(fields), Value::Object(extra)) = (&mut document, extra) {
        fields.extend(extra);
    }
    document
}

pub fn output_error(cause: io::Error) -> CliError {
    match cause.kind() {
        io::ErrorKind::BrokenPipe => CliError::output_closed(),
        _ => CliError::file("could not write to stdout")(cause),
    }
}

/// Whether a character could manipulate a terminal: a control character that is not for layout, or
/// one that changes the direction of text.
fn controls_terminal(character: char) -> bool {
    match character {
        '\n' | '\t' => false,
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        other => other.is_control(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "é\t\x1b]0;\x07\r\u{9b}\u{202e}\n";

    #[test]
    fn text_keeps_its_layout_and_loses_its_control_characters() {
        let expected = "é\t\\x1b]0;\\x07\\x0d\\xc2\\x9b\\xe2\\x80\\xae\n";
        assert_eq!(Output::new(false).escape(HOSTILE), expected);
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let document = json!(HOSTILE).to_string();
        let escaped = Output::new(true).escape(&document);
        assert!(!escaped.contains(controls_terminal));
        assert_eq!(serde_json::from_str(&escaped).ok(), Some(json!(HOSTILE)));
    }

    #[test]
    fn content_is_escaped_only_for_a_terminal_wherever_its_pieces_end() {
        let content = [HOSTILE.as_bytes(), b"\x9b\xc3"].concat();
        let escaped = format!("{}\\x9b\\xc3", Output::new(false).escape(HOSTILE));
        for (is_terminal, expected) in [(false, &content[..]), (true, escaped.as_bytes())] {
            for piece_bytes in 1..=content.len() {
                let mut written = Vec::new();
                let unfinished = Vec::new();
                let mut writer = ContentWriter { inner: &mut written, is_terminal, unfinished };
                assert!(content.chunks(piece_bytes).all(|piece| writer.write_all(piece).is_ok()));
                drop(writer);
                assert_eq!(written, expected, "pieces of {piece_bytes} bytes");
            }
        }
    }
}
