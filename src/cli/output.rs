//! Output of commands: data to stdout, everything else to stderr. If stdout is closed, a command
//! ends by SIGPIPE, unless it only confirms a change.

use std::io::{self, IsTerminal, Write};

use serde_json::{Value, json};

use super::failure::CliError;
use super::progress;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Output {
    /// JSON documents instead of text.
    pub json: bool,
    /// The result only confirms a change, so the command succeeds even if it cannot be printed.
    pub is_confirmation: bool,
}

impl Output {
    pub fn new(json: bool) -> Self {
        Output { json, is_confirmation: false }
    }

    /// Prints the result of a command: `document` with --json, otherwise `text`.
    pub fn result(&self, document: Value, text: &str) -> Result<(), CliError> {
        let printed = match self.json {
            true => self.line(&document.to_string()),
            false => self.line(text),
        };
        match printed {
            Err(error) if self.is_confirmation => {
                // A reader that has closed the pipe does not want the result.
                if error != CliError::output_closed() {
                    let warning = format!("the command was executed, but {error}");
                    self.stderr(&match self.json {
                        true => json!({"warning": warning, "result": document}).to_string(),
                        false => format!("warning: {warning}\n{text}"),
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
        let mut bytes = Vec::with_capacity(text.len() + 1);
        bytes.extend_from_slice(text.as_bytes());
        bytes.push(b'\n');
        self.bytes(&bytes)
    }

    pub fn bytes(&self, bytes: &[u8]) -> Result<(), CliError> {
        let mut stdout = io::stdout().lock();
        stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(output_error)
    }

    /// Prints a note to stderr, except with --json, where the document contains the information.
    pub fn note(&self, text: &str) {
        if !self.json {
            self.stderr(text);
        }
    }

    pub fn error(&self, error: &CliError) {
        if self.json {
            return self.stderr(&json!(error).to_string());
        }
        self.stderr(&format!("error: {error}"));
        if !error.hint.is_empty() {
            self.stderr(&format!("hint: {}", error.hint));
        }
    }

    /// Whether somebody watches the command.
    pub fn is_watched(&self) -> bool {
        !self.json && io::stderr().is_terminal()
    }

    /// Whether the screen may be redrawn.
    pub fn is_terminal(&self) -> bool {
        !self.json && io::stdout().is_terminal()
    }

    fn stderr(&self, text: &str) {
        progress::suspended(|| {
            // If stderr is closed, only the exit code reports the error.
            let _ = writeln!(io::stderr().lock(), "{text}");
        });
    }
}

pub fn output_error(cause: io::Error) -> CliError {
    match cause.kind() {
        io::ErrorKind::BrokenPipe => CliError::output_closed(),
        _ => CliError::file("could not write to stdout")(cause),
    }
}
