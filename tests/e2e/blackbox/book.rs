//! A page of the book as a test sees it: its `sh` blocks by heading, and the output that it shows for them.

use hathi_test_support::yaml;
use std::collections::{BTreeMap, BTreeSet};

/// An `sh` block.
#[derive(Clone, Default)]
pub(super) struct Block {
    pub(super) commands: Vec<String>,
    /// The `text` block that follows with only empty lines in between.
    shown: Option<String>,
}

impl Block {
    /// Returns the block with another value in its commands.
    pub(super) fn with(&self, there: &str, here: &str) -> Self {
        let commands = self.commands.iter().map(|line| line.replace(there, here)).collect();
        Self { commands, shown: self.shown.clone() }
    }

    /// Returns the block with each command in a terminal of its own.
    pub(super) fn in_terminal(&self) -> Self {
        let commands =
            self.commands.iter().map(|line| format!("script -qec '{line}' /dev/null </dev/null"));
        Self { commands: commands.collect(), shown: self.shown.clone() }
    }

    /// Compares what all commands of the block printed with what the page shows.
    ///
    /// The lines may come in any order, since any member may lead. Spaces and the rules of tables do not count, and a word
    /// with a digit equals any other such word. `...` is any text within a line, and as a line of its own it permits further
    /// lines.
    pub(super) fn check(&self, printed: &str) -> Result<(), String> {
        let Some(shown) = &self.shown else { return Ok(()) };
        let lines = |text: &str| -> Vec<String> {
            text.lines().map(wording).filter(|line| !line.is_empty()).collect()
        };
        let (mut patterns, mut left) = (lines(shown), lines(&printed.replace(yaml::SCOPE, "main")));
        let is_excerpt = patterns.iter().any(|line| line == "...");
        patterns.retain(|line| line != "...");
        patterns.sort_by_key(|line| line.contains("..."));
        let differs = |why| format!("{:?}: {why}\npage:\n{shown}real:\n{printed}", self.commands);
        for pattern in patterns {
            let found = left.iter().position(|line| fits(&pattern, line));
            left.remove(found.ok_or_else(|| differs(format!("{pattern:?} was not printed")))?);
        }
        match left.first() {
            Some(line) if !is_excerpt => Err(differs(format!("the page lacks {line:?}"))),
            _ => Ok(()),
        }
    }
}

/// Returns a line without its layout, and with `#` for each word that has a digit.
fn wording(line: &str) -> String {
    let line = line.replace("...", " ... ");
    let words = line.split([' ', '\t', '|']).map(|word| word.trim_matches(['+', '-']));
    let words = words.filter(|word| !word.is_empty());
    let words = words.map(|word| if word.contains(char::is_numeric) { "#" } else { word });
    words.collect::<Vec<_>>().join(" ")
}

fn fits(pattern: &str, line: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else { return pattern == line };
    line.strip_prefix(head.trim_end()).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|end| fits(tail.trim_start(), end))
    })
}

/// A page. The test fails at its end if the commands below a heading were never asked for.
pub(super) struct Runbook {
    sections: BTreeMap<String, Vec<Block>>,
    /// The other blocks, by heading and language.
    examples: BTreeMap<(String, String), String>,
    unused: BTreeSet<String>,
}

impl Runbook {
    pub(super) fn open(page: &str) -> Self {
        let file = crate::checkout().join("docs").join(page);
        Self::parse(&std::fs::read_to_string(file).expect(page))
    }

    /// Opens a page whose commands are divided among several tests.
    pub(super) fn shared(page: &str) -> Self {
        let mut page = Self::open(page);
        page.unused.clear();
        page
    }

    pub(super) fn parse(text: &str) -> Self {
        let (mut sections, mut examples) = (BTreeMap::<_, Vec<Block>>::new(), BTreeMap::new());
        let text = text.replace("\\\n", "");
        let (mut lines, mut heading, mut follows_commands) = (text.lines(), String::new(), false);
        while let Some(line) = lines.next() {
            let Some((indent, language)) = line.split_once("```") else {
                follows_commands &= line.trim().is_empty();
                if line.starts_with('#') {
                    line.trim_start_matches(['#', ' ']).clone_into(&mut heading);
                }
                continue;
            };
            let body = lines.by_ref().take_while(|line| line.trim() != "```");
            let body = body.map(|line| line.strip_prefix(indent).unwrap_or(line).to_owned());
            if language == "sh" {
                let block = Block { commands: body.collect(), shown: None };
                sections.entry(heading.clone()).or_default().push(block);
            } else {
                let body: String = body.map(|line| line + "\n").collect();
                match sections.get_mut(&heading).and_then(|blocks| blocks.last_mut()) {
                    Some(block) if follows_commands && language == "text" => {
                        block.shown = Some(body)
                    }
                    _ => drop(examples.entry((heading.clone(), language.into())).or_insert(body)),
                }
            }
            follows_commands = language == "sh";
        }
        Self { unused: sections.keys().cloned().collect(), sections, examples }
    }

    /// Returns the blocks below a heading. The page shows the output of their first run, so later ones are not compared.
    pub(super) fn blocks(&mut self, heading: &str) -> Vec<Block> {
        let blocks = self.sections.get_mut(heading);
        let blocks = blocks.unwrap_or_else(|| panic!("no commands in {heading:?}"));
        self.unused.remove(heading);
        let take = |it: &mut Block| Block { commands: it.commands.clone(), shown: it.shown.take() };
        blocks.iter_mut().map(take).collect()
    }

    /// Returns the first block in this language below a heading.
    pub(super) fn example(&self, heading: &str, language: &str) -> &str {
        let example = self.examples.get(&(heading.to_owned(), language.to_owned()));
        example.unwrap_or_else(|| panic!("no {language} in {heading:?}"))
    }
}

impl Drop for Runbook {
    fn drop(&mut self) {
        assert!(std::thread::panicking() || self.unused.is_empty(), "not run: {:?}", self.unused);
    }
}

mod quick {
    use super::*;

    #[test]
    fn shown_output_may_differ_in_numbers_and_layout_only() {
        let table = "+----+\n| node1 | Leader |\n| node2 | Replica |\n";
        for (shown, printed, is_same) in [
            (table, "| db22 |  Replica |\n+--+\n| db1 | Leader |\n", true),
            (table, "| node1 | Leader |\n| node2 | Standby |\n", false),
            (table, "| node1 | Leader |\n", false),
            ("done in 3 s\n", "done in 0.5 s\nand more\n", false),
            ("...\ndone in 3 s\n", "first\ndone in 0.5 s\n", true),
            ("wrote ... for you\n", "wrote /a/file for you\n", true),
            ("wrote ... for you\n", "wrote /a/file for me\n", false),
        ] {
            let mut page = Runbook::parse(&format!("# A\n```sh\nls\n```\n\n```text\n{shown}```\n"));
            assert_eq!(page.blocks("A")[0].check(printed).is_ok(), is_same, "{shown}{printed}");
        }
    }
}
