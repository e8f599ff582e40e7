//! The Markdown that the manual uses: fenced code blocks, headings and inline links.

use std::path::{Path, PathBuf};

use compat_tests::workspace_dir;

/// Pages outside `docs/`.
const OTHER_PAGES: [&str; 5] = [
    "README.md",
    "benches/README.md",
    "compat-tests/README.md",
    "docker/README.md",
    "docker/kubernetes/README.md",
];

/// A fenced code block.
pub struct Block {
    /// The words after the opening fence.
    pub fence: String,
    pub code: String,
    line: usize,
}

/// A Markdown file, split into its code blocks and its other lines.
pub struct Page {
    /// Canonical, so that paths can be compared.
    pub path: PathBuf,
    pub blocks: Vec<Block>,
    prose: Vec<String>,
}

/// All pages of the manual, and the READMEs.
pub fn pages() -> Vec<Page> {
    let root = workspace_dir();
    let mut paths = OTHER_PAGES.map(|page| root.join(page)).to_vec();
    let mut directories = vec![root.join("docs")];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).expect("a directory") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                paths.push(path);
            }
        }
    }
    paths.sort();
    paths.iter().map(|path| Page::read(path)).collect()
}

impl Page {
    pub fn read(path: &Path) -> Self {
        let text = std::fs::read_to_string(path).expect("a page");
        Self::parse(path.canonicalize().expect("a path"), &text)
    }

    fn parse(path: PathBuf, text: &str) -> Self {
        let (mut blocks, mut prose) = (Vec::new(), Vec::new());
        let mut lines = text.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            let Some(fence) = line.trim_start().strip_prefix("```") else {
                prose.push(line.to_owned());
                continue;
            };
            // A block inside a list is indented like its fence.
            let indent = line.len() - line.trim_start().len();
            let mut code = String::new();
            for (line, _) in lines.by_ref().take_while(|(line, _)| line.trim() != "```") {
                code.push_str(line.get(indent..).unwrap_or_default());
                code.push('\n');
            }
            blocks.push(Block {
                fence: fence.to_owned(),
                code,
                line: number,
            });
        }
        Self {
            path,
            blocks,
            prose,
        }
    }

    /// The file and line of a block, for failure messages.
    pub fn location(&self, block: &Block) -> String {
        format!("{}:{}", self.path.display(), block.line)
    }

    /// The anchors that GitHub generates for the headings.
    pub fn anchors(&self) -> Vec<String> {
        let headings = self.prose.iter().filter(|line| line.starts_with('#'));
        let anchor = |heading: &String| {
            let title = heading.trim_start_matches('#').trim().replace(' ', "-");
            let dropped = |c: char| !c.is_alphanumeric() && c != '-' && c != '_';
            title.to_lowercase().replace(dropped, "")
        };
        headings.map(anchor).collect()
    }

    /// The targets of links and images, except those with a URL scheme.
    pub fn local_links(&self) -> Vec<String> {
        let starts = self.prose.iter().flat_map(|line| line.split("](").skip(1));
        let targets = starts.filter_map(|rest| Some(rest.split_once(')')?.0));
        let local = targets.filter(|target| !target.contains("://"));
        local.map(str::to_owned).collect()
    }

    /// The file or directory that a link on this page points to, if it exists.
    pub fn resolve(&self, link: &str) -> Option<PathBuf> {
        match link.split('#').next()? {
            "" => Some(self.path.clone()),
            file => self.path.parent()?.join(file).canonicalize().ok(),
        }
    }
}

#[test]
fn headings_and_links_inside_code_blocks_are_not_prose() {
    let text = "## A `b_c`, d (E)\n[x](y.md#z) [w](https://example.com) ![v](u.png)\n\
                1. Step\n   ```sh test\n   # not [a](heading)\n\n     indented\n   ```\n# End\n";
    let page = Page::parse(PathBuf::new(), text);
    assert_eq!(page.anchors(), ["a-b_c-d-e", "end"]);
    assert_eq!(page.local_links(), ["y.md#z", "u.png"]);
    let [block] = &page.blocks[..] else {
        panic!("expected one block");
    };
    assert_eq!((block.fence.as_str(), block.line), ("sh test", 4));
    assert_eq!(block.code, "# not [a](heading)\n\n  indented\n");
}
