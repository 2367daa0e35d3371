//! Keeps the README and the book free of what only contributors understand, and the links to the book whole.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Words that readers stumbled over, and the former name of the file. Each is followed by what to write instead.
const AVOIDED: [(&str, &str); 11] = [
    ("stands", "is written, or means"),
    ("mend", "fix"),
    ("mends", "fixes"),
    ("mended", "fixed"),
    ("anew", "again"),
    ("for ever", "indefinitely"),
    ("by itself", "automatically, or alone"),
    ("by themselves", "automatically, or alone"),
    ("ends with 1", "exits with status 1"),
    ("no longer", "what holds today"),
    ("node.yml", "main.yml"),
];

/// The pages that introduce the other name of `hathi ctl`.
const NAME_HATHICTL: [&str; 2] = ["docs/ctl.md", "docs/install.md"];

fn read(path: impl AsRef<Path>) -> String {
    let path = crate::checkout().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|why| panic!("{}: {why}", path.display()))
}

/// Returns the pages of the book.
fn pages() -> Vec<String> {
    let summary = read("docs/SUMMARY.md");
    let links = summary.lines().filter_map(|line| line.split_once("]("));
    links.map(|(_, page)| format!("docs/{}", page.trim_matches(')'))).collect()
}

/// Returns the text of a page without its HTML comments.
fn visible(page: &str) -> String {
    read(page).split("<!--").map(|part| part.split_once("-->").map_or(part, |it| it.1)).collect()
}

/// Adds the names of the functions with a test attribute below this directory.
fn add_tests_below(dir: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            add_tests_below(&path, names);
        } else if path.extension().is_some_and(|it| it == "rs") {
            let source = read(&path);
            let tests = source.split("#[test]").skip(1).chain(source.split("tokio::test").skip(1));
            let functions = tests.filter_map(|rest| rest.split_once("fn ")?.1.split_once('('));
            names.extend(functions.map(|(name, _)| name.to_owned()));
        }
    }
}

/// Returns the names of tests, except for those that are short enough to be a key or a word too.
fn test_names() -> BTreeSet<String> {
    // Macros write most tests of this program.
    let program = std::env::current_exe().expect("this program");
    let list = Command::new(program).args(["--list", "--format=terse"]).output().expect("a list");
    let list = String::from_utf8_lossy(&list.stdout);
    let mut names = list.split([':', '\n']).map(str::to_owned).collect();
    for dir in ["src", "backends", "tests/simulation"] {
        add_tests_below(&crate::checkout().join(dir), &mut names);
    }
    names.retain(|name| name.matches('_').count() > 2);
    names
}

