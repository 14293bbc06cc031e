//! Reads the Markdown pages of the repository, split into prose and fenced code blocks.

use std::fs;

use palisade_test_support::root;

pub struct Page {
    /// Relative to the repository.
    pub path: String,
    /// The lines outside code blocks, with their numbers.
    pub prose: Vec<(usize, String)>,
    pub blocks: Vec<Block>,
}

pub struct Block {
    /// The line of the opening fence.
    pub line: usize,
    /// What follows the opening fence, such as `yaml` or `sh test`.
    pub info: String,
    pub text: String,
}

/// The files below `dir` whose names end with `suffix`, without hidden and build directories.
pub fn files(dir: &str, suffix: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root().join(dir)).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = if dir.is_empty() { name.clone() } else { format!("{dir}/{name}") };
        if name.starts_with('.') || name == "target" || name == "node_modules" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&path, suffix));
        } else if name.ends_with(suffix) {
            found.push(path);
        }
    }
    found.sort();
    found
}

pub fn pages() -> Vec<Page> {
    let read = |path: &String| Page::parse(path, &fs::read_to_string(root().join(path)).unwrap());
    files("", ".md").iter().map(read).collect()
}

impl Page {
    pub fn parse(path: &str, text: &str) -> Self {
        let mut page = Self { path: path.to_owned(), prose: Vec::new(), blocks: Vec::new() };
        // The open block and its indentation, which is not zero inside a list.
        let mut open: Option<(Block, usize)> = None;
        for (number, line) in (1..).zip(text.lines()) {
            let indent = line.len() - line.trim_start_matches(' ').len();
            match (line[indent..].strip_prefix("```"), &mut open) {
                (Some(info), None) => {
                    let info = info.trim().to_owned();
                    open = Some((Block { line: number, info, text: String::new() }, indent));
                }
                (Some(_), Some(_)) => page.blocks.extend(open.take().map(|(block, _)| block)),
                (None, Some((block, margin))) => {
                    block.text.extend([&line[indent.min(*margin)..], "\n"]);
                }
                (None, None) => page.prose.push((number, line.to_owned())),
            }
        }
        assert!(open.is_none(), "{path}: a code block is not closed");
        page
    }

    /// The prose, split at backticks: the line on which each part starts, whether it is code, and its text.
    pub fn spans(&self) -> Vec<(usize, bool, String)> {
        let mut spans: Vec<(usize, bool, String)> = Vec::new();
        for paragraph in self.prose.split(|(_, line)| line.trim().is_empty()) {
            let Some(&(mut number, _)) = paragraph.first() else { continue };
            let lines: Vec<&str> = paragraph.iter().map(|(_, line)| line.trim()).collect();
            for (position, part) in lines.join("\n").split('`').enumerate() {
                spans.push((number, position % 2 == 1, part.replace('\n', " ")));
                number += part.matches('\n').count();
            }
        }
        spans
    }
}
