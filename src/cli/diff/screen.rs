//! Output of diffs: coloured and paged on a terminal, plain otherwise.

use std::env;
use std::io::Write;
use std::process::{Child, Command, Stdio};

use crate::failure::CliError;
use crate::output::{Output, output_error};
use ratoon_api::diff::{Line, Style};

pub struct Screen {
    output: Output,
    has_colour: bool,
    pager: Option<Child>,
}

impl Screen {
    pub fn open(output: Output) -> Screen {
        let is_terminal = output.is_terminal();
        let has_colour = is_terminal && env::var_os("NO_COLOR").is_none_or(|set| set.is_empty());
        Screen { output, has_colour, pager: is_terminal.then(start_pager).flatten() }
    }

    pub fn print(&mut self, lines: &[Line]) -> Result<(), CliError> {
        let escaped =
            lines.iter().map(|Line(style, text)| Line(*style, self.output.escape(text).into()));
        let text: String = escaped.map(|line| painted(&line, self.has_colour)).collect();
        match self.pager.as_mut().and_then(|pager| pager.stdin.as_mut()) {
            Some(pipe) => pipe.write_all(text.as_bytes()).map_err(output_error),
            None => self.output.bytes(text.as_bytes()),
        }
    }
}

impl Drop for Screen {
    /// Waits until the user has left the pager, which has the terminal until then.
    fn drop(&mut self) {
        // The pager's exit status says nothing about the diff.
        let _ended = self.pager.as_mut().map(Child::wait);
    }
}

/// Starts the pager. Returns `None` if `PAGER` is empty, or if it is not set and `less` is not
/// installed.
fn start_pager() -> Option<Child> {
    let mut command = match env::var_os("PAGER") {
        Some(pager) if pager.is_empty() => return None,
        Some(pager) => {
            let mut shell = Command::new("sh");
            shell.arg("-c").arg(pager);
            shell
        }
        None => Command::new("less"),
    };
    // As in git: quit if everything fits the screen, show colours, and leave the text on the screen.
    command.env("LESS", env::var_os("LESS").unwrap_or_else(|| "FRX".into()));
    crate::child::restore_umask(&mut command);
    command.stdin(Stdio::piped()).spawn().ok()
}

fn painted(Line(style, text): &Line, has_colour: bool) -> String {
    let code = match style {
        Style::Plain => None,
        Style::Position => Some(36),
        Style::Removed => Some(31),
        Style::Added => Some(32),
        Style::Heading => Some(1),
    };
    match code {
        Some(code) if has_colour => format!("\x1b[{code}m{text}\x1b[0m\n"),
        _ => format!("{text}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colour_ends_with_its_line_and_a_pipe_gets_none() {
        let line = Line(Style::Added, "+a".into());
        assert_eq!(painted(&line, true), "\x1b[32m+a\x1b[0m\n");
        assert_eq!(painted(&line, false), "+a\n");
    }
}
