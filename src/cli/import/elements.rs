//! Splits JSON arrays, objects, or a series of multi-line JSON documents into single documents.
//! The document of an object's member is `"name":value`.
//!
//! Each document becomes one line: whitespace between its tokens is removed, everything else stays
//! as it is. Its syntax is checked later, like that of a line.

use std::io::{self, BufRead};

use super::lines::Line;

/// Reads documents of at most `limit` bytes; longer ones are only counted.
pub struct ElementReader<R> {
    input: R,
    /// What encloses the documents, if anything does.
    container: Option<Container>,
    has_further_container: bool,
    document: Document,
    /// The current line, starting at 1.
    line: u64,
    /// The first line of the last document.
    number: u64,
    position: Position,
}

#[derive(Clone, Copy)]
pub enum Container {
    Array,
    Object,
}

impl Container {
    fn opening(self) -> u8 {
        match self {
            Container::Array => b'[',
            Container::Object => b'{',
        }
    }

    fn closing(self) -> u8 {
        match self {
            Container::Array => b']',
            Container::Object => b'}',
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// Before a document, or before the end.
    Before,
    /// Before an element, because a comma came last.
    AfterComma,
    /// After the closing bracket of the container.
    AfterContainer,
    End,
}

/// The document that is being read.
struct Document {
    text: Vec<u8>,
    limit: usize,
    /// The full length, including bytes that did not fit into `text`.
    length: u64,
    depth: u64,
    in_string: bool,
    is_escaped: bool,
    /// Whether whitespace was removed before the next byte.
    gap: bool,
}

enum Step {
    Inside,
    /// The byte closed the outermost bracket of the document.
    Complete,
    /// The byte does not belong to the document: it is a `,` or a bracket of its container.
    Outside,
}

/// What has ended a document.
enum Ending {
    /// Its outermost bracket, outside a container.
    OwnBracket,
    /// A byte that does not belong to it.
    Byte(u8),
    /// The end of the input.
    Input,
}

impl Document {
    fn push(&mut self, byte: u8) -> Step {
        if self.in_string {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.in_string = false,
                _ => {}
            }
            self.keep(byte);
            return Step::Inside;
        }

        match byte {
            b' ' | b'\t' | b'\r' | b'\n' => {
                self.gap = self.length > 0;
                return Step::Inside;
            }
            b',' | b']' | b'}' if self.depth == 0 => return Step::Outside,
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth -= 1,
            b'"' => self.in_string = true,
            _ => {}
        }

        // `1 2` must not become `12`.
        let is_word = |byte: u8| !b"{}[],:\"".contains(&byte);
        if self.gap && is_word(byte) && self.text.last().is_some_and(|&last| is_word(last)) {
            self.keep(b' ');
        }
        self.gap = false;
        self.keep(byte);

        match byte {
            b']' | b'}' if self.depth == 0 => Step::Complete,
            _ => Step::Inside,
        }
    }

    fn keep(&mut self, byte: u8) {
        self.length += 1;
        if self.text.len() < self.limit {
            self.text.push(byte);
        }
    }

    fn line(&self) -> Line<'_> {
        if self.length > self.limit as u64 {
            Line::TooLong(self.length)
        } else {
            Line::Whole(&self.text)
        }
    }

    fn clear(&mut self) {
        self.text.clear();
        self.length = 0;
        self.depth = 0;
        self.in_string = false;
        self.is_escaped = false;
        self.gap = false;
    }
}

impl<R: BufRead> ElementReader<R> {
    /// Creates a reader. The input must start with the opening bracket of `container`.
    pub fn new(input: R, container: Option<Container>, limit: usize) -> io::Result<Self> {
        let document = Document {
            text: Vec::new(),
            limit,
            length: 0,
            depth: 0,
            in_string: false,
            is_escaped: false,
            gap: false,
        };
        let position = Position::Before;
        let mut reader = ElementReader {
            input,
            container,
            has_further_container: false,
            document,
            line: 1,
            number: 1,
            position,
        };
        if let Some(container) = container {
            let opening = reader.next_token()?;
            assert_eq!(opening, Some(container.opening()));
        }
        Ok(reader)
    }

    /// First line of the last document, starting at 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the input is a single container, whose closing bracket rules out truncation. Call it
    /// after the last document.
    pub fn is_one_container(&self) -> bool {
        self.container.is_some() && !self.has_further_container
    }

