//! The commands in a page of the documentation.

use std::cell::Cell;

use crate::peers::repository;

/// The code blocks of a page. A block is fenced, or indented by at least four spaces after an empty
/// line.
#[derive(Debug)]
pub struct DocPage {
    path: String,
    blocks: Vec<Block>,
}

#[derive(Debug)]
struct Block {
    heading: String,
    /// What follows the opening fence, such as `sh`.
    language: String,
    text: String,
    is_used: Cell<bool>,
}

impl DocPage {
    /// Reads the page at this path below `docs/`.
    pub fn read(path: &str) -> DocPage {
        let text = std::fs::read_to_string(repository().join("docs").join(path));
        DocPage::parse(
            path,
            &text.unwrap_or_else(|error| panic!("cannot read {path}: {error}")),
        )
    }

    fn parse(path: &str, text: &str) -> DocPage {
        let mut blocks = Vec::new();
        let mut heading = "";
        let mut previous = "";
        let mut lines = text.lines().peekable();
        while let Some(line) = lines.next() {
            let indent = &line[..line.len() - line.trim_start().len()];
            let language = line.trim_start().strip_prefix("```");
            let mut found = Vec::new();
            if language.is_some() {
                found.extend(lines.by_ref().take_while(|line| line.trim() != "```"));
            } else if indent.len() >= 4 && previous.is_empty() {
                found.push(line);
                found.extend(std::iter::from_fn(|| {
                    lines.next_if(|line| line.starts_with(indent))
                }));
            } else if line.starts_with('#') {
                heading = line.trim_start_matches(['#', ' ']);
            }
            if !found.is_empty() {
                let text = found
                    .iter()
                    .flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"])
                    .collect();
                let language = language.unwrap_or_default().into();
                blocks.push(Block {
                    heading: heading.into(),
                    language,
                    text,
                    is_used: false.into(),
                });
            }
            previous = line;
        }
        DocPage {
            path: path.into(),
            blocks,
        }
    }

    /// The first block that stands directly below this heading and contains `text`. Panics if there
    /// is none.
    #[track_caller]
    pub fn block(&self, heading: &str, text: &str) -> String {
        let found = self
            .blocks
            .iter()
            .find(|block| block.heading == heading && block.text.contains(text));
        let Some(block) = found else {
            panic!("{} has no block with `{text}` below `{heading}`", self.path)
        };
        block.is_used.set(true);
        block.text.clone()
    }

    /// The heading and the text of each block that is fenced as `sh`, and that [`DocPage::block`]
    /// has never returned.
    pub fn unused(&self) -> Vec<(&str, &str)> {
        let unused = self
            .blocks
            .iter()
            .filter(|block| block.language == "sh" && !block.is_used.get());
        unused
            .map(|block| (block.heading.as_str(), block.text.as_str()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_found_by_heading_and_text() {
        let text = "# A\n\n    one \\\n      two\n\n## B\n1. Do:\n\n   ```sh\n   # one\n   ```\n```sh\nthree\n```\n";
        let page = DocPage::parse("page", text);
        assert_eq!(page.block("A", "one"), "one \\\n  two\n");
        assert_eq!(page.block("B", "one"), "# one\n");
        assert_eq!(page.unused(), [("B", "three\n")]);
    }
}