#[test]
fn pages_for_operators_use_their_words() {
    let tests = test_names();
    let mut faults = Vec::new();
    for page in pages().into_iter().chain(["README.md".to_owned()]) {
        let text = visible(&page);
        let words = text.split(|c: char| !c.is_alphanumeric() && !"_-.".contains(c));
        let words: Vec<&str> = words.map(|word| word.trim_matches('.')).collect();
        for &word in &words {
            if word.starts_with("INV-") || tests.contains(word) || word == "e2e" {
                faults.push(format!("{page}: {word} belongs in a page of docs/internals"));
            } else if word == "hathictl" && !NAME_HATHICTL.contains(&page.as_str()) {
                faults.push(format!("{page}: write `hathi ctl` for `hathictl`"));
            }
        }
        let prose = format!(" {} ", words.join(" ").to_lowercase());
        let found = AVOIDED.iter().filter(|(avoided, _)| prose.contains(&format!(" {avoided} ")));
        faults.extend(found.map(|(odd, better)| format!("{page}: write {better:?} for {odd:?}")));
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// Returns the words of a page outside its code, and outside the targets of its links.
fn prose(page: &str) -> Vec<String> {
    let outside = |text: &str, mark| Vec::from_iter(text.split(mark).step_by(2)).join(" ");
    // The descriptions of these metrics are Patroni's.
    let text = visible(page);
    let lines = Vec::from_iter(text.lines().filter(|line| !line.starts_with("| `patroni_")));
    let text = outside(&outside(&lines.join("\n"), "```"), "`").replace("Kubernetes node", "");
    let (first, links) = text.split_once("](").unwrap_or((&text, ""));
    let parts = links.split("](").map(|part| part.split_once(')').map_or(part, |it| it.1));
    let words = parts.chain([first]).flat_map(|it| it.split(|c: char| !c.is_alphanumeric()));
    words.map(str::to_lowercase).collect()
}

#[test]
fn one_thing_has_one_word() {
    let mut faults = Vec::new();
    let others = ["README.md", "CHANGELOG.md", "docs/SUMMARY.md"].map(str::to_owned);
    for page in pages().into_iter().chain(others) {
        for word in prose(&page) {
            if word == "node" || word == "nodes" {
                faults.push(format!("{page}: write member, machine or Kubernetes node for {word}"));
            } else if word == "dcs" {
                faults.push(format!("{page}: write store for DCS"));
            } else if word.starts_with("acknowledg") {
                faults.push(format!("{page}: write confirm for {word}"));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// Returns the files below a folder, without those of git and of a build.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let entry = entry.expect("a directory entry");
        let kind = entry.file_type().expect("the type of a file");
        if kind.is_file() {
            found.push(entry.path());
        } else if kind.is_dir() && entry.file_name() != ".git" && entry.file_name() != "target" {
            found.extend(files(&entry.path()));
        }
    }
    found
}

/// Returns the anchors that mdBook and GitHub make of the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let outside_code = page.split("```").step_by(2);
    let headings = outside_code.flat_map(str::lines).filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        words.replace(|it: char| !it.is_alphanumeric() && !"-_".contains(it), "")
    };
    headings.map(anchor).collect()
}

/// Returns each path of a page below `docs/` in a text, with its anchor, which may be empty.
fn links_to_the_book(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.match_indices("docs/").filter_map(|(at, _)| {
        let mut words = text[at..].split(|it: char| !it.is_alphanumeric() && !"/-_.#".contains(it));
        let link = words.next()?.trim_end_matches('.');
        Some(link.split_once('#').unwrap_or((link, ""))).filter(|(page, _)| page.ends_with(".md"))
    })
}

/// The anchors of the problems are put together at run time, and have their test in src/model/problem.rs.
#[test]
fn each_page_that_the_product_names_exists_with_its_anchor() {
    let folders = ["src", "backends", "docker", "config-examples", "scripts", "docs/monitoring"];
    let (mut count, mut faults) = (0, Vec::new());
    for file in folders.iter().flat_map(|folder| files(&crate::checkout().join(folder))) {
        let bytes = std::fs::read(&file).expect("a file");
        for (page, anchor) in links_to_the_book(&String::from_utf8_lossy(&bytes)) {
            count += 1;
            let text = std::fs::read_to_string(crate::checkout().join(page));
            if !text.is_ok_and(|it| anchor.is_empty() || anchors(&it).iter().any(|it| it == anchor))
            {
                faults.push(format!("{}: {page}#{anchor}", file.display()));
            }
        }
    }
    assert!(count > 0 && faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn links_and_anchors_are_recognized() {
    let text = "(docs/a.md#no-leader). See docs/internals/b.md. file:/doc/docs/c.md docs/d.yml";
    let expected = [("docs/a.md", "no-leader"), ("docs/internals/b.md", ""), ("docs/c.md", "")];
    assert_eq!(Vec::from_iter(links_to_the_book(text)), expected);
    let page = "# 2. Patroni's Raft\n```sh\n# a comment\n```\n### `disk_space`\n";
    assert_eq!(anchors(page), ["2-patronis-raft", "disk_space"]);
}