    pub fn next_element(&mut self) -> io::Result<Option<Line<'_>>> {
        // An empty container has no element, and any number of them may follow each other.
        loop {
            match self.position {
                Position::Before | Position::AfterComma => {}
                Position::AfterContainer => {
                    let after = self.next_token()?;
                    self.number = self.line;
                    match after {
                        // Several concatenated arrays, such as the responses of a server.
                        Some(byte) if Some(byte) == self.container.map(Container::opening) => {
                            self.has_further_container = true;
                            self.position = Position::Before;
                        }
                        Some(_) => {
                            let problem =
                                "follows the end of an array or object, and is no other one";
                            return Ok(Some(self.give_up(problem.into())));
                        }
                        None => return Ok(None),
                    }
                }
                Position::End => return Ok(None),
            }

            let ending = self.read_document()?;
            let closing = self.container.map(Container::closing);
            let is_empty = self.document.length == 0;
            match ending {
                Ending::OwnBracket => {}
                Ending::Byte(b',') if closing.is_some() && !is_empty => {
                    self.position = Position::AfterComma
                }
                Ending::Byte(byte) if Some(byte) == closing && !is_empty => {
                    self.position = Position::AfterContainer
                }
                Ending::Byte(byte)
                    if Some(byte) == closing && self.position == Position::Before =>
                {
                    self.position = Position::AfterContainer;
                    continue;
                }
                Ending::Byte(byte) => {
                    let problem = format!("has an unexpected `{}`", char::from(byte));
                    return Ok(Some(self.give_up(problem)));
                }
                Ending::Input if is_empty && closing.is_none() => return Ok(None),
                Ending::Input => {
                    let problem = "starts a document or an array without an end";
                    return Ok(Some(self.give_up(problem.into())));
                }
            }

            return Ok(Some(self.document.line()));
        }
    }

    fn read_document(&mut self) -> io::Result<Ending> {
        self.document.clear();
        while let Some(byte) = self.next_byte()? {
            if self.document.length == 0 {
                self.number = self.line;
            }
            match self.document.push(byte) {
                Step::Complete if self.container.is_none() => return Ok(Ending::OwnBracket),
                Step::Inside | Step::Complete => {}
                Step::Outside => return Ok(Ending::Byte(byte)),
            }
        }
        Ok(Ending::Input)
    }

    /// Reports a broken document and stops reading, because the start of the next document is
    /// unknown.
    fn give_up(&mut self, problem: String) -> Line<'static> {
        self.position = Position::End;
        Line::Broken(problem)
    }

    fn next_byte(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.input.fill_buf() {
                Ok(available) => {
                    let Some(&byte) = available.first() else { return Ok(None) };
                    self.input.consume(1);
                    if byte == b'\n' {
                        self.line += 1;
                    }
                    return Ok(Some(byte));
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The next byte that is not whitespace.
    fn next_token(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.next_byte()? {
                Some(b' ' | b'\t' | b'\r' | b'\n') => {}
                byte => return Ok(byte),
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    /// Documents with their line numbers.
    fn read(input: &str, is_array: bool, limit: usize) -> Vec<(u64, String)> {
        let container = is_array.then_some(Container::Array);
        let mut reader = ElementReader::new(input.as_bytes(), container, limit).unwrap();
        let mut read = Vec::new();
        while let Some(line) = reader.next_element().unwrap() {
            let text = match line {
                Line::Whole(text) => String::from_utf8(text.to_vec()).unwrap(),
                Line::TooLong(length) => format!("<{length}>"),
                Line::Bad(problem) | Line::Broken(problem) => problem,
            };
            read.push((reader.number(), text));
        }
        read
    }

    fn texts(input: &str, is_array: bool) -> Vec<String> {
        read(input, is_array, 100).into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn elements_of_an_array_become_lines_that_keep_their_numbers_and_strings() {
        let input = "\n[\n  {\"id\": 1.50,\n \"a\": \" ],\\\" \"},\n  [1, 2]\n, 3 ]\n";
        let expected = [(3, "{\"id\":1.50,\"a\":\" ],\\\" \"}"), (5, "[1,2]"), (6, "3")];
        let expected = expected.map(|(line, text)| (line, text.to_owned()));
        assert_eq!(read(input, true, 100), expected);
        assert_eq!(texts(" [ ] ", true), [""; 0]);
        assert_eq!(read("[\"12345\",1]", true, 6), [(1, "<7>".into()), (1, "1".into())]);
        assert_eq!(texts("[1, 2][3]\n[ ]\n[4]", true), ["1", "2", "3", "4"]);
    }

    #[test]
    fn a_long_series_of_empty_arrays_does_not_overflow_the_stack() {
        assert_eq!(texts(&format!("{}[7]", "[]\n".repeat(100_000)), true), ["7"]);
    }

    #[test]
    fn documents_of_several_lines_need_no_array() {
        assert_eq!(texts("{\n \"a\": 1\n}\n{\n}\n", false), ["{\"a\":1}", "{}"]);
    }

    #[test]
    fn invalid_syntax_is_never_repaired() {
        assert_eq!(texts("[{\"a\": 1 2}]", true), ["{\"a\":1 2}"]);
        for (input, is_array, problem) in [
            ("[{}, {", true, "without an end"),
            ("[{}", true, "without an end"),
            ("{\n\"a\"", false, "without an end"),
            ("[{}] {}", true, "follows the end"),
            ("{\n},\n{\n}", false, "unexpected `,`"),
            ("[{},]", true, "unexpected `]`"),
            ("[{},,{}]", true, "unexpected `,`"),
            ("[}", true, "unexpected `}`"),
            ("{\n}\n]", false, "unexpected `]`"),
        ] {
            let last = texts(input, is_array).pop().unwrap();
            assert!(last.contains(problem), "{input}: {last}");
        }
    }

    fn json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a\\\\\"\\]\\[{}, \n]{0,6}".prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 12, 4, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                proptest::collection::btree_map("[a ,\"]{0,3}", inner, 0..4)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn every_array_is_split_into_its_elements(
            elements in proptest::collection::vec(json(), 0..5), is_pretty in any::<bool>(),
        ) {
            let array = Value::from(elements.clone());
            let text = match is_pretty {
                true => serde_json::to_string_pretty(&array).unwrap(),
                false => array.to_string(),
            };
            let expected: Vec<String> = elements.iter().map(Value::to_string).collect();
            let read: Vec<String> =
                read(&text, true, 10_000).into_iter().map(|(_, text)| text).collect();
            prop_assert_eq!(read, expected);
        }
    }
}
